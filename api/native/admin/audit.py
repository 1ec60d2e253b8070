"""`GET /v1/audit`: the changes and refused attempts in the audit logs of all reachable nodes."""

from __future__ import annotations

from typing import Annotated, get_args

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.audit import AUDIT, TIMEOUT_MS
from trimaran.api.access.key_cache import KEYS
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.fields import Count, Time, describe
from trimaran.api.http.request import choice, integer, respond
from trimaran.api.http.times import timestamp
from trimaran.api.native.admin.audit_search import AuditFilter, AuditOutcome, Cursor, find_page, outcome_of
from trimaran.api.openapi.examples import AT, EXAMPLE_KEY_ID, Example
from trimaran.api.openapi.route import Route, Section, in_query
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
    outcome: Annotated[AuditOutcome, describe("Unknown if the client disconnected, or the status is 500 or above.")]


class AuditOut(msgspec.Struct):
    """The latest changes, newest first."""

    changes: list[AuditedChangeOut]
    silent: Annotated[list[str], describe("Nodes that did not respond. Their entries are missing.")]
    next: Annotated[str, describe("The `start` of the next page; absent on the last.")] | UnsetType = UNSET


def _change(record: ChangeRecord) -> AuditedChangeOut:
    fields = (record.key, record.address, record.what, record.on, record.status, record.refusal, record.times)
    details = [DetailOut(each.name, each.old, each.new) for each in record.details]
    return AuditedChangeOut(
        timestamp(record.at_ms), *fields, record.node, record.key_note, details, record.holder, outcome_of(record)
    )


def _with_note(request: web.Request, record: ChangeRecord) -> ChangeRecord:
    """If an audit record has no note for its access key, fill in the key's current note."""
    note = record.key_note or request.app[KEYS].note_of(record.key)
    return record if note == record.key_note else msgspec.structs.replace(record, key_note=note)


async def list_changes(request: web.Request) -> web.Response:
    """List the latest changes from all nodes. Text filters match substrings, and ignore case."""
    limit = integer(request, "limit", 100, 1, KEPT)
    outcome = choice(request, "outcome", *_OUTCOMES)
    wanted = AuditFilter(
        contains=request.query.get("contains", ""),
        key=request.query.get("key", ""),
        action=request.query.get("action", ""),
        resource=request.query.get("resource", ""),
        outcome="" if outcome == "any" else outcome,
    )
    start = Cursor.parse(text) if (text := request.query.get("start")) else None
    await request.app[AUDIT].flush()
    records, silent = await request.app[CLIENT].shard_0.audit_records(KEPT, timeout_ms=TIMEOUT_MS)
    page = find_page([_with_note(request, record) for record in records], wanted, start, limit)
    changes = [_change(record) for record in page.records]
    return respond(request, AuditOut(changes, silent, UNSET if page.next is None else str(page.next)))


_OUTCOMES = ("any", *get_args(AuditOutcome))
_TEXT_FILTERS = {
    "contains": "Text in any field, including the details.",
    "key": "Text in the access key's id, note or holder.",
    "action": "Text in `what`. Spaces are ignored, so `purge queue` also finds `SQS PurgeQueue`.",
    "resource": "Text in `on`.",
}
_PARAMETERS = [
    in_query("limit", {"type": "integer", "minimum": 1, "maximum": KEPT, "default": 100}),
    in_query("start", {"type": "string"}, "The previous page's `next`."),
    *(in_query(name, {"type": "string"}, description) for name, description in _TEXT_FILTERS.items()),
    in_query("outcome", {"type": "string", "enum": [*_OUTCOMES], "default": "any"}),
]

# Values for the examples.
_CHANGE = {
    "timestamp": AT,
    "key": EXAMPLE_KEY_ID,
    "address": "10.0.0.9",
    "what": "delete queue",
    "on": "orders",
    "status": 204,
    "refusal": "",
    "times": 1,
    "node": "n1",
    "key_note": "deployments",
    "details": [],
    "holder": "",
    "outcome": "done",
}

ROUTES = Section.ACCESS.routes(
    Route("GET", "/v1/audit", list_changes, Right.INSPECT, None, {200: AuditOut}, _PARAMETERS),
    Example("/v1/audit?limit=1", response={"changes": [_CHANGE], "silent": []}, is_run=False),
)
