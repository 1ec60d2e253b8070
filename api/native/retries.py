"""The route that retries all waiting messages of a queue now."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.audit import add_details
from trimaran.api.gateway.submit import submit
from trimaran.api.http.fields import Count, describe
from trimaran.api.http.request import queue_name, respond
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import KEY, Route, Section
from trimaran.cluster.audit import Detail
from trimaran.storage.operations.retries import FindRetries, RetryNow
from trimaran.storage.rights import Right


class RetriedNowOut(msgspec.Struct):
    """The result of retrying a queue's waiting messages."""

    retried: Annotated[Count, describe("The number of messages whose delay has ended.")]


async def retry_now(request: web.Request) -> web.Response:
    """End the delay of every message that waits for a retry. Attempts, dead letters and delayed sends are unchanged."""
    name = queue_name(request)
    # Only this first operation has the idempotency key. A repeated request gets the same time, and continues the work.
    began_ms = (await submit(request, RetryNow(name, []))).outcome.now_ms
    retried = 0
    start: bytes | None = b""
    while start is not None:
        found = (await submit(request, FindRetries(name, began_ms, start), is_counted=True)).outcome
        if found.runs:
            retried += (await submit(request, RetryNow(name, found.runs), keyed=False, is_counted=True)).outcome.count
        start = found.resume
    add_details(request, Detail("retried", new=str(retried)))
    return respond(request, RetriedNowOut(retried))


ROUTES = Section.MESSAGES.routes(
    Route("POST", "/v1/queues/{queue}/retry-now", retry_now, Right.MANAGE, None, {200: RetriedNowOut}, [KEY]),
    Example("/v1/queues/orders/retry-now", response={"retried": 1}),
)
