"""When the state is saved: so often that little is made again after a crash, and so seldom that it costs little.

How long a save takes depends on where the changed records lie, not only on how many there are. So the number of changes
after which one is due follows how long the last ones took.
"""

from __future__ import annotations

from math import inf

INTERVAL_S = 0.5
"""Time after which changes are saved, however few."""

CHANGES = (256, 16_384)
"""Least and most changed records after which a save is due at once."""

SLOW_S, FAST_S = 0.010, 0.005
"""A save that takes longer halves the number of changes for the next; a quicker one adds an eighth."""


class CheckpointPolicy:
    """Knows when the next save is due: first of all, in the very first commit."""

    def __init__(self) -> None:
        self.due_s = 0.0
        """Monotonic time of the next save; inf while there is nothing to save."""
        self._changes_max = CHANGES[1] // 4
        self.room_pages = CHANGES[1]
        """Pages by which the state may grow: each changed record may take one, and gives back another only later."""

    def changed(self, changes: int, now_s: float) -> None:
        """Take note of how many records have changed since the last save."""
        if changes >= min(self._changes_max, self.room_pages // 2):
            self.due_s = now_s
        elif changes and self.due_s == inf:
            self.due_s = now_s + INTERVAL_S

    def saved(self, took_s: float) -> None:
        """Take note of a save."""
        self.due_s = inf
        least, most = CHANGES
        if took_s > SLOW_S:
            self._changes_max = max(least, self._changes_max // 2)
        elif took_s < FAST_S:
            self._changes_max = min(most, self._changes_max + self._changes_max // 8)
