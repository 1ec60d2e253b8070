"""A replica's level (`storage.levels`), and the leader's decisions about it.

Invariants:

1. The log holds no operation above the level at its index. The leader checks each request against the level that it has
   applied, and a level never falls, so a stale view can only refuse too much.
2. The level is raised only while every member, learners included, is connected and has announced that it supports the
   new level. A new cluster, which holds no data yet, goes by what its founders announced when they last connected.
3. A replica never applies an entry at a level that it does not support. It exits at the raise, before that is
   checkpointed. So a node that is downgraded at the moment of the raise takes only itself out of service.
4. A data shard is raised only after shard 0. Every node's gateways use it, but only shard 0 has all nodes as members.
"""

from __future__ import annotations

from collections.abc import Set

from trimaran.cluster.raft.membership import Memberships
from trimaran.cluster.raft.names import shard_of
from trimaran.storage.base.disk import UnusableError
from trimaran.storage.base.protocols import Store
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN, read_level
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.entry import Operation, Outcome
from trimaran.storage.operations.levels import CurrentLevel, RaiseLevel
from trimaran.storage.operations.refusals import MEMBERS_NOT_READY, UPGRADE_NOT_FINISHED, Refused


class UnsupportedLevelError(UnusableError):
    """The cluster is at a level that this release does not implement."""


class Levels:
    """Tracks the applied level and the levels that the other members support."""

    def __init__(
        self,
        name: str,
        store: Store,
        memberships: Memberships,
        connected: Set[str],
        *,
        level_max: int,
        auto_finish: bool,
    ) -> None:
        """Read the level from the store. Raises `UnsupportedLevelError`.

        `level_max` is the highest level that this replica supports. With `auto_finish`, a replica of shard 0 raises the
        level as soon as it is the leader and all members support a higher one.
        """
        self._store = store
        self._name = name
        self._memberships = memberships
        self._connected = connected
        self.level_max = level_max
        self._auto_finish = auto_finish and shard_of(name) == 0
        self._supported = {name: level_max}
        """The highest level that each replica supports, as announced when it last connected."""
        self.is_founding = store.last_index <= 1 and store.applied[0] <= 1
        """Whether this replica started with an empty store, and has applied no operation since."""
        self.level = self._read()

    def _read(self) -> int:
        level = read_level(self._store)
        if level > self.level_max:
            raise UnsupportedLevelError(
                f"the cluster is at level {level}, and this release supports levels up to {self.level_max}: install "
                "the release that the other nodes run"
            )
        return level

    def reload(self) -> None:
        """Read the level after an entry that may have raised it. Raises `UnsupportedLevelError`."""
        level = self._read()
        if level != self.level:
            self.level = level
            self._store.request_checkpoint()  # from this checkpoint on, older releases refuse to open the store

    def announced(self, node: str, level_max: int) -> None:
        """Record the highest supported level of a replica that has connected."""
        self._supported[node] = level_max

    # --- on the leader ------------------------------------------------------------------------------------------------

    def check(self, operation: Operation) -> Outcome | None:
        """Return the outcome of a request that the current level decides on its own, or None if the request may
        proceed.
        """
        if type(operation) is RaiseLevel:
            if operation.level <= self.level:
                return CurrentLevel(self.level)
            names = self._not_ready(operation.level)
            return Refused(MEMBERS_NOT_READY, operation.level, detail=", ".join(names)) if names else None
        if self.level == LEVEL_MAX:
            return None
        needed = level_of(operation)
        return Refused(UPGRADE_NOT_FINISHED, needed) if needed > self.level else None

    def _not_ready(self, level: int) -> list[str]:
        """Return the members that are disconnected, or that do not support `level`."""
        present = {self._name, *self._connected}
        members = self._memberships.latest.members
        return sorted(name for name in members if name not in present or self._supported[name] < level)

    @property
    def _common_level(self) -> int:
        return min(self._supported.get(name, LEVEL_MIN) for name in self._memberships.latest.members)

    @property
    def holds_requests(self) -> bool:
        """Whether a new cluster has yet to reach its first level. No request is served at a lower one."""
        return self.is_founding and self._common_level > self.level

    def due(self) -> RaiseLevel | None:
        """Return the level raise that the leader should propose automatically, if one is due."""
        if self.level == self.level_max or not (self.is_founding or self._auto_finish):
            return None
        level = self._common_level
        return RaiseLevel(level) if level > self.level and (self.is_founding or not self._not_ready(level)) else None
