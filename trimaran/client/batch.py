"""The list that the blocking `receive_batch` returns."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Protocol, TypeVar

from trimaran.client.background import LOOP

PendingAcks = set[asyncio.Future[bool | None]]


class _Message(Protocol):
    _pending_acks: PendingAcks | None


M = TypeVar("M", bound=_Message)


class Batch(list[M]):
    """A list of messages. In a loop over it, the next message starts while the ack of a `with` block is in flight.

    The acks then share requests and log entries. However the loop ends, it waits for all of them.
    """

    def __iter__(self) -> Iterator[M]:
        acks = PendingAcks()
        try:
            for position, message in enumerate(super().__iter__(), 1):
                # Without a background thread, nothing would send the ack while the next message is processed.
                message._pending_acks = acks if position < len(self) and LOOP.has_thread else None
                try:
                    yield message
                finally:
                    message._pending_acks = None
        finally:
            if acks and LOOP.can_block and not LOOP.is_shut_down:
                LOOP.run(_wait(acks))


async def _wait(acks: PendingAcks) -> None:
    if acks:
        await asyncio.wait(acks)
