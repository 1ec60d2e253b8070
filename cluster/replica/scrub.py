"""The scrub: reads again what lies on the disks, and compares the replicas' states, before anybody needs them.

A *pass* reads everything once. It begins every `interval_ms`, or when somebody asks, and keeps to a pace.

* *The state*, span by span. The leader puts a *mark* into the log: an entry that says at which key a span begins. A
  replica that applies a mark ends its tick there, so that what it commits next is the state at exactly this index, and
  sweeps the span as of that commit beside its further ticks. So every replica digests the same span of the same state,
  whenever it comes to it, whatever is written meanwhile, and however large the whole is. It tells its digest to all
  others; the leader puts the next mark where its own span ended.
* *The journal*, and the replica's own values: by each replica on its own, at the pass's first mark.

A bad checksum damages the replica that finds it. Of digests, that of a majority of the voters is right: whoever has
another one knows by itself that it is the one to be repaired (`cluster.replica.reset`). As long as there is no
majority nobody is, and every replica says that they differ.

    mark entry     = kind u8 | pass_ms u64 | key            pass_ms: the cluster time at which the pass began
    meta "scrub"   = pass_ms u64 | key                      the last mark applied: where another leader goes on
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

import structlog

from trimaran.cluster.network.wire import ScrubReport
from trimaran.cluster.raft.journal import MARK_KIND
from trimaran.cluster.raft.messages import Digest, Message
from trimaran.storage.base.background import Pace
from trimaran.storage.base.digests import Span, SpanDigest
from trimaran.storage.base.protocols import BackgroundRead, DamageError, Store
from trimaran.storage.database.formats import FORMAT_MAX, FORMAT_MIN, format_of
from trimaran.storage.levels import read_level

SPAN_RECORDS = 20_000
"""Records of a span: they are read in a third of a second, for so long no page of that commit is used again."""

CPU_SHARE = 0.1
"""Share of one core that a scrub may take."""

DIGEST_TIMEOUT_S = 10.0
"""Time for which the next mark waits for replicas that have not told their digest, and for which digests may differ
before a missing majority is reported."""

DIGESTS_KEPT = 8
"""Marks of which the digests are remembered, and as many disputed ones: replicas may be so many spans apart."""

_MARKER = struct.Struct("<BQ")
_log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ScrubSettings:
    """`interval_ms`: from the beginning of a pass to that of the next, 0 for none; `bytes_per_s` at most are read."""

    interval_ms: int = 0
    bytes_per_s: int = 16 * 1024 * 1024


@dataclass(slots=True)
class ScrubCounters:
    """Counts what was scrubbed, found and repaired since the process began, through however many replicas in turn.

    `began_ms` and `ended_ms`: cluster times of the last pass that has ended here, 0 for none.
    """

    bytes: int = 0
    passes: int = 0
    began_ms: int = 0
    ended_ms: int = 0
    damages: int = 0
    repairs: int = 0

    def report(self, disagreement: str | None, ailing: dict[str, str]) -> ScrubReport:
        """Return the counts for the report to gateways."""
        return ScrubReport(
            self.bytes,
            self.passes,
            self.began_ms,
            self.ended_ms,
            self.damages,
            self.repairs,
            disagreement,
            ailing,
        )


class _Marker(NamedTuple):
    pass_ms: int
    start: bytes

    def encode(self) -> bytes:
        return _MARKER.pack(MARK_KIND, self.pass_ms) + self.start


def _decode(payload: bytes) -> _Marker:
    return _Marker(_MARKER.unpack_from(payload)[1], bytes(payload[_MARKER.size :]))


@dataclass(slots=True)
class _Votes:
    """The replicas' digests of the span that one mark asked for."""

    since_s: float
    pass_ms: int
    digests: dict[str, bytes] = field(default_factory=dict)
    is_logged: bool = False

    @property
    def is_disputed(self) -> bool:
        return len(set(self.digests.values())) > 1


class Scrub:
    """Does one replica's part of the scrub."""

    def __init__(
        self,
        name: str,
        store: Store,
        settings: ScrubSettings,
        counters: ScrubCounters,
        *,
        voters: Callable[[], Iterable[str]],
        connected: Callable[[], Iterable[str]],
        damaged_nodes: Callable[[], Iterable[str]],
        send: Callable[[str, Message], None],
        term: Callable[[], int],
    ) -> None:
        """tell(node, message) sends. Digests of voters() count, connected() are told, ailing() are not waited for."""
        self._name, self._store, self._settings, self.counters = name, store, settings, counters
        self._voters, self._connected, self._damaged_nodes = voters, connected, damaged_nodes
        self._send, self._term = send, term
        self._pace = Pace(settings.bytes_per_s, CPU_SHARE)
        found = store.meta("scrub")
        self._marker = _decode(found) if found is not None else None
        self._marker_index = 0
        self._format = FORMAT_MIN
        """The store's format at the last mark."""
        self._marked_s = -inf
        self._has_new_marker = False
        self._digesting: BackgroundRead | None = None
        self._digested_marker = (0, 0)
        self._digested: SpanDigest | None = None
        self._log_check: BackgroundRead | None = None
        self._log_check_ms = -1
        self._log_checked_ms = -1
        self._votes: dict[int, _Votes] = {}
        self._awaited_index = 0
        self._is_requested = False
        self.damage: str | None = None
        """The damage of this replica's store, or None."""
        self.damaged_entries = frozenset[int]()
        """The damaged log entries, if the damage is theirs alone."""
        self.disagreement: str | None = None
        """A sentence that says that the replicas' states differ and no majority agrees, or None."""

    # --- on every replica ---------------------------------------------------------------------------------------------

    def on_marker(self, index: int, payload: bytes) -> None:
        """Remember an applied mark. Nothing is applied after it in this transaction."""
        self._store.set_meta("scrub", payload)
        self._store.request_checkpoint()  # what is digested is a saved state: that of exactly this index
        self._marker, self._marker_index, self._digested = _decode(payload), index, None
        self._format = format_of(read_level(self._store))
        self._has_new_marker = True
        if index >= self._awaited_index:
            self._awaited_index = 0

    def after_commit(self, now_ms: int, now_s: float) -> None:
        """Begin what a mark has asked for, and take what is done. Call this when the tick's transaction is durable."""
        if self.damage is not None:
            return
        if self._has_new_marker:
            self._has_new_marker = False
            self._start_digest(now_s)
        try:
            self._poll_digest(now_s)
            self._poll_log_check()
        except DamageError as error:
            self.damage, self.damaged_entries = str(error), error.entries
            return
        self._compare_digests(now_s)
        self._count_finished_pass(now_ms)

    def _start_digest(self, now_s: float) -> None:
        assert self._marker is not None
        self._marked_s = now_s
        if self._digesting is None:
            self._digesting = self._store.start_digest(Span(self._marker.start, SPAN_RECORDS), self._pace)
            self._digested_marker = (self._marker_index, self._marker.pass_ms)

    @property
    def is_reading(self) -> bool:
        """Whether something is read beside the ticks, of which the next tick may hear the end."""
        return self._digesting is not None or self._log_check is not None

    def verify_log(self) -> None:
        """Read the journal again now, beside whatever pass there is."""
        if self._log_check is None:
            self._log_check, self._log_check_ms = self._store.start_check(self._pace), -1

    def _poll_digest(self, now_s: float) -> None:
        if self._digesting is None or not self._digesting.ready:
            return
        digested, self._digesting = self._digesting.result, None
        index, pass_ms = self._digested_marker
        self.counters.bytes += digested.bytes
        if index == self._marker_index:
            self._digested = digested
        self._vote(index, pass_ms, self._name, digested.digest, now_s)
        for node in self._connected() if index in self._votes else ():  # else it is too old for anybody
            self._send_digest(node, index)

    def _poll_log_check(self) -> None:
        if self._log_check is not None and self._log_check.ready:
            self.counters.bytes += self._log_check.result.bytes
            self._log_check, self._log_checked_ms = None, self._log_check_ms
        if (
            self._log_check is None
            and self._marker is not None
            and self._marker_index
            and self._log_check_ms != self._marker.pass_ms
        ):
            self._log_check, self._log_check_ms = self._store.start_check(self._pace), self._marker.pass_ms

    def _count_finished_pass(self, now_ms: int) -> None:
        """Count a pass as ended here when both the last span and the journal have been read."""
        marker, digested = self._marker, self._digested
        if marker is None or digested is None or digested.next_key or self._log_checked_ms != marker.pass_ms:
            return
        if self.counters.began_ms != marker.pass_ms:
            self.counters.began_ms, self.counters.ended_ms = marker.pass_ms, now_ms
            self.counters.passes += 1
            _log.info("scrub ended", took_ms=now_ms - marker.pass_ms)
            # What the last pass could not decide was looked at again in this one.
            self._votes = {index: votes for index, votes in self._votes.items() if votes.pass_ms >= marker.pass_ms}

    # --- digests ------------------------------------------------------------------------------------------------------

    def connected(self, node: str) -> None:
        """Tell `node` the digests again, which it may not have heard."""
        for index, votes in self._votes.items():
            if self._name in votes.digests:
                self._send_digest(node, index)

    def on_digest(self, node: str, message: Digest, now_s: float) -> None:
        """Take the digest of another replica."""
        if message.format <= FORMAT_MAX:
            self._vote(message.index, message.pass_ms, node, message.digest, now_s)

    def _send_digest(self, node: str, index: int) -> None:
        votes = self._votes[index]
        self._send(node, Digest(self._term(), index, votes.pass_ms, self._format, votes.digests[self._name]))

    def _vote(self, index: int, pass_ms: int, node: str, digest: bytes, now_s: float) -> None:
        if index not in self._votes:
            self._votes[index] = _Votes(now_s, pass_ms)
        self._votes[index].digests[node] = digest
        for is_disputed in (False, True):
            known = sorted(index for index, votes in self._votes.items() if votes.is_disputed == is_disputed)
            for old in known[:-DIGESTS_KEPT]:
                del self._votes[old]

    def _compare_digests(self, now_s: float) -> None:
        disputed = [(index, votes) for index, votes in self._votes.items() if votes.is_disputed]
        if not disputed:
            self.disagreement = None
            return
        voters = set(self._voters())
        disagreement = None
        for index, votes in disputed:
            counts = Counter(digest for node, digest in votes.digests.items() if node in voters)
            digest, count = counts.most_common(1)[0] if counts else (b"", 0)
            if 2 * count > len(voters):
                self._apply_majority(index, votes, digest)
            elif now_s - votes.since_s > DIGEST_TIMEOUT_S or self.disagreement is not None:
                listed = ", ".join(f"{node}: {found.hex()}" for node, found in sorted(votes.digests.items()))
                disagreement = f"the replicas' states differ at entry {index}, and no majority agrees ({listed})"
        if disagreement is not None and disagreement != self.disagreement:
            _log.error("the replicas differ", cause=disagreement)
        self.disagreement = disagreement

    def _apply_majority(self, index: int, votes: _Votes, digest: bytes) -> None:
        """Say who is damaged, given that a majority has `digest`."""
        own = votes.digests.get(self._name)
        if own is not None and own != digest:
            self.damage = f"the state differs from that of a majority at entry {index}"
        elif not votes.is_logged:
            votes.is_logged = True
            others = sorted(node for node, found in votes.digests.items() if found != digest)
            _log.error("other replicas differ from the majority", nodes=others, index=index)

    # --- on the leader ------------------------------------------------------------------------------------------------

    def request_pass(self) -> None:
        """Begin a pass as soon as the one under way has ended."""
        self._is_requested = True

    def due(self, now_ms: int, now_s: float) -> bytes | None:
        """Return the mark to propose now, or None. Call `proposed` with it when it is in the log."""
        marker, digested = self._marker, self._digested
        if self.damage is not None or self._awaited_index or self._digesting is not None or self._has_new_marker:
            return None
        if marker is None or (digested is not None and not digested.next_key):
            is_due = marker is None or now_ms - marker.pass_ms >= self._settings.interval_ms
            if self._is_requested or (self._settings.interval_ms and is_due):
                return _Marker(now_ms, b"").encode()
            return None
        if digested is None:
            return marker.encode()  # whoever led before has not said where its span ended
        waited_s = now_s - self._marked_s
        if waited_s < digested.bytes / self._settings.bytes_per_s:
            return None
        votes = self._votes.get(self._marker_index)
        reported = votes.digests.keys() if votes is not None else set()
        if (
            waited_s < DIGEST_TIMEOUT_S
            and set(self._connected()) & set(self._voters()) - set(self._damaged_nodes()) - reported
        ):
            return None
        return _Marker(marker.pass_ms, digested.next_key).encode()

    def proposed(self, index: int, payload: bytes) -> None:
        """Wait for the mark that was due, which is the entry `index`."""
        self._awaited_index = index
        if not _decode(payload).start:
            self._is_requested = False

    def stop_leading(self) -> None:
        """Forget the proposed mark: a later leader decides whether it is applied."""
        self._awaited_index, self._is_requested = 0, False
