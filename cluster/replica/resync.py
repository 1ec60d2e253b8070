"""Renewal: a replica whose state is damaged takes that of a sound one, and keeps its log with the bodies in it.

It asks as a follower does that fell behind (`cluster.raft.snapshot_receiver`), so it gets only the bodies of
entries that it has
not applied, and the same checks hold. Term, vote and entries stay: it forgets nothing that it has promised. No replica
runs on the store meanwhile, for it would drop bodies that the coming state needs.

If the two states had diverged, the new one may need bodies that this replica dropped earlier. The state is installed
all the same, and these entries are then repaired like damaged ones (`cluster.replica.entry_repair`).
"""

from __future__ import annotations

from collections.abc import Callable, Set
from math import inf

from trimaran.cluster.raft.messages import Message, SnapshotChunk
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.reset import Note
from trimaran.storage.database.disk_store import DiskStore

SILENCE_S = 60.0
"""Time in which a giver must have made its copy. One that is behind this replica may never have a state for it."""

REST_S = 2.0
"""Pause after all have refused: they may be mending themselves."""

SETTLE_S = 0.5
"""Time for which a replica must be reached before it is asked: until it has dialled back, its answers are lost."""


class Renewal:
    """Takes a state for one open store, which must be opened again afterwards."""

    def __init__(
        self, store: DiskStore, turn: int, post: Callable[[str, Message], None], now_s: float, note: Note
    ) -> None:
        """`turn`: the number of earlier tries, so that each begins with another replica. `note` has the damage."""
        self._store, self._turn, self._post, self._source = store, turn, post, note.source
        self._install = store.start_install() if note.is_diverged else None
        if self._install is not None:
            self._install.allows_missing_bodies = True
        self._reached: set[str] = set()
        self._since_s: dict[str, float] = {}
        self._taking = SnapshotReceiver(store, Tuning(), post, self._reached)
        self._heard_s, self._rests_until_s = now_s, -inf
        self._has_begun = self.has_failed = False

    @property
    def next_s(self) -> float:
        """Monotonic time at which there is something to do, even if nothing arrives."""
        return self._taking.next_s

    @property
    def missing_entries(self) -> frozenset[int]:
        """The log entries with bodies that the installed state needs and this replica lacks."""
        return frozenset() if self._install is None else self._install.missing_entries

    def take(self, node: str, message: Message, now_s: float) -> None:
        """Take an answer."""
        if type(message) is SnapshotChunk:
            if message.head is not None:
                self._has_begun, self._heard_s = True, now_s
            self._taking.on_chunk(node, message, 0, now_s)

    def step(self, reached: Set[str], now_s: float) -> bool:
        """Ask for the next piece, if it is time. Returns whether the store has its new state."""
        if self._source:
            reached = reached & {self._source}
        self._since_s = {node: self._since_s.get(node, now_s) for node in reached}
        taking, sources = self._taking, sorted(node for node in reached if now_s - self._since_s[node] >= SETTLE_S)
        for node in self._reached - reached:
            taking.disconnected(node)
        self._reached.clear()
        self._reached.update(sources)
        if taking.error is not None and not self._has_begun:
            taking.stop()
            self._rests_until_s = now_s + REST_S
        is_asking = bool(sources) and now_s >= self._rests_until_s
        if is_asking:
            turn = self._turn % len(sources)
            taking.start(sources[turn:] + sources[:turn], self._store.last_index)
        if not is_asking or taking.is_verifying:
            self._heard_s = now_s
        self.has_failed = taking.error is not None or now_s - self._heard_s > SILENCE_S
        taking.step(0, 0, now_s)
        return taking.finish_install(0, 0, now_s)
