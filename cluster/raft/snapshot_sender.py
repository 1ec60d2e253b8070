"""Giving: what followers need that fell behind the leader's log (`cluster.raft.snapshot_receiver`), from any
replica that has it.

Bodies are read from the log, and a state from a copy made for the follower that asks: both beside the ticks. What is
ready leaves in pieces, so much at a time that the replica's own ticks do not suffer. Bodies are named by index, so
nothing is held for a follower that takes them. Only when it has nearly all is the log kept from there on: the state
that it gets next may need bodies that go meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from trimaran.cluster.raft.messages import BodiesHeader, Message, SnapshotChunk, SnapshotRequest, StateHeader
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import BodyReader, Snapshot, SnapshotError, Store
from trimaran.storage.database.formats import format_of
from trimaran.storage.levels import read_level

ALIVE_S = 1.0
"""Pause between two signs of life while something is prepared."""


class _Reading(NamedTuple):
    """Bodies that are read, or were. `checkpoint_index` is that of the state by which it was decided what is needed."""

    read: BodyReader
    checkpoint_index: int


@dataclass(slots=True)
class _Taker:
    """One follower that asks."""

    used_s: float
    asked: SnapshotRequest | None = None
    given: int = 0
    """Offset up to which it has been answered."""
    told_s: float = -inf
    readings: dict[int, _Reading] = field(default_factory=dict)
    """By the entry that they come after: those that were asked for, and the next, which are read ahead."""
    after: int = 0
    """It has all bodies up to here."""
    is_near: bool = False
    """Whether it had everything a moment ago."""
    copy: Snapshot | None = None
    format: int = 0
    """The store's format when the copy began. The copy may be of an earlier checkpoint, so its own is no higher."""

    def drop_copy(self) -> None:
        if self.copy is not None:
            self.copy.close()
            self.copy = None

    def drop_readings(self, but: int = -1) -> None:
        for after in self.readings.keys() - {but}:
            self.readings.pop(after).read.close()


class SnapshotSender:
    """Answers one question of each follower at a time."""

    def __init__(self, store: Store, tuning: Tuning, send: Callable[[str, Message], None]) -> None:
        self._store, self._tuning, self._send = store, tuning, send
        self._takers: dict[str, _Taker] = {}
        self._rests_until_s = -inf
        self.next_s = inf
        """Monotonic time at which there is something to do."""

    @property
    def floors(self) -> list[int]:
        """Entries from which on the log must be kept."""
        return [taker.after + 1 for taker in self._takers.values() if taker.is_near]

    def asked(self, node: str, ask: SnapshotRequest, now_s: float) -> None:
        """Take a question of `node`, in the place of the one before."""
        taker = self._takers.setdefault(node, _Taker(now_s))
        taker.asked, taker.given, taker.used_s, taker.told_s = ask, ask.offset, now_s, now_s
        self.next_s = min(self.next_s, max(now_s, self._rests_until_s))
        if not ask.of_state:
            taker.after = ask.after

    def doubted(self, node: str) -> None:
        """Drop the copy that `node` got and could not use: the store may be sound, and the next one, too."""
        if node in self._takers:
            self._takers[node].drop_copy()

    def step(self, term: int, refusal: str, now_s: float) -> None:
        """Send what is ready, if it is time. `refusal`: why nobody gets anything from here, or empty.

        Raises `StorageFailure` when the store cannot be read.
        """
        if now_s < self.next_s:
            return
        self.next_s = inf
        for node, taker in list(self._takers.items()):
            if taker.asked is None:
                ends_s = taker.used_s + self._tuning.snapshot_linger_s
                if now_s < ends_s:
                    self.next_s = min(self.next_s, ends_s)
                    continue
                taker.drop_readings()
                taker.drop_copy()
                del self._takers[node]
                continue
            taker.used_s = now_s
            try:
                if refusal:
                    raise SnapshotError(refusal)
                self._answer(node, taker, taker.asked, term, now_s)
            except SnapshotError as error:
                self._send(node, SnapshotChunk(term, taker.asked.number, refusal=str(error)))
                taker.asked = None
                taker.drop_copy()
            self.next_s = self._rests_until_s = now_s + self._tuning.snapshot_poll_s

    def _answer(self, node: str, taker: _Taker, ask: SnapshotRequest, term: int, now_s: float) -> None:
        found = self._state(taker, ask) if ask.of_state else self._bodies(taker, ask)
        if found is None:
            if now_s - taker.told_s >= ALIVE_S:
                taker.told_s = now_s
                self._send(node, SnapshotChunk(term, ask.number))
            return
        (head, read), ask = found, taker.asked or ask
        end = min(ask.offset + ask.size, head.size)
        pause_at = taker.given + self._tuning.snapshot_tick_bytes
        while True:
            data = read(taker.given, min(self._tuning.snapshot_chunk_bytes, end - taker.given))
            self._send(node, SnapshotChunk(term, ask.number, head, taker.given, data))
            taker.given += len(data)
            if taker.given >= end:
                taker.asked = None
                return
            if taker.given >= pause_at:
                return

    def _bodies(self, taker: _Taker, ask: SnapshotRequest) -> tuple[BodiesHeader, Callable[[int, int], bytes]] | None:
        """The bodies after an entry, once they are read. The next ones are read meanwhile."""
        if taker.copy is not None and taker.copy.ready and ask.after >= taker.copy.applied[0]:
            taker.drop_copy()  # it was not wanted after all
        if ask.after not in taker.readings:
            taker.drop_readings()
            self._read(taker, ask.after, ask.size)
        read, checkpoint_index = taker.readings[ask.after]
        if not read.ready:
            return None
        after, upto, saved, data = read.result
        is_end = taker.is_near = upto >= checkpoint_index
        if is_end:
            taker.after = upto
        if not is_end and upto not in taker.readings:
            taker.drop_readings(but=after)
            self._read(taker, upto, ask.size)
        return BodiesHeader(len(data), after, upto, saved, is_end), lambda offset, size: data[offset : offset + size]

    def _read(self, taker: _Taker, after: int, size: int) -> None:
        taker.readings[after] = _Reading(self._store.start_body_read(after, size), self._store.checkpoint_index)

    def _state(self, taker: _Taker, ask: SnapshotRequest) -> tuple[StateHeader, Callable[[int, int], bytes]] | None:
        """A copy of the state, once it is made."""
        if taker.copy is None:
            if self._store.checkpoint_index < ask.after:
                self._store.request_checkpoint()  # or it may be long before anything changes
                return None
            taker.drop_readings()
            taker.copy, taker.format = self._store.start_snapshot(), format_of(read_level(self._store))
        if not taker.copy.ready:
            return None
        index, index_term = taker.copy.applied
        if index < ask.after:
            taker.drop_copy()
            return None
        if ask.offset and index != ask.after:  # it had a part of another copy, which is gone
            taker.asked = ask = SnapshotRequest(ask.term, ask.number, ask.of_state, index, 0, ask.size)
            taker.given = 0
        return StateHeader(taker.copy.size, index, index_term, taker.format), taker.copy.read
