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
    """A consumer, and what it holds."""

    consumer: Annotated[str, describe("Empty: all that do not say who they are.")]
    leased: Count
    message_id: Annotated[Id, describe("The message that it has held longest.")]
    since: Annotated[Time, describe("When it received that one.")]
    until: Annotated[Time, describe("When the first of its leases ends.")]


class HoldersOut(msgspec.Struct):
    """Consumers, first the one that has held a message longest."""

    holders: list[HolderOut]
    more: Annotated[Count, describe("Leased messages that are not counted here: there are too many to look through.")]


async def list_holders(request: web.Request) -> web.Response:
    """List the consumers that hold leases on messages of a queue."""
    (found, _), headers = await query(request, ListHolders(queue_name(request)))
    holders = [
        HolderOut(each.consumer, each.leased, each.message_id, timestamp(each.since_ms), timestamp(each.until_ms))
        for each in found.holders
    ]
    return respond(request, HoldersOut(holders, found.more), headers=headers)


ROUTES = (Route("GET", "/v1/queues/{queue}/holders", list_holders, Right.READ, None, {200: HoldersOut}, [CONSISTENCY]),)
