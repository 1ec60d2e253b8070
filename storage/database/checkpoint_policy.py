"""Decides when to checkpoint: often enough to keep replay after a crash short, and rarely enough to be cheap.

A checkpoint's duration depends on where the changed records are, not only on their number. The number of changes that
triggers a checkpoint therefore adapts to the duration of recent ones. The duration of the fastest one does not count:
it is that of the syncs, which a smaller checkpoint would only make more frequent.
"""

from __future__ import annotations

from math import inf

INTERVAL_S = 0.5
"""Longest time that a change waits for a checkpoint."""

CHANGES = (256, 16_384)
"""Lower and upper bound of the number of changed records that triggers an immediate checkpoint."""

SLOW_S = 0.010
"""A checkpoint that takes this much longer than the fastest one halves the threshold of changed records."""
FAST_S = 0.005
"""A checkpoint that takes at most this much longer raises that threshold by an eighth."""


class CheckpointPolicy:
    """Tracks when the next checkpoint is due. The first is due at the first commit."""

    def __init__(self) -> None:
        self.due_s = 0.0
        """Monotonic time of the next checkpoint; infinity while nothing has changed."""
        self._changes_max = CHANGES[1] // 4
        self._fastest_s = inf
        self.free_pages = CHANGES[1]
        """Pages by which the state can grow. Each changed record may need a new page before its old one is freed."""

    def record_changes(self, changes: int, now_s: float) -> None:
        """Record the number of records that have changed since the last checkpoint."""
        if changes >= min(self._changes_max, self.free_pages // 2):
            self.due_s = now_s
        elif changes and self.due_s == inf:
            self.due_s = now_s + INTERVAL_S

    def record_checkpoint(self, duration_s: float) -> None:
        """Record that a checkpoint was written, and adapt the threshold to its duration."""
        self.due_s = inf
        minimum, maximum = CHANGES
        self._fastest_s = min(self._fastest_s, duration_s)
        if duration_s > self._fastest_s + SLOW_S:
            self._changes_max = max(minimum, self._changes_max // 2)
        elif duration_s < self._fastest_s + FAST_S:
            self._changes_max = min(maximum, self._changes_max + self._changes_max // 8)
