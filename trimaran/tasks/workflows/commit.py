"""Makes the request that acks a workflow's message and thereby continues the workflow."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from uuid import uuid4

from trimaran.client.errors import APIError, DeadLetter, Full, LeaseLost, TooLarge, TooManyRequests, Unavailable
from trimaran.client.messages import AsyncMessage

TEMPORARY = (Full, TooManyRequests, Unavailable)
PAUSE_MIN_S = 0.05
PAUSE_MAX_S = 2.0
log = logging.getLogger("trimaran")

Completion = Callable[[str], Awaitable[object]]
"""Makes that request with an idempotency key."""


async def commit(message: AsyncMessage[str], completion: Completion, idempotency_key: str) -> None:
    """Make the request. Raises `LeaseLost` if the message now belongs to another worker, or to none."""
    client = message.queue.client
    # The lease is still extended during the request, because a rate limit can delay the request beyond the lease's end.
    message._may_be_acked = True
    try:
        await completion(idempotency_key)
    except APIError as rejection:
        if rejection.error_type in ("stale-receipt", "workflow-cancelled"):
            client.leases.untrack(message)
            raise LeaseLost(f"cannot ack {message!r}: its lease was lost, so the next step was not sent") from rejection
        message._may_be_acked = False
        client.leases.recheck(message)
        if isinstance(rejection, TooLarge) or rejection.status == 400 or rejection.error_type == "different-shards":
            raise DeadLetter(
                f"the workflow cannot continue, because its next message was rejected: {rejection}"
            ) from rejection
        raise
    except Exception:
        client.leases.untrack(message)
        raise
    client.leases.untrack(message)


async def commit_when_possible(message: AsyncMessage[str], completion: Completion, on_wait: Callable[[], None]) -> None:
    """Like `commit`, but keep the lease and retry after temporary errors. Calls `on_wait` at the first of them."""
    idempotency_key = uuid4().hex
    pause_s = PAUSE_MIN_S
    while True:
        try:
            return await commit(message, completion, idempotency_key)
        except TEMPORARY as error:
            if pause_s == PAUSE_MIN_S:
                log.warning(
                    "job %d of %s has run, and waits to continue its workflow: %s",
                    *(message.id, message.queue.name, str(error)),
                )
                on_wait()
        message.queue.client.leases.recheck(message)
        await asyncio.sleep(pause_s * random.uniform(0.5, 1))
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
