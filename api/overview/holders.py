"""`GET /v1/queues/{queue}/holders`: the consumers that hold leases on messages of a queue."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.request import queue_name, respond
from trimaran.api.http.times import timestamp
from trimaran.api.native.submit import query
from trimaran.api.openapi.route import CONSISTENCY, Route
from trimaran.storage.operations.search import ListHolders


class HolderOut(msgspec.Struct):
    """A consumer and a summary of its leases."""

    consumer: Annotated[str, describe("Empty for all unnamed consumers together.")]
    leased: Count
    message_id: Annotated[Id, describe("The message with its oldest lease.")]
    since: Annotated[Time, describe("When that message was received.")]
    until: Annotated[Time, describe("When its next lease expires.")]


class HoldersOut(msgspec.Struct):
    """The consumers with leases, oldest lease first."""

    holders: list[HolderOut]
    more: Annotated[Count, describe("The number of leased messages beyond the inspection limit.")]


async def list_holders(request: web.Request) -> web.Response:
    """List the consumers that hold leases on messages of a queue."""
    (found, _), headers = await query(request, ListHolders(queue_name(request)))
    holders = [
        HolderOut(each.consumer, each.leased, each.message_id, timestamp(each.since_ms), timestamp(each.until_ms))
        for each in found.holders
    ]
    return respond(request, HoldersOut(holders, found.more), headers=headers)


ROUTES = (Route("GET", "/v1/queues/{queue}/holders", list_holders, Right.READ, None, {200: HoldersOut}, [CONSISTENCY]),)
