"""Staleness: the age of a replica's state, as far as the replica can know it.

A replica hears now and then what is committed: a follower from its leader, a leader from its majority, which confirms
that nobody else commits anything. When it has applied that much, its state was complete at the moment at which it heard
it. What was committed since is unknown, so the state is as stale as that moment is long ago. The time that the leader's
message was on its way cannot be known and is not counted.

A new leader has all that those before it committed, but does not know that this is committed before an entry of its own
term is. So what it says counts for nothing until such an entry is applied: `applied` is not called before.
"""

from __future__ import annotations

from math import inf

import msgspec

CAUGHT_UP_S = 2.0
"""A replica has caught up when its state is at most this stale."""


class _CommitReport(msgspec.Struct, frozen=True):
    commit_index: int
    at_s: float


class Staleness:
    """Keeps the latest moment at which this replica's state was complete."""

    def __init__(self) -> None:
        self.since_s = -inf
        """Monotonic time of that moment; -inf: none since the start."""
        self.has_caught_up = False
        """Whether the state has been recent at some moment since the start."""
        self.commit_index = 0
        """The last commit index that was heard. A follower's own ends with its log."""
        # The first goal not reached yet is kept while newer ones arrive: under load the newest is never reached.
        self._goal: _CommitReport | None = None
        self._newest: _CommitReport | None = None

    def committed(self, commit_index: int, at_s: float) -> None:
        """Note that at `at_s` everything up to `commit_index` was committed, and nothing else."""
        self._newest = _CommitReport(commit_index, at_s)
        self.commit_index = commit_index
        self._goal = self._goal or self._newest

    def applied(self, index: int, now_s: float) -> None:
        """Note that everything up to `index` is applied here."""
        for _ in range(2):
            if self._goal is None or index < self._goal.commit_index:
                return
            self.since_s = max(self.since_s, self._goal.at_s)
            self.has_caught_up |= now_s - self.since_s <= CAUGHT_UP_S
            self._goal, self._newest = self._newest, None
