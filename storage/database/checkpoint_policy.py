"""Decides when to checkpoint: often enough to keep replay after a crash short, and rarely enough to be cheap.

A checkpoint's duration depends on where the changed records are, not only on their number. The number of changes that
triggers a checkpoint therefore adapts to the duration of recent ones. The duration of the fastest one does not count:
it is that of the syncs, which a smaller checkpoint would only make more frequent.

A checkpoint blocks the replica for two syncs, however little has changed. Under light, steady traffic, a checkpoint
every half second would delay more than one request in a hundred. Small checkpoints are therefore postponed, as long as
the log that would have to be replayed after a crash stays short.
"""

from __future__ import annotations

from math import inf

INTERVAL_S = 0.5
"""The time from the first change of the state to the next checkpoint. Each postponement adds the same time again."""

POSTPONED_S_MAX = 5.0
"""A checkpoint is no longer postponed once the oldest change that it would save is this many seconds old."""
POSTPONED_CHANGES_MAX = 4096
POSTPONED_LOG_BYTES_MAX = 1024 * 1024
"""A checkpoint is no longer postponed once this many records have changed, or this many bytes were appended to the log,
since the last one. These limits keep the replay after a crash short.
"""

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
        self._first_change_s = -inf
        self.free_pages = CHANGES[1]
        """Pages by which the state can grow. Each changed record may need a new page before its old one is freed."""

    def record_changes(self, changes: int, now_s: float) -> None:
        """Record the number of records that have changed since the last checkpoint."""
        if changes >= self._threshold:
            self.due_s = now_s
        elif changes and self.due_s == inf:
            self.due_s = now_s + INTERVAL_S
            self._first_change_s = now_s

    @property
    def _threshold(self) -> int:
        """The number of changes that triggers an immediate checkpoint."""
        return min(self._changes_max, self.free_pages // 2)

    def may_postpone(self, changes: int, log_bytes: int, now_s: float) -> bool:
        """Whether the checkpoint that is due may be postponed. A requested checkpoint (`due_s` is 0) never may."""
        is_small = changes < min(self._threshold, POSTPONED_CHANGES_MAX) and log_bytes < POSTPONED_LOG_BYTES_MAX
        return self.due_s > 0 and is_small and now_s < self._first_change_s + POSTPONED_S_MAX

    def postpone(self, now_s: float) -> None:
        """Postpone the checkpoint that is due by `INTERVAL_S`."""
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
