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
from trimaran.cluster.replica.reset import DamageRecord
from trimaran.storage.database.disk_store import DiskStore

TIMEOUT_S = 60.0
"""Time in which a giver must have made its copy. One that is behind this replica may never have a state for it."""

RETRY_S = 2.0
"""Pause after all have refused: they may be mending themselves."""

SETTLE_S = 0.5
"""Time for which a replica must be reached before it is asked: until it has dialled back, its answers are lost."""


class StateResync:
    """Takes a state for one open store, which must be opened again afterwards."""

    def __init__(
        self, store: DiskStore, attempt: int, post: Callable[[str, Message], None], now_s: float, record: DamageRecord
    ) -> None:
        """`attempt`: the number of earlier tries, so that each begins with another replica. `record` has the damage."""
        self._store, self._attempt, self._post, self._source = store, attempt, post, record.source
        self._install = store.start_install() if record.is_diverged else None
        if self._install is not None:
            self._install.allows_missing_bodies = True
        self._sources: set[str] = set()
        self._since_s: dict[str, float] = {}
        self._receiver = SnapshotReceiver(store, Tuning(), post, self._sources)
        self._progress_s, self._retry_s = now_s, -inf
        self._has_begun = self.has_failed = False

    @property
    def next_s(self) -> float:
        """Monotonic time at which there is something to do, even if nothing arrives."""
        return self._receiver.next_s

    @property
    def missing_entries(self) -> frozenset[int]:
        """The log entries with bodies that the installed state needs and this replica lacks."""
        return frozenset() if self._install is None else self._install.missing_entries

    def on_message(self, node: str, message: Message, now_s: float) -> None:
        """Take an answer."""
        if type(message) is SnapshotChunk:
            if message.head is not None:
                self._has_begun, self._progress_s = True, now_s
            self._receiver.on_chunk(node, message, 0, now_s)

    def step(self, connected: Set[str], now_s: float) -> bool:
        """Ask for the next piece, if it is time. Returns whether the store has its new state."""
        if self._source:
            connected = connected & {self._source}
        self._since_s = {node: self._since_s.get(node, now_s) for node in connected}
        receiver, sources = (
            self._receiver,
            sorted(node for node in connected if now_s - self._since_s[node] >= SETTLE_S),
        )
        for node in self._sources - connected:
            receiver.disconnected(node)
        self._sources.clear()
        self._sources.update(sources)
        if receiver.error is not None and not self._has_begun:
            receiver.stop()
            self._retry_s = now_s + RETRY_S
        is_requesting = bool(sources) and now_s >= self._retry_s
        if is_requesting:
            attempt = self._attempt % len(sources)
            receiver.start(sources[attempt:] + sources[:attempt], self._store.last_index)
        if not is_requesting or receiver.is_verifying:
            self._progress_s = now_s
        self.has_failed = receiver.error is not None or now_s - self._progress_s > TIMEOUT_S
        receiver.step(0, 0, now_s)
        return receiver.finish_install(0, 0, now_s)
