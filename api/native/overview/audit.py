"""`GET /v1/audit`: the changes and refused attempts in the audit logs of all reachable nodes."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.audit import AUDIT, TIMEOUT_MS
from trimaran.api.access.key_cache import KEYS
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.fields import Count, Time, describe
from trimaran.api.http.request import integer, respond
from trimaran.api.http.times import timestamp
from trimaran.api.openapi.route import Route, in_query
from trimaran.cluster.audit import KEPT, ChangeRecord
from trimaran.storage.rights import Right


class DetailOut(msgspec.Struct):
    """A value that a request has set, changed or removed. Long values are shortened."""

    name: str
    old: Annotated[str | None, describe("Null if the value is new, or if the previous one is unknown.")]
    new: Annotated[str | None, describe("Null if the value was removed.")]


class AuditedChangeOut(msgspec.Struct):
    """A requested change and its result."""

    timestamp: Time
    key: Annotated[str, describe("The access key of the request; empty if the cluster had no keys.")]
    address: Annotated[str, describe("The client's address.")]
    what: str
    on: Annotated[str, describe("The names of the affected resources.")]
    status: Annotated[Count, describe("The HTTP status of the response; 499 if the client disconnected first.")]
    refusal: Annotated[str, describe("The last part of the error type; empty if the change succeeded.")]
    times: Annotated[Count, describe("The number of identical requests within a second.")]
    node: str
    key_note: Annotated[str, describe("The note of the access key.")]
    details: Annotated[list[DetailOut], describe("What changed. It never includes secrets or message bodies.")]
    holder: Annotated[str, describe("The person or workload, as ISSUER:NAME, if the key was temporary; else empty.")]


class AuditOut(msgspec.Struct):
    """The latest changes, newest first."""

    changes: list[AuditedChangeOut]
    silent: Annotated[list[str], describe("Nodes that did not respond. Their entries are missing.")]


def _change(record: ChangeRecord, current_note: str) -> AuditedChangeOut:
    fields = (record.key, record.address, record.what, record.on, record.status, record.refusal, record.times)
    details = [DetailOut(each.name, each.old, each.new) for each in record.details]
    note = record.key_note or current_note
    return AuditedChangeOut(timestamp(record.at_ms), *fields, record.node, note, details, record.holder)


async def list_changes(request: web.Request) -> web.Response:
    """List the latest requested changes from all nodes."""
    limit = integer(request, "limit", 100, 1, KEPT)
    await request.app[AUDIT].flush()
    records, silent = await request.app[CLIENT].shard_0.audit_records(limit, timeout_ms=TIMEOUT_MS)
    changes = [_change(record, request.app[KEYS].note_of(record.key)) for record in records]
    return respond(request, AuditOut(changes, silent))


_LIMIT = in_query("limit", {"type": "integer", "minimum": 1, "maximum": KEPT, "default": 100})
ROUTES = (Route("GET", "/v1/audit", list_changes, Right.INSPECT, None, {200: AuditOut}, [_LIMIT]),)
