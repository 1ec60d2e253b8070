"""Shares a pusher's requests and memory between its targets.

Half of each limit is reserved for targets that have nothing in flight. Slow endpoints can therefore take at most the
other half, plus one request each. Targets that must wait are served in turn.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from trimaran.storage.limits import PROPERTIES_BYTES_MAX
from trimaran.storage.settings import LIMITS

REQUESTS_MAX = 2000
BYTES_MAX = 64 * 1024 * 1024
RECEIVE_BYTES = LIMITS["body_bytes_max"][1] + PROPERTIES_BYTES_MAX
"""The size limit of a receive, which is the size of the largest message."""
COPIES = 2
"""A message in flight is in memory as it is stored, and as the body of its request."""
RESERVED_BYTES = COPIES * RECEIVE_BYTES
"""Reserved for each receive until its size is known."""


class Share:
    """The capacity that one target holds."""

    def __init__(self) -> None:
        self.requests = 0


class Capacity:
    """Counts the requests and bytes in flight."""

    def __init__(self, requests_max: int = REQUESTS_MAX, bytes_max: int = BYTES_MAX) -> None:
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self.requests = self.bytes = 0
        self._idle: OrderedDict[Share, tuple[int, asyncio.Future[int]]] = OrderedDict()
        self._busy: OrderedDict[Share, tuple[int, asyncio.Future[int]]] = OrderedDict()
        """The waiting targets without and with requests in flight, and the number that each wants."""

    async def reserve(self, share: Share, wanted: int) -> int:
        """Reserve `RESERVED_BYTES` and from 1 to `wanted` requests, and return their number."""
        granted: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        (self._busy if share.requests else self._idle)[share] = (wanted, granted)
        self._grant()
        try:
            return await granted
        except asyncio.CancelledError:
            self._idle.pop(share, None)
            self._busy.pop(share, None)
            if not granted.cancelled():
                self.release(share, granted.result(), RESERVED_BYTES)
            raise

    def add(self, share: Share, requests: int, size: int) -> None:
        """Count requests and bytes without waiting, in place of a reservation that is about to be released."""
        share.requests += requests
        self.requests += requests
        self.bytes += size

    def release(self, share: Share, requests: int, size: int) -> None:
        """Free requests and bytes."""
        self.add(share, -requests, -size)
        if not share.requests and share in self._busy:
            self._idle[share] = self._busy.pop(share)
        if self._idle or self._busy:
            self._grant()

    def _grant(self) -> None:
        for line, divisor in ((self._idle, 1), (self._busy, 2)):
            while line and self._free_requests(divisor):
                share, (wanted, granted) = line.popitem(last=False)
                if not granted.cancelled():
                    count = max(1, min(wanted, self._free_requests(2)))
                    self.add(share, count, RESERVED_BYTES)
                    granted.set_result(count)

    def _free_requests(self, divisor: int) -> int:
        """Return the requests that are left of that fraction of the limits."""
        has_memory = self.bytes + RESERVED_BYTES <= self._bytes_max // divisor
        return max(0, self._requests_max // divisor - self.requests) if has_memory else 0
