"""Requests a second, as far as quotas allow them.

Each gateway counts by itself, and lets as many come as its node's share is, spread as they like over a second. So
nothing is asked of the cluster, and clients that keep to one node of three get a third.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from math import ceil, inf
from typing import NamedTuple

from trimaran.storage.records import Quota
from trimaran.storage.roles import matches
from trimaran.storage.work.usage import is_for_key

COUNT_NODES_S = 10.0
"""How often it is looked how many nodes there are."""
BURST_S = 1.0
"""A quota's requests of so long may come at once."""


class Excess(NamedTuple):
    """A request comes too soon: whose quota that is, and when to try again."""

    quota: Quota
    retry_after_s: int

    @property
    def detail(self) -> str:
        """The reason, for the client."""
        return f"The quota of {self.quota.pattern} is {self.quota.requests_per_s} requests a second in all nodes."


class Throttle:
    """Counts the requests of those quotas that limit them."""

    def __init__(
        self, quotas: Sequence[Quota], nodes: Callable[[], int], monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._quotas, self._nodes, self._monotonic = quotas, nodes, monotonic
        self._used_until_s: dict[str, float] = {}
        """Up to when each quota is used up."""
        self._node_count, self._counted_s = 1, -inf

    def excess(self, owner: str, names: frozenset[str]) -> Excess | None:
        """Count a request of an access key that has to do with what has these names; or say why it may not be."""
        now_s, used_s = self._monotonic(), dict[str, float]()
        if now_s >= self._counted_s + COUNT_NODES_S:
            self._node_count, self._counted_s = self._nodes(), now_s
        for quota in self._quotas:
            pattern = quota.pattern
            if not (pattern == owner if is_for_key(pattern) else any(matches(pattern, name) for name in names)):
                continue
            each_s = self._node_count / quota.requests_per_s
            until_s = max(now_s, self._used_until_s.get(pattern, 0.0)) + each_s
            ahead_s = until_s - now_s - max(BURST_S, each_s)
            if ahead_s > 1e-9:
                return Excess(quota, max(1, ceil(ahead_s)))
            used_s[pattern] = until_s
        self._used_until_s.update(used_s)
        return None
