"""Log replication: which message the leader sends to each follower next.

`cluster.raft.progress` tracks each follower. An entry that is too large for one message is sent in parts, so that
neither side times out however long the transfer takes. A follower that needs compacted entries is told where to fetch a
snapshot (`cluster.raft.snapshot_receiver`).

Each message costs a follower a wake-up and a sync, and a commit needs only a majority. While entries are frequent,
short ticks therefore send them only to the fastest followers, and the next full tick sends the others one batch. If one
of those acknowledges first, it is the fastest from then on. To Raft, this is no different from a delay in the network.
"""

from collections.abc import Callable, Container, Iterable, Set
from math import inf

from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.messages import (
    AckReminder,
    AppendEntries,
    AppendResponse,
    EntryPart,
    SnapshotNeeded,
    SnapshotProgress,
)
from trimaran.cluster.raft.progress import Progress
from trimaran.cluster.raft.retention import Retention
from trimaran.storage.base.protocols import LogEntry


class Replication:
    """Sends entries and heartbeats to the followers. `followers` is empty while this replica is not the leader."""

    def __init__(self, context: Context, journal: Journal, retention: Retention) -> None:
        self._host = context.host
        self._tuning = context.tuning
        self._connected = context.connected
        self._journal = journal
        self._retention = retention
        self._term = 0
        self.followers: dict[str, Progress] = {}
        self.stalled_at_s = inf
        """While entries are deferred and uncommitted: `Tuning.defer_s` after the commit index last advanced."""
        self._commit_index = 0
        self._undeferred_bytes = 0
        """The journal's `appended_bytes` when entries were last sent to all followers."""

    def start(self, term: int, others: Iterable[str]) -> None:
        """Start replicating to `others` in `term`."""
        self._term = term
        self.followers = {name: Progress(self._journal.last_index + 1) for name in sorted(others)}

    def stop(self) -> None:
        """Forget all followers."""
        self.followers = {}

    def reconfigure(self, others: list[str]) -> None:
        """Add and remove followers after a membership change."""
        for name in self.followers.keys() - set(others):
            del self.followers[name]
        for name in others:
            self.followers.setdefault(name, Progress(self._journal.last_index + 1))

    def connected(self, node: str) -> None:
        """Restart replication to `node` on a new connection, and remind it of the last entry that it acknowledged."""
        journal = self._journal
        follower = self.followers.get(node)
        if follower is None:
            return
        follower.restart(journal.last_index + 1)
        if index := follower.acked_index:
            self._host.send(
                node, AckReminder(self._term, index, journal.term(index) if index >= journal.first_index else None)
            )

    def next_probe(self, node: str, rejection: AppendResponse) -> int:
        """Return the index of the next entry to offer to a follower that has rejected an `AppendEntries`.

        Normally this is the index that the rejection suggests, which is the follower's commit index plus one. But if
        the leader has recorded that the follower needs entries only from a higher index (`Retention.catching_up`), the
        recorded index is tried first.

        This avoids a needless snapshot. A restarted follower often holds many entries beyond its commit index, so it
        suggests an old entry that it already has. If the leader has compacted that entry, following the suggestion
        would force the follower to fetch a snapshot.
        """
        retained_index = self._retention.catching_up.get(node, 0)
        if rejection.next_index < retained_index <= rejection.prev_index:
            return retained_index
        return rejection.next_index

    def needs_snapshot(self, follower: Progress) -> bool:
        """Return whether the next entry that `follower` needs has been compacted."""
        return follower.next_index < self._journal.first_index

    def on_snapshot_progress(self, node: str, report: SnapshotProgress) -> None:
        """Record the progress of a snapshot transfer, and resume replication once the log can continue from it."""
        follower = self.followers.get(node)
        if follower is not None and self.needs_snapshot(follower):
            follower.snapshot_percent = report.percent
            follower.resume_after = report.resume_after
            if report.next_index >= self._journal.first_index:
                follower.resume(report.next_index)

    def request_heartbeats(self) -> None:
        """Make the next `replicate` send a heartbeat to every follower."""
        for follower in self.followers.values():
            follower.heartbeat_due = True

    def quorum_echo_s(self, voters: Set[str]) -> float:
        """Return the latest `echo_s` reached by enough followers to form a majority of `voters` with the leader."""
        echoes = sorted([follower.echo_s for name, follower in self.followers.items() if name in voters])
        return echoes[-(len(voters) // 2)] if echoes else -inf

    def fastest(self, candidates: Set[str], count: int, now_s: float) -> list[str] | None:
        """Return the `count` candidates with the highest match index. The earlier acknowledgement breaks a tie.

        Return None if too few have responded to a message of the last `Tuning.defer_s`. Entries are then rare or
        round trips long, so a batch would save nothing. Return None too if the batch has reached its size.
        """
        if self._journal.appended_bytes - self._undeferred_bytes > self._tuning.defer_bytes:
            return None
        since_s = now_s - self._tuning.defer_s
        ranked = [
            (-follower.match_index, follower.last_ack_s, name)
            for name, follower in self.followers.items()
            if follower.echo_s > since_s and not (follower.probing or follower.has_backlog) and name in candidates
        ]
        return [name for _, _, name in sorted(ranked)[:count]] if len(ranked) >= count else None

    def replicate(
        self, sources: Callable[[str], list[str]], commit_index: int, now_s: float, needed: Container[str] | None = None
    ) -> None:
        """Send each connected follower the entries that its window allows, and any heartbeat that is due.

        `sources(name)` returns the replicas from which the follower `name` can fetch a snapshot. If `needed` is given,
        the entries for all other followers are deferred.
        """
        tuning = self._tuning
        if needed is None:
            self._undeferred_bytes = self._journal.appended_bytes
        if needed is None or commit_index == self._journal.last_index:
            self.stalled_at_s = inf
        elif commit_index != self._commit_index or self.stalled_at_s == inf:
            self.stalled_at_s = now_s + tuning.defer_s
        self._commit_index = commit_index
        for name, follower in self.followers.items():
            if name not in self._connected:
                continue
            if follower.is_stalled(now_s, tuning.resend_timeout_s):
                follower.resend()  # may fall back to entries that have since been compacted
            if follower.next_index > self._journal.last_index and not follower.heartbeat_due:
                continue
            follower.is_deferred = (
                needed is not None
                and name not in needed
                and not (follower.heartbeat_due or follower.probing)
                and follower.can_send(tuning.window_messages, tuning.window_bytes)
            )
            if follower.is_deferred:
                continue
            if not self.needs_snapshot(follower):
                self._replicate(name, follower, commit_index, now_s)
            elif follower.heartbeat_due:
                needed_snapshot = SnapshotNeeded(
                    term=self._term,
                    last_index=self._journal.last_index,
                    commit_index=commit_index,
                    sources=sources(name),
                    cause=follower.snapshot_cause,
                    term_starts=self._journal.term_history.starts,
                )
                self._host.send(name, needed_snapshot)
                self._send_entries(name, follower, 0, [], commit_index, now_s)

    def _replicate(self, name: str, follower: Progress, commit_index: int, now_s: float) -> None:
        journal = self._journal
        tuning = self._tuning
        last_index = journal.last_index
        while follower.next_index <= last_index and follower.can_send(tuning.window_messages, tuning.window_bytes):
            entries: list[tuple[int, bytes]] = []
            payload_bytes = 0
            next_index = follower.next_index
            while follower.split_entry is None and next_index <= last_index and len(entries) < tuning.batch_entries:
                entry = journal.entry(next_index)
                if payload_bytes + len(entry.payload) > tuning.batch_bytes:
                    if not entries:
                        follower.split_entry = entry
                    break
                entries.append((entry.term, entry.payload))
                payload_bytes += len(entry.payload)
                next_index += 1
            if follower.split_entry is not None:
                self._send_part(name, follower, follower.split_entry, commit_index, now_s)
                continue
            self._send_entries(name, follower, follower.next_index - 1, entries, commit_index, now_s)
            follower.sent(next_index - 1, 0, payload_bytes, now_s)
        if follower.heartbeat_due:
            self._send_entries(name, follower, follower.next_index - 1, [], commit_index, now_s)

    def _send_part(self, name: str, follower: Progress, entry: LogEntry, commit_index: int, now_s: float) -> None:
        """Send the next part of a large entry."""
        start = follower.part_end
        size = len(entry.payload)
        part = EntryPart(entry.term, size, start, entry.payload[start : start + self._tuning.batch_bytes])
        self._send_entries(name, follower, entry.index - 1, [], commit_index, now_s, part)
        if part.end < size:
            follower.part_end = part.end
            follower.sent(entry.index - 1, part.end, len(part.data), now_s)
        else:
            follower.split_entry = None
            follower.part_end = 0
            follower.sent(entry.index, 0, len(part.data), now_s)

    def _send_entries(
        self,
        name: str,
        follower: Progress,
        prev_index: int,
        entries: list[tuple[int, bytes]],
        commit_index: int,
        now_s: float,
        part: EntryPart | None = None,
    ) -> None:
        follower.heartbeat_due = False
        prev_term = self._journal.term(prev_index)
        clock_ms = self._host.cluster_time_ms()
        epoch = self._host.clock_epoch()
        fingerprint = self._journal.fingerprint(prev_index) if follower.probing else b""
        message = AppendEntries(
            self._term,
            prev_index,
            prev_term,
            entries,
            commit_index,
            clock_ms,
            now_s,
            part,
            fingerprint,
            epoch,
            self._retention.catching_up,
        )
        self._host.send(name, message)
