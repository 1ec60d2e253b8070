"""Frees the local variables that a failed task's exception keeps alive.

Futures, task groups and tasks themselves put exceptions into reference cycles, and a worker collects garbage rarely.
"""

from __future__ import annotations

import gc
from contextlib import suppress
from traceback import walk_tb


def clear_frames(error: BaseException) -> None:
    """Clear the finished frames of `error` and of the exceptions that it wraps. The tracebacks remain printable."""
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        pending += (each.__cause__, each.__context__)
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        for frame, _ in walk_tb(each.__traceback__):
            # Before Python 3.13, clearing a suspended frame closes its coroutine. So clear only finished frames, which
            # are the ones that the garbage collector tracks.
            if gc.is_tracked(frame):
                with suppress(RuntimeError):
                    frame.clear()
                frame.f_locals  # noqa: B018 - This empties the snapshot that an error reporter's access has left.
