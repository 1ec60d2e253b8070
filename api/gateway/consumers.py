"""The processes that consume through this gateway, and their latest leases.

A stored lease has at most a consumer's name, because only unnamed receives can be pooled and merged. The gateway
therefore remembers each consumer's latest deliveries. An older lease is identified again when its holder extends it.
"""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Sequence

from aiohttp import web

from trimaran.api.access.rights import Grant
from trimaran.cluster.network.wire import ClientProcess, ConsumersReport, ConsumersRequest, LiveConsumer
from trimaran.storage.operations.settle import Extend

PRESENT_S = 30
"""A consumer counts as present for this long after the start of a poll, which lasts at most 20 s."""
CONSUMERS_MAX = 10_000
"""The most consumers in a report, and the most without a subscription that are remembered."""
DELIVERIES_MAX = 64
EXTENSIONS_MAX = 20_000
_PROCESS = re.compile(r"([0-9]{1,10})@([ -~]{1,64})")


def process_of(request: web.Request, grant: Grant) -> ClientProcess:
    """Return the sender of a request. A malformed `Trimaran-Process` is ignored, as by nodes of earlier releases."""
    found = _PROCESS.fullmatch(request.headers.get("Trimaran-Process", ""))
    host, pid = (found[2], int(found[1])) if found else ("", 0)
    return ClientProcess(host, pid, request.remote or "", grant.owner)


class Activity:
    """A consumer's polls, subscriptions and deliveries."""

    __slots__ = ("deliveries", "polled_s", "subscriptions")

    def __init__(self) -> None:
        self.polled_s = 0.0
        self.subscriptions = 0
        self.deliveries = deque[tuple[int, Sequence[int], int, int]](maxlen=DELIVERIES_MAX)
        """Lease tokens. If a pool has divided a lease: also its ids, and the start and size of this consumer's part."""


class Consumers(dict[LiveConsumer, Activity]):
    """The consumers of one gateway. A lookup adds a missing one."""

    def __init__(self) -> None:
        self._prune_at = CONSUMERS_MAX
        self._extended = deque[tuple[tuple[int, int], ClientProcess]](maxlen=EXTENSIONS_MAX)

    def __missing__(self, consumer: LiveConsumer) -> Activity:
        if len(self) >= self._prune_at:
            polled_s = {each: activity.polled_s for each, activity in self.items() if not activity.subscriptions}
            for each in sorted(polled_s, key=polled_s.__getitem__)[: -CONSUMERS_MAX // 2]:
                del self[each]
            self._prune_at = len(self) + CONSUMERS_MAX // 2
        return self.setdefault(consumer, Activity())

    def note_extension(self, extend: Extend, process: ClientProcess) -> None:
        """Record the process that extends leases."""
        for claim in extend.claims:
            self._extended.extend(((claim.token, claim.message_id + at), process) for at in range(claim.count))

    def report(self, request: ConsumersRequest) -> ConsumersReport:
        """Return the present consumers of the requested queues, and the known holders of the requested leases."""
        leases = request.leases
        holders = {lease: process for lease, process in self._extended if lease[1] in leases.get(lease[0], ())}
        present = []
        now_s = time.time()
        for consumer, activity in self.items():
            queue, _, process = consumer
            if queue in request.queues:
                if activity.subscriptions or now_s - activity.polled_s < PRESENT_S:
                    present.append(consumer)
                for token, ids, start, size in activity.deliveries if leases else ():
                    if token in leases:
                        own = leases[token].intersection(ids[start : start + size]) if ids else leases[token]
                        holders |= {(token, each): process for each in own}
        return ConsumersReport(request.number, present[:CONSUMERS_MAX], holders, len(present) <= CONSUMERS_MAX)


CONSUMERS = web.AppKey("consumers", Consumers)
