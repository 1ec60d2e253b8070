"""`GET /v1/audit`: who changed what, when, from where, and what was refused, on all nodes that answer."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.audit import AUDIT, TIMEOUT_MS
from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, Time, describe
from trimaran.api.http.request import integer, respond
from trimaran.api.http.times import timestamp
from trimaran.api.native.submit import CLIENT
from trimaran.api.openapi.route import Route, in_query
from trimaran.cluster.audit import KEPT, ChangeRecord


class AuditedChangeOut(msgspec.Struct):
    """Something that was asked to be changed."""

    timestamp: Time
    key: Annotated[str, describe("The access key that asked; empty if there were none.")]
    address: Annotated[str, describe("Where it asked from.")]
    what: str
    on: Annotated[str, describe("The names of what was to be changed.")]
    status: Annotated[Count, describe("As it was answered by HTTP; 499: nobody waited for the answer.")]
    refusal: Annotated[str, describe("The last word of the problem's type; empty: it was done.")]
    times: Annotated[Count, describe("How often, within a second.")]
    node: str


class AuditOut(msgspec.Struct):
    """The latest changes, the newest first."""

    changes: list[AuditedChangeOut]
    silent: Annotated[list[str], describe("Nodes that did not answer: what they were asked is missing.")]


def _change(record: ChangeRecord) -> AuditedChangeOut:
    told = (record.key, record.address, record.what, record.on, record.status, record.refusal, record.times)
    return AuditedChangeOut(timestamp(record.at_ms), *told, record.node)


async def list_changes(request: web.Request) -> web.Response:
    """List what was asked to be changed, on all nodes."""
    limit = integer(request, "limit", 100, 1, KEPT)
    await request.app[AUDIT].flush()
    records, silent = await request.app[CLIENT].audit_records(limit, timeout_ms=TIMEOUT_MS)
    return respond(request, AuditOut([_change(record) for record in records], silent))


_LIMIT = in_query("limit", {"type": "integer", "minimum": 1, "maximum": KEPT, "default": 100})
ROUTES = (Route("GET", "/v1/audit", list_changes, Right.INSPECT, None, {200: AuditOut}, [_LIMIT]),)
