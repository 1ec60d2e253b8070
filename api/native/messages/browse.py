"""`GET /v1/queues/{queue}/browse`: summaries of a queue's messages, by state and newest first."""

import re
from itertools import repeat
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import Arguments, ListedOut, Retrying, State, Task, listed_message
from trimaran.api.gateway.message_options import check_text
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.encoder import encode_document
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import check_existing_name
from trimaran.api.http.times import timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.parameters import between
from trimaran.api.native.messages.lifetimes import ttls_of
from trimaran.api.native.messages.tasks import Summary, add_retry, summaries_in
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import Section
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.block import StoredMessage, messages_in
from trimaran.storage.limits import GROUP_BYTES_MAX, REASON_BYTES_MAX
from trimaran.storage.operations.search import BrowseByState, MessageSummary, TaskSummary
from trimaran.storage.rights import Right

LIMIT_DEFAULT = 50
LIMIT_MAX = 200
QUERIES_MAX = 60
"""The maximum number of scans for one request. The client continues with the cursor."""
FULL_BYTES_MAX = 1024 * 1024
"""A page of whole messages ends once it has this size."""
_CURSOR = r"^([0-9]{1,16})-([0-9]{1,16})$"
StateFilter = Literal["all", "ready", "leased", "delayed", "retrying", "scheduled", "dead"]
_IS_RETRYING_BY_FILTER = {"retrying": True, "scheduled": False}
"""The filters `retrying` and `scheduled` each select some of the delayed messages. This maps each of the two filters to
the value that the query's field `BrowseByState.is_retrying` must have.
"""


class DeadSummaryOut(msgspec.Struct):
    """Where, why and when a message was dead-lettered."""

    queue: str
    reason: str
    attempts: Count
    timestamp: Time


class SummaryOut(msgspec.Struct, kw_only=True):
    """A message's state, and the start of its body."""

    message_id: Id
    task: Task | UnsetType = UNSET
    task_arguments: Arguments | UnsetType = UNSET
    state: State
    retrying: Retrying | UnsetType = UNSET
    attempts: Count
    timestamp: Time
    due: Annotated[Time, describe("When its lease or delay ends.")] | UnsetType = UNSET
    consumer: Annotated[str, describe("The consumer of its last delivery.")] | UnsetType = UNSET
    key: str | UnsetType = UNSET
    body_bytes: Count
    excerpt: Annotated[str, describe("The start of the body; omitted if the body is binary.")] | UnsetType = UNSET
    last_error: Annotated[str, describe("Why its last delivery failed, unless it is dead.")] | UnsetType = UNSET
    dead: DeadSummaryOut | UnsetType = UNSET
    message: Annotated[ListedOut, describe("With `full`: the whole message, in place of `excerpt`.")] | UnsetType = (
        UNSET
    )


class BrowseOut(msgspec.Struct):
    """A page of messages."""

    messages: list[SummaryOut]
    cursor: Annotated[
        str | None,
        describe("Pass it back to continue; null at the end. A page before the end may be short, or even empty."),
    ]


def selecting_query(
    name: str, state: str, task: str | None, reason_type: str | None, source: str, group: str | None, *, dead_only: bool
) -> BrowseByState:
    """Build the query that searches a queue for the messages which match the filters. Raises `Problem`."""
    check_text(reason_type or "", REASON_BYTES_MAX, "reason_type", empty=True)
    check_text(task or "", REASON_BYTES_MAX, "task", empty=True)
    if group is not None:
        check_text(group, GROUP_BYTES_MAX, "group")
    if source:
        check_existing_name(source, "source")
    is_retrying = _IS_RETRYING_BY_FILTER.get(state)
    stored: Any = "delayed" if is_retrying is not None else "" if state == "all" else state
    return BrowseByState(
        name,
        stored,
        reason_type=reason_type,
        source=source,
        task=task,
        dead_only=dead_only,
        is_retrying=is_retrying,
        group=group or "",
    )


async def selects_moved_dead_letters(call: Call, queue: str, state: str) -> bool:
    """Whether the request asks for the dead letters of a dead-letter queue.

    They have the state `ready` there, not `dead`. To find them, scan all states, and filter with `state_of`.
    """
    return state == "dead" and queue in (await visible_queues(call.request)).sources


def state_of(summary: Summary) -> str:
    """Return the narrowest value of `StateFilter` that selects a message."""
    message, task = summary
    if message.info.state == "leased":
        return "leased"
    if task.is_dead_letter:
        return "dead"
    if message.info.state == "delayed":
        return "retrying" if task.is_retrying else "scheduled"
    return message.info.state


@action("GET /v1/queues/{queue}/browse", Right.READ, local=True)
async def browse_messages(
    call: Call,
    queue: str,
    state: Annotated[
        StateFilter, describe("A delayed message is `retrying` after a failure, else `scheduled`.")
    ] = "all",
    order: Literal["newest", "oldest"] = "newest",
    reason_type: Annotated[str, describe("Only dead letters with this type of reason.")] | None = None,
    source: Annotated[str, describe("Only dead letters from this queue.")] = "",
    task: Annotated[str, describe("Only messages of this task; if empty, of no task.")] | None = None,
    group: Annotated[str, describe("Only messages of this group.", minLength=1)] | None = None,
    dead_only: Annotated[bool, describe("With `task`: only its dead letters.")] = False,
    full: Annotated[bool, describe("Add each whole message.")] = False,
    cursor: Annotated[str, describe("The cursor of the previous page.", pattern=_CURSOR)] = "0-0",
    limit: Annotated[int, between(1, LIMIT_MAX)] = LIMIT_DEFAULT,
) -> BrowseOut:
    """List summaries of messages, newest first. Leased and delayed messages are listed by due time, soonest first."""
    after_ms, after_id = _read_cursor(cursor)
    if dead_only and task is None:
        raise invalid("dead_only", "is only valid with task", "Name a task, or omit it.")
    scans_all = await selects_moved_dead_letters(call, queue, state)
    wanted = selecting_query(
        queue, "all" if scans_all else state, task, reason_type, source, group, dead_only=dead_only
    )
    wanted = msgspec.structs.replace(
        wanted, oldest_first=order == "oldest", after_ms=after_ms, after_id=after_id, limit=limit, with_bodies=full
    )
    found = list[SummaryOut]()
    size = 0
    resume = None
    for _ in range(QUERIES_MAX):
        page, block = await call.submit(wanted)
        bodies = messages_in(block, len(page.messages)) if block else repeat(None)
        ttls_ms = await ttls_of(call, queue, [each.info for each in page.messages if full])
        for each, stored in zip(summaries_in(page), bodies, strict=False):
            if not scans_all or state_of(each) == "dead":
                found.append(_summary(*each))
                if stored is not None:
                    found[-1].message = await _whole_message(each, stored, ttls_ms, raw=call.is_binary)
        size += len(block)
        has_all = not (after_ms or after_id) and len(found) == page.total
        resume = None if has_all else page.resume
        if resume is None or len(found) >= limit or size >= FULL_BYTES_MAX:
            break
        wanted = msgspec.structs.replace(wanted, after_ms=resume[0], after_id=resume[1], limit=limit - len(found))
    return BrowseOut(found, None if resume is None else f"{resume[0]}-{resume[1]}")


def _read_cursor(text: str) -> tuple[int, int]:
    cursor = re.fullmatch(_CURSOR, text)
    if cursor is None:
        raise invalid("cursor", "this is not a cursor", "Use the cursor of the previous page, or omit it.")
    return int(cursor[1]), int(cursor[2])


def _summary(found: MessageSummary, task: TaskSummary) -> SummaryOut:
    info = found.info
    out = SummaryOut(
        message_id=info.message_id,
        task=task.name or UNSET,
        task_arguments=task.arguments if task.name else UNSET,
        retrying=task.is_retrying or UNSET,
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


async def _whole_message(summary: Summary, stored: StoredMessage, ttls_ms: dict[int, int], *, raw: bool) -> Any:
    """Return a message as the route `messages` lists it. A large one is returned as encoded JSON."""
    if time_slice.is_used_up():
        await time_slice.wait_for_next()
    found, task = summary
    message = listed_message(found.info, stored, raw=raw, ttl_ms=ttls_ms.get(found.info.message_id, 0))
    if task.name:
        message["task"] = task.name
        message["task_arguments"] = task.arguments
    add_retry(message, summary)
    return msgspec.Raw(await encode_document(message)) if len(stored.data) > INLINE_BYTES and not raw else message


ROUTES = Section.MONITORING.routes(
    browse_messages.route,
    Example("/v1/queues/orders/browse?state=ready"),
)
