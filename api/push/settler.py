"""Acks and nacks the messages of one target in the background, so that the next request need not wait for that."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from trimaran.api.gateway.context import GatewayContext
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.settle import SPANS_MAX, Ack, Claim, Nack

RETRY_S = 0.25
"""Pause between the attempts of a settlement while the cluster is unavailable."""
RETRY_FOR_S = 60.0
"""How long a settlement is retried. If it fails for good, the message is delivered again."""


class Settler:
    """Submits each nack alone, and the acks in batches."""

    def __init__(self, context: GatewayContext, queue: str, tasks: asyncio.TaskGroup) -> None:
        self._context = context
        self._queue = queue
        self._tasks = tasks
        self._acks: list[tuple[int, int, str]] = []
        self._is_acking = False

    def ack(self, token: int, message_id: int, note: str = "") -> None:
        """Ack a message, with a note for its history."""
        self._acks.append((message_id, token, note))
        if not self._is_acking:
            self._is_acking = True
            self._tasks.create_task(self._submit_acks())

    def nack(self, token: int, message_id: int, delay_ms: int, reason: str, *, is_attempt: bool) -> None:
        """Return a message to its queue."""
        nack = Nack(self._queue, [Claim(token, message_id, 1)], delay_ms, reason, unseen=not is_attempt)
        self._tasks.create_task(self._submit(nack))

    async def _submit_acks(self) -> None:
        while self._acks:
            acks = sorted(self._acks)
            self._acks = []
            batches = (acks[start : start + SPANS_MAX] for start in range(0, len(acks), SPANS_MAX))
            await asyncio.gather(*(self._submit(self._as_operation(batch)) for batch in batches))
        self._is_acking = False

    def _as_operation(self, acks: list[tuple[int, int, str]]) -> Ack:
        claims: list[Claim] = []
        for message_id, token, _ in acks:
            if claims and (last := claims[-1]).token == token and last.message_id + last.count == message_id:
                claims[-1] = Claim(token, last.message_id, last.count + 1)
            else:
                claims.append(Claim(token, message_id, 1))
        return Ack(self._queue, claims, notes={message_id: note for message_id, _, note in acks if note})

    async def _submit(self, operation: Ack | Nack) -> None:
        deadline_s = time.monotonic() + RETRY_FOR_S
        while time.monotonic() < deadline_s:
            with suppress(ClusterError):
                await self._context.router.submit(operation, timeout_ms=self._context.timeout_ms)
                return
            await asyncio.sleep(RETRY_S)
