"""The operation that raises the level (`storage.levels`), and its outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command

LEVEL_NUMBER_MAX = 65_535
"""Upper bound of any level, also of those that only later releases implement."""


class RaiseLevel(Command, frozen=True, tag=90):
    """Raise the level, from the next log entry on. A level that is already as high is kept. → `CurrentLevel`."""

    level: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 < self.level <= LEVEL_NUMBER_MAX


class CurrentLevel(msgspec.Struct, array_like=True, frozen=True, tag=90):
    """The level after a `RaiseLevel`."""

    level: int
