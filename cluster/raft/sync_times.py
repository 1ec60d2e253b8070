"""How long commits take: timeouts make allowance for slow syncs, and a leader with a slow disk hands over.

A replica does nothing else while it syncs. With fixed timeouts, a slow disk therefore looks like a failed node, and if
all disks are slow, every leader is deposed at once.
"""

from __future__ import annotations

from math import inf

SLOW_S = 0.05
"""A commit that takes this long is slow. Even network volumes need only a few milliseconds."""
SLOW_COMMITS = 8
"""A disk is slow once this many consecutive commits of entries were all slow."""
SLOW_FOR_S = 3.0
"""The shortest time that `SLOW_COMMITS` commits must span, so that one brief stall does not count as a slow disk."""
SLOW_MEMORY_S = 60.0
"""How long an idle disk still counts as slow after its last commit."""
SLOWER_FACTOR = 4
"""A leader with a slow disk hands over only to a follower whose commits are this many times faster."""
HANDOVER_BACKOFF_S = 30.0
"""Least time between two handovers of a replica because of its disk, in case the disks take turns at being slow."""

SYNCS_PER_COMMIT = 3
"""A commit with a checkpoint makes this many syncs, and one with only entries makes one."""
MEMORY_S = 10.0
"""For how long a slow commit lengthens the timeouts."""
ALLOWANCE_S_MAX = 6.0
"""The most that slow commits can add to a timeout, so that a failed node is still noticed."""


class Allowance:
    """Extra time for a timeout, so that it outlasts the slowest of the recent commits. It is 0 on a normal disk."""

    def __init__(self, included_s: float) -> None:
        """`included_s` is the length of a stall that the timeout already tolerates without any extra time."""
        self._included_s = included_s
        self._until_s = -inf
        self.seconds = 0.0

    def observe(self, commit_s: float, now_s: float) -> None:
        """Record a slow commit."""
        self.expire(now_s)
        needed_s = min(SYNCS_PER_COMMIT * commit_s - self._included_s, ALLOWANCE_S_MAX)
        # A commit that is much faster than the one which set the allowance does not prolong it.
        if needed_s > self.seconds / (2 * SYNCS_PER_COMMIT):
            self.seconds = max(self.seconds, needed_s)
            self._until_s = now_s + MEMORY_S

    def expire(self, now_s: float) -> None:
        """Return to 0 if no commit has been very slow for `MEMORY_S`."""
        if now_s > self._until_s:
            self.seconds = 0.0


class SyncTimes:
    """Tracks how long the commits of this replica's own store take, and decides whether its disk is slow."""

    def __init__(self) -> None:
        self.last_us = 0
        """The duration of the last commit that had entries or was slow; 0 before the first."""
        self.slow_s = 0.0
        """While the disk is slow: the duration of the fastest of its slow commits. Otherwise 0."""
        self._slow_commits = 0
        self._slow_since_s = inf
        self._fastest_s = inf
        self._last_s = -inf

    def observe(self, commit_s: float, now_s: float, *, has_entries: bool) -> None:
        """Record a commit that had entries, or was slow."""
        self.last_us = int(commit_s * 1e6) + 1
        self._last_s = now_s
        if commit_s < SLOW_S:
            self.slow_s = 0.0
            self._slow_commits = 0
        elif has_entries:
            if not self._slow_commits:
                self._slow_since_s = now_s - commit_s
                self._fastest_s = inf
            self._slow_commits += 1
            self._fastest_s = min(self._fastest_s, commit_s)
            if self._slow_commits >= SLOW_COMMITS and now_s - self._slow_since_s >= SLOW_FOR_S:
                self.slow_s = self._fastest_s

    def expire(self, now_s: float) -> None:
        """Forget slow commits that are too old to say anything about the disk."""
        if now_s - self._last_s > SLOW_MEMORY_S:
            self.slow_s = 0.0
            self._slow_commits = 0
