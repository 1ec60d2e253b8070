"""Log retention: which applied entries a replica keeps for members that are catching up.

Fetching, verifying and installing a snapshot can take minutes. The member then needs all entries since that snapshot,
or it has to start again with the next one. So the leader records the first entry that each such member needs, and keeps
the record while the member is busy, disconnected or restarting. It sends the record to all followers. They retain the
same entries, because any of them may be the next leader.

A member that never returns must not fill the disks. The retained log is therefore limited to
`Tuning.catch_up_log_bytes`, and a replica that is low on disk space retains nothing for disconnected members.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

import structlog

from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.progress import Progress
from trimaran.cluster.raft.tuning import MIB
from trimaran.storage.log.format import PAGE_BYTES

LOW_ON_SPACE = "the leader's disk was nearly full while this replica was disconnected. Free up space on the leader"

_SAMPLES = 16
"""Number of samples of the log's size per size limit. The limit is thus enforced in steps of a sixteenth."""

_log = structlog.get_logger()


class SizeLimit:
    """Finds the oldest entry that may be retained, if the entries from it to the end of the log must fit a size."""

    def __init__(self, limit_bytes: int, entry_overhead_bytes: int) -> None:
        """`entry_overhead_bytes` is added to the payload of each entry."""
        self._limit_bytes = limit_bytes
        self._entry_overhead_bytes = entry_overhead_bytes
        self._samples = deque[tuple[int, int]]()
        """Samples of (index, size of the log before that index), oldest first."""

    def oldest_index(self, last_index: int, appended_bytes: int) -> int:
        """Return the oldest index within the limit. Call this regularly, because each call samples the log's size.

        `appended_bytes` is the total payload appended so far. Entries from before the first call count as empty.
        """
        samples = self._samples
        size = appended_bytes + self._entry_overhead_bytes * last_index
        if not samples:
            samples.append((0, size))
        elif size - samples[-1][1] >= self._limit_bytes // _SAMPLES:
            samples.append((last_index + 1, size))
        while size - samples[0][1] > self._limit_bytes:
            samples.popleft()
        return samples[0][0]

    def reset(self) -> None:
        """Start counting again at the next call."""
        self._samples.clear()


class Retention:
    """Decides from which index this replica retains its log for the other members."""

    def __init__(self, context: Context, journal: Journal) -> None:
        self._connected = context.connected
        self._journal = journal
        limit_bytes = context.tuning.catch_up_log_bytes
        # An entry that is synced alone occupies at least a whole page.
        self._limit = SizeLimit(limit_bytes, entry_overhead_bytes=PAGE_BYTES)
        self._too_far_behind = (
            f"it fell behind by more than {limit_bytes // MIB} MiB of the log. If that repeats, reduce the traffic "
            "until it is ready, or give it a faster disk or network"
        )
        self.catching_up: dict[str, int] = {}
        """For each member that is catching up, the first index that it needs. A follower copies this from its leader.

        Queued messages refer to this dictionary, so it is replaced instead of changed.
        """

    def floor(self, followers: Mapping[str, Progress], snapshot_floors: Iterable[int], *, is_low_on_space: bool) -> int:
        """Return the first index to retain.

        `followers` is empty unless this replica leads. `snapshot_floors` has, for each snapshot that this replica is
        sending, the first index that its receiver will need afterwards.
        """
        journal = self._journal
        oldest_index = self._limit.oldest_index(journal.last_index, journal.appended_bytes)
        if followers:
            self._update(followers, oldest_index, is_low_on_space=is_low_on_space)
        floors = [journal.last_index + 1, *snapshot_floors]
        for name in self._connected & followers.keys():
            follower = followers[name]
            if follower.next_index >= journal.first_index:
                # `match_index` is 0 until the follower's first response, so nothing is released before then.
                floors.append(follower.match_index + 1)
        if followers or not is_low_on_space:
            floors += self.catching_up.values()
        return max(min(floors), oldest_index)

    def _update(self, followers: Mapping[str, Progress], oldest_index: int, *, is_low_on_space: bool) -> None:
        """On the leader, record the first index that each lagging follower needs, within the limits on disk space."""
        catching_up = {}
        for name, follower in followers.items():
            if follower.is_caught_up:
                follower.snapshot_cause = ""
                continue
            index = self._needed_index(name, follower)
            if index is None:
                continue
            if index < oldest_index:
                _stop_retaining(name, follower, self._too_far_behind)
            elif is_low_on_space and name not in self._connected:
                _stop_retaining(name, follower, LOW_ON_SPACE)
            else:
                catching_up[name] = index
        self.catching_up = catching_up

    def _needed_index(self, name: str, follower: Progress) -> int | None:
        """Return the first index that a follower needs, or None if that is unknown and nothing is retained for it."""
        if name in self._connected:
            if follower.is_fetching_snapshot:
                # A transfer begins with the message bodies. The index of the snapshot is known only after those.
                return follower.resume_after + 1 if follower.resume_after else None
            if follower.match_index:
                return follower.match_index + 1
        return self.catching_up.get(name)


def _stop_retaining(name: str, follower: Progress, cause: str) -> None:
    if cause != follower.snapshot_cause:
        _log.warning("releasing the log that a replica needs to catch up", peer=name, cause=cause)
    follower.snapshot_cause = cause
