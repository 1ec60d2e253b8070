"""Background tasks: threads that read while ticks go on, at a pace of their own, and stop when they are told to."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from math import inf
from typing import Generic, NamedTuple, TypeVar, cast

PAUSE_S = 0.0005
"""Least pause between two steps: whoever waits for the interpreter gets it at once."""

Pause = Callable[[int], None]
"""Called by a task with the bytes just read, after every step of well under a millisecond."""


_STEP_BYTES = 1 << 16
_ITEM_BYTES = 1 << 11
"""Anything that is looked at costs as much time as so many bytes, however small it is."""


def no_pause(size: int) -> None:
    """Go on at once."""


def in_steps(pause: Pause) -> Pause:
    """Called with the bytes of each of many small things, pause whenever some tenths of a millisecond have gone."""
    done = 0

    def step(size: int) -> None:
        nonlocal done
        done += size + _ITEM_BYTES
        if done >= _STEP_BYTES:
            pause(done)
            done = 0

    return step


class Pace(NamedTuple):
    """How much of the machine a background task may take: bytes read in a second, and its share of the time."""

    bytes_per_s: float
    share: float
    counts_waits: bool = True
    """Whether waits for the disk and the interpreter count as work, so that the task yields to a busy machine."""

    def clock(self) -> float:
        """Read the clock by which work is measured, in the task's thread."""
        return time.monotonic() if self.counts_waits else time.thread_time()


FULL = Pace(inf, 1.0)
"""As fast as it goes, without pauses."""

_T = TypeVar("_T")


class StoppedError(Exception):
    """The task was told to stop."""


class BackgroundTask(Generic[_T]):
    """One task in a thread of its own, polled by the tick.

    `work(pause)` runs in the thread and calls `pause(bytes)` often: it keeps the work to its pace, and ends it by
    `StoppedError` when it was told to stop.
    """

    def __init__(self, name: str, work: Callable[[Pause], _T], pace: Pace) -> None:
        self._pace = pace
        self._result: _T | None = None
        self._error: BaseException | None = None
        self._stopping = threading.Event()
        self._due_s, self._begun_s = time.monotonic(), 0.0
        self._thread = threading.Thread(target=self._run, args=(work,), name=name, daemon=True)
        self._thread.start()

    def _run(self, work: Callable[[Pause], _T]) -> None:
        # NB: nothing but this call may hold on to the work: a transaction lives as long as there is a reference to it.
        self._begun_s = self._pace.clock()
        try:
            self._result = work(self._pause)
        except BaseException as error:
            self._error = error  # raised to whoever asks whether the work is done

    def _pause(self, size: int) -> None:
        now_s = time.monotonic()
        self._due_s = max(self._due_s, now_s - 1.0) + size / self._pace.bytes_per_s
        rest_s = (self._pace.clock() - self._begun_s) * (1 / self._pace.share - 1)
        if self._stopping.wait(max(PAUSE_S, rest_s, self._due_s - now_s)):
            raise StoppedError
        self._begun_s = self._pace.clock()

    @property
    def is_running(self) -> bool:
        """Whether the thread still runs, and may use what the work was given."""
        return self._thread.is_alive()

    @property
    def ready(self) -> bool:
        """Whether the work is done. Raises what it has raised."""
        if self._thread.is_alive():
            return False
        if self._error is not None:
            raise self._error
        return True

    @property
    def result(self) -> _T:
        """Result of the work; only when it is `ready`."""
        assert not self._thread.is_alive(), "asked before it was ready"
        return cast("_T", self._result)

    def close(self) -> None:
        """Tell the work to stop. It ends at its next pause."""
        self._stopping.set()

    def join(self) -> None:
        """Wait until the thread has ended."""
        self._thread.join()
