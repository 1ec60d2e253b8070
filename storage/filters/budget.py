"""Budget for strangers' filters in one tick.

Whoever puts messages to filters `spend`s what that took, looks after each message and filter whether it `is_spent`, and
goes on in another tick then. Steps are counted, so that the same is looked at whenever the same is asked; the clock is
looked at besides, since machines differ and disks are slow.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TypeVar

from trimaran.storage.limits import MATCHING_STEPS_MAX

T = TypeVar("T")
Resumable = Generator[None, None, T]
"""Work that is done in pieces: it yields whenever its budget is spent, and goes on with another."""

READ_BYTES = 32
"""Bytes of a message that are read and parsed in a step."""


class Budget:
    """Steps that are left in this tick."""

    __slots__ = ("_is_over", "left")

    def __init__(self, steps: int = MATCHING_STEPS_MAX, is_over: Callable[[], bool] = lambda: False) -> None:
        self.left, self._is_over = steps, is_over

    def spend(self, steps: int) -> None:
        """Take off steps that were done."""
        self.left -= steps

    @property
    def is_spent(self) -> bool:
        """Whether it is somebody else's turn."""
        return self.left <= 0 or self._is_over()


def run_to_completion(pieces: Resumable[T]) -> T:
    """Do all pieces at once, for who has the time."""
    while True:
        try:
            next(pieces)
        except StopIteration as done:
            result: T = done.value
            return result
