"""`GET /v1/queues/{queue}/browse`: summaries of a queue's messages, by state and newest first."""

from __future__ import annotations

import re
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.message_format import State
from trimaran.api.gateway.message_options import check_text
from trimaran.api.gateway.submit import query, router_of
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.problem import invalid, refused
from trimaran.api.http.request import check_existing_name, choice, integer, queue_name, respond
from trimaran.api.http.times import timestamp
from trimaran.api.openapi.route import CONSISTENCY, Route, in_query
from trimaran.storage.levels import TASK_VIEWS_LEVEL
from trimaran.storage.limits import REASON_BYTES_MAX
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.operations.search import BrowseByState, MessageSummary
from trimaran.storage.rights import Right

LIMIT_DEFAULT = 50
LIMIT_MAX = 200
QUERIES_MAX = 60
"""The maximum number of scans for one request. The client continues with the cursor."""
_CURSOR = r"^([0-9]{1,16})-([0-9]{1,16})$"


class DeadSummaryOut(msgspec.Struct):
    """Where, why and when a message was dead-lettered."""

    queue: str
    reason: str
    attempts: Count
    timestamp: Time


class SummaryOut(msgspec.Struct, kw_only=True):
    """A message's state, and the start of its body."""

    message_id: Id
    state: State
    attempts: Count
    timestamp: Time
    due: Annotated[Time, describe("When its lease or delay ends.")] | UnsetType = UNSET
    consumer: Annotated[str, describe("The consumer of its last delivery.")] | UnsetType = UNSET
    key: str | UnsetType = UNSET
    body_bytes: Count
    excerpt: Annotated[str, describe("The start of the body; omitted if the body is binary.")] | UnsetType = UNSET
    last_error: Annotated[str, describe("Why its last delivery failed, unless it is dead.")] | UnsetType = UNSET
    dead: DeadSummaryOut | UnsetType = UNSET


class BrowseOut(msgspec.Struct):
    """A page of messages."""

    messages: list[SummaryOut]
    cursor: Annotated[
        str | None,
        describe("Pass it back to continue; null at the end. A page before the end may be short, or even empty."),
    ]


async def browse_messages(request: web.Request) -> web.Response:
    """List summaries of messages, newest first. Leased and delayed messages are listed by due time, soonest first."""
    state: Any = choice(request, "state", "all", *_STATES)
    after_ms, after_id = _read_cursor(request.query.get("cursor", "0-0"))
    limit = integer(request, "limit", LIMIT_DEFAULT, 1, LIMIT_MAX)
    reason_type = request.query.get("reason_type")
    source = request.query.get("source", "")
    check_text(reason_type or "", REASON_BYTES_MAX, "reason_type", empty=True)
    task = request.query.get("task")
    check_text(task or "", REASON_BYTES_MAX, "task", empty=True)
    if task is not None and router_of(request).status().level < TASK_VIEWS_LEVEL:
        # Local reads skip the replica's check, and an older replica of another shard would ignore the field.
        raise refused(Refused(UPGRADE_NOT_FINISHED, TASK_VIEWS_LEVEL))
    if source:
        check_existing_name(source, "source")
    oldest_first = choice(request, "order", "newest", "oldest") == "oldest"
    state = "" if state == "all" else state
    name = queue_name(request)
    wanted = BrowseByState(name, state, oldest_first, after_ms, after_id, limit, reason_type, source, task)
    found = list[MessageSummary]()
    resume = None
    headers = dict[str, str]()
    for _ in range(QUERIES_MAX):
        (page, _), headers = await query(request, wanted)
        # The request has now been counted towards its rate quota. Its further queries must not count again.
        request[GRANT] = request[GRANT]._replace(throttle=None)
        found += page.messages
        has_all = not (after_ms or after_id) and len(found) == page.total
        resume = None if has_all else page.resume
        if resume is None or len(found) >= limit:
            break
        wanted = msgspec.structs.replace(wanted, after_ms=resume[0], after_id=resume[1], limit=limit - len(found))
    cursor = None if resume is None else f"{resume[0]}-{resume[1]}"
    return respond(request, BrowseOut([_summary(each) for each in found], cursor), headers=headers)


def _read_cursor(text: str) -> tuple[int, int]:
    cursor = re.fullmatch(_CURSOR, text)
    if cursor is None:
        raise invalid("cursor", "this is not a cursor", "Use the cursor of the previous page, or omit it.")
    return int(cursor[1]), int(cursor[2])


def _summary(found: MessageSummary) -> SummaryOut:
    info = found.info
    out = SummaryOut(
        message_id=info.message_id,
        state=info.state,  # type: ignore[arg-type]
        attempts=info.attempts,
        timestamp=timestamp(info.sent_ms),
        due=timestamp(info.due_ms) if info.due_ms else UNSET,
        consumer=info.consumer or UNSET,
        body_bytes=found.body_bytes,
        last_error=found.last_error or UNSET,
        excerpt=UNSET if found.excerpt is None else found.excerpt,
    )
    if info.about is not None:
        out.key = info.about.key or UNSET
        if (dead := info.about.dead) is not None:
            out.dead = DeadSummaryOut(dead.queue, dead.reason, dead.attempts, timestamp(dead.at_ms))
    return out


_STATES = ("ready", "leased", "delayed", "dead")
_PARAMETERS = [
    in_query("state", {"enum": ["all", *_STATES], "default": "all"}),
    in_query("order", {"enum": ["newest", "oldest"], "default": "newest"}),
    in_query("reason_type", {"type": "string"}, "Only dead letters with this type of reason."),
    in_query("source", {"type": "string"}, "Only dead letters from this queue."),
    in_query("task", {"type": "string"}, "Only dead letters of this task; if empty, of no task."),
    in_query("cursor", {"type": "string", "pattern": _CURSOR}, "The cursor of the previous page."),
    in_query("limit", {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT}),
    CONSISTENCY,
]
ROUTES = (Route("GET", "/v1/queues/{queue}/browse", browse_messages, Right.READ, None, {200: BrowseOut}, _PARAMETERS),)
