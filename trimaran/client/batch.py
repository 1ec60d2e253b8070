"""The list that the blocking `receive_batch` returns."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Protocol, TypeVar

from trimaran.client.background import LOOP


class _Message(Protocol):
    _pending_acks: list[Future[bool]] | None


M = TypeVar("M", bound=_Message)


class Batch(list[M]):
    """A list of messages. In a loop over it, the next message starts while the ack of a `with` block is in flight.

    The acks then share requests and log entries. However the loop ends, it waits for all of them.
    """

    def __iter__(self) -> Iterator[M]:
        acks: list[Future[bool]] = []
        process = os.getpid()
        try:
            for position, message in enumerate(super().__iter__(), 1):
                # Without a background thread, nothing would send the ack while the next message is processed.
                message._pending_acks = acks if position < len(self) and LOOP.has_thread else None
                try:
                    yield message
                finally:
                    message._pending_acks = None
        finally:
            # A forked process has no thread that would complete the acks of its parent.
            if acks and LOOP.can_block and process == os.getpid():
                for ack in acks:
                    ack.result()
