"""The operation by which time takes effect."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag


class RunTimers(Command["TimersRun"], frozen=True, tag=operation_tag):
    """Run timers that are due: end leases and delays, expire messages, clean. → `TimersRun`."""

    steps_max: int
    """So many steps at most."""


class TimersRun(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """`steps` due steps were done."""

    steps: int
