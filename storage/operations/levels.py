"""The operation that raises the level (`storage.levels`), and its outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag

LEVEL_NUMBER_MAX = 65_535
"""Upper bound of any level, also of those that only later releases implement."""


class RaiseLevel(Command["CurrentLevel"], frozen=True, tag=operation_tag):
    """Raise the level, from the next log entry on. A level that is already as high is kept."""

    level: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 < self.level <= LEVEL_NUMBER_MAX


class CurrentLevel(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The level after a `RaiseLevel`."""

    level: int
