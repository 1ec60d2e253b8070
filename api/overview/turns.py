"""Long work in short turns, between which the gateway serves others: 10,000 queues at once would hold it for 30 ms."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import TypeVar

from trimaran.cluster.runtime.time_slices import time_slice

TURN_ITEMS = 200
"""Queues, or pieces of a page, in one turn: about half a millisecond."""
_T = TypeVar("_T")


async def in_turns(items: Iterable[_T]) -> AsyncIterator[list[_T]]:
    """Yield the items some at a time, and let the loop run in between."""
    rest = iter(items)
    while some := list(islice(rest, TURN_ITEMS)):
        yield some
        await time_slice.wait_for_next()
