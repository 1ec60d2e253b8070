"""The operation that runs due timers."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag


class RunTimers(Command["TimersRun"], frozen=True, tag=operation_tag):
    """Run the timers that are due: end leases and delays, expire messages, and delete obsolete records."""

    steps_max: int
    """The maximum number of steps."""


class TimersRun(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The number of timer steps that were run."""

    steps: int
