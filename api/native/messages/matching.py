"""Routes that retry or delete all messages that match a filter.

One request handles a bounded part of the queue, and returns a cursor with which the client continues.

The replicated state machine has no operation that changes messages by filter. The gateway therefore lists the matching
messages, and submits one operation for each message.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec.structs import replace

from trimaran.api.access.audit import add_details, is_not_done, keep_record, note_no_change
from trimaran.api.gateway.submit import submit, submit_with, submitter_of
from trimaran.api.http.fields import Count, describe
from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.http.request import MESSAGE_ID_MAX, RequestBody, read_either, respond
from trimaran.api.native.messages.browse import (
    LIMIT_MAX,
    QUERIES_MAX,
    StateFilter,
    selecting_query,
    selects_moved_dead_letters,
    state_of,
)
from trimaran.api.native.messages.tasks import Summary, summaries_in
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import KEY, Route, Section
from trimaran.cluster.audit import Detail
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage
from trimaran.storage.operations.redrive import RetryDeadLetter
from trimaran.storage.operations.retries import RetryNow
from trimaran.storage.operations.search import TaskSummary
from trimaran.storage.rights import Right

MATCHES_MAX = 1000
"""A request stops scanning, and returns a cursor, once it has handled this many matching messages."""
_CURSOR = r"^([0-9]{1,15})-([0-9]{1,15})-([0-9]{1,15})$"
"""The syntax of a cursor, which is three numbers: DUE-ID-BEGAN. The scan continues at the message with the due time DUE
and the id ID. BEGAN is the time, by the cluster's clock, at which the client's first request began the scan.
"""
_Operation = CancelMessage | ChangeMessage | RetryDeadLetter | RetryNow
_Action = Literal["retry", "delete"]


class MatchingIn(RequestBody):
    """The filters that select the messages. A message must match all filters that are given."""

    state: Annotated[StateFilter, describe("As in `GET …/browse`.")] = "all"
    task: Annotated[str | None, describe("Only messages of this task; if empty, of no task.")] = None
    reason_type: Annotated[str | None, describe("Only dead letters with this type of reason.")] = None
    source: Annotated[str, describe("Only dead letters from this queue.")] = ""
    dry_run: Annotated[bool, describe("Count the messages, and change nothing.")] = False
    last_id: (
        Annotated[int, msgspec.Meta(ge=0, le=MESSAGE_ID_MAX), describe("The `last_id` of the first response.")] | None
    ) = None
    cursor: Annotated[str, describe("The `cursor` of the previous response.", pattern=_CURSOR)] | None = None


class MatchingOut(msgspec.Struct):
    """The result of one request, which covers a part of the queue. For totals, add up the counts of all requests."""

    messages: Annotated[
        dict[str, Count],
        describe("The affected messages by their former state: ready, leased, retrying, scheduled or dead."),
    ]
    failed: Annotated[dict[str, Count], describe("The messages for which the change was refused, by cause.")]
    last_id: Annotated[Count, describe("The highest message id in the scan. Pass it back to exclude newer messages.")]
    cursor: Annotated[str | None, describe("Pass it back to continue; null at the end.")]


async def retry_matching(request: web.Request) -> web.Response:
    """Retry the matching messages: end their retry delays, and return dead letters to their source queues.

    A message that was scheduled for later keeps its delivery time, unless `state` is `scheduled` or `delayed`.
    """
    return await _change_matching(request, "retry")


async def delete_matching(request: web.Request) -> web.Response:
    """Delete the matching messages, including leased ones."""
    return await _change_matching(request, "delete")


async def _change_matching(request: web.Request, action: _Action) -> web.Response:
    params = await read_either(request, MatchingIn, MatchingIn)
    scans_all = await selects_moved_dead_letters(request, params.state)
    state = "all" if scans_all else params.state
    wanted = selecting_query(request, state, params.task, params.reason_type, params.source, dead_only=False)
    after_ms, after_id, began_ms = _read_cursor(params.cursor)
    if params.dry_run:
        note_no_change(request)
    else:
        # Read the cluster's clock by submitting a `RetryNow` for no messages. Of this request's operations, only this
        # one carries the idempotency key. If the client repeats the request, this operation returns the same time as
        # before. The later operations run again, and handle the messages that still match.
        now_ms = (await submit(request, RetryNow(wanted.queue, []))).outcome.now_ms
        began_ms = began_ms or now_ms
    resume: tuple[int, int] | None = after_ms, after_id
    last_id = params.last_id
    done = Counter[str]()
    failed = Counter[str]()
    try:
        for number in range(QUERIES_MAX):
            if resume is None or done.total() + failed.total() >= MATCHES_MAX:
                break
            scan = replace(wanted, oldest_first=True, after_ms=resume[0], after_id=resume[1], limit=LIMIT_MAX)
            page = (await submit(request, scan, is_counted=number > 0 or not params.dry_run)).outcome
            last_id = page.last_id if last_id is None else last_id
            resume = page.resume
            if resume is not None and not resume[0] and resume[1] >= last_id:
                # The scan is in the order of message ids, and has reached `last_id`, the newest id when the scan began.
                # All remaining messages were sent after that, so the scan is complete.
                resume = None
            matches = [each for each in summaries_in(page) if each[0].info.message_id <= last_id]
            if scans_all:
                matches = [each for each in matches if state_of(each) == "dead"]
            if not params.dry_run:
                matches = [each for each in matches if not _is_after_start(each[1], action, began_ms)]
            if action == "retry":
                matches = [each for each in matches if _can_retry(each, params.state)]
            if params.dry_run:
                done.update(map(state_of, matches))
            else:
                await _perform(
                    request, [(each, _operation(action, scan.queue, each)) for each in matches], done, failed
                )
    except ClusterError as error:
        if not (params.dry_run or is_not_done(error)):
            keep_record(request)
        if done and not params.dry_run:
            raise ClusterError("unknown", error.detail) from error  # a part of the request has taken effect
        raise
    except asyncio.CancelledError:  # the client has disconnected, and operations may be in flight
        if not params.dry_run:
            keep_record(request)
        raise
    finally:
        if not params.dry_run:
            _audit(request, params, done.total())
    cursor = None if resume is None else f"{resume[0]}-{resume[1]}-{began_ms}"
    return respond(request, MatchingOut(dict(done), dict(failed), last_id or 0, cursor))


def _read_cursor(text: str | None) -> tuple[int, int, int]:
    cursor = re.fullmatch(_CURSOR, "0-0-0" if text is None else text)
    if cursor is None:
        raise invalid("$.cursor", "this is not a cursor", "Use the cursor of the previous response, or omit it.")
    return int(cursor[1]), int(cursor[2]), int(cursor[3])


def _is_after_start(task: TaskSummary, action: _Action, began_ms: int) -> bool:
    """Whether a message must be skipped, because it is newer than the bulk retry or delete that began at `began_ms`.

    A message is skipped if it was sent after `began_ms`. A bulk retry also skips a message that was last delivered
    after `began_ms`. Such a message may have been retried by this same scan, and have failed again. Retrying the
    message repeatedly would use up its attempts.
    """
    return task.sent_ms > began_ms or (action == "retry" and task.last_ms > began_ms)


def _can_retry(summary: Summary, state_filter: str) -> bool:
    state = state_of(summary)
    return state in ("retrying", "dead") or (state == "scheduled" and state_filter != "all")


def _operation(action: _Action, queue: str, summary: Summary) -> _Operation:
    message, task = summary
    message_id = message.info.message_id
    if action == "delete":
        return CancelMessage(queue, message_id)
    if task.is_dead_letter:
        return RetryDeadLetter(queue, message_id)
    return RetryNow(queue, [(message_id, 1)]) if task.is_nacked else ChangeMessage(queue, message_id, delay_ms=0)


async def _perform(
    request: web.Request, steps: list[tuple[Summary, _Operation]], done: Counter[str], failed: Counter[str]
) -> None:
    """Submit the operations concurrently, and count their results in `done` and `failed`.

    A `ClusterError` is raised only after all operations have ended.
    """

    async def perform(summary: Summary, operation: _Operation) -> None:
        try:
            await submit_with(submitter_of(request), reservation_of(request), None, operation, is_counted=True)
        except Problem as problem:
            failed[problem.document["title"]] += 1
        else:
            done[state_of(summary)] += 1

    for error in await asyncio.gather(*(perform(*step) for step in steps), return_exceptions=True):
        if error is not None:
            raise error


def _audit(request: web.Request, params: MatchingIn, count: int) -> None:
    values = {"state": params.state, "task": params.task, "source": params.source, "messages": str(count)}
    add_details(request, *(Detail(name, new=value) for name, value in values.items() if value))
    if count:
        keep_record(request)


_QUEUE = "/v1/queues/{queue}"
ROUTES = Section.MESSAGES.routes(
    Route("POST", f"{_QUEUE}/retry-matching", retry_matching, Right.MANAGE, MatchingIn, {200: MatchingOut}, [KEY]),
    Example("/v1/queues/orders/retry-matching", {"state": "retrying", "task": "shop.charge_card"}),
    Route("POST", f"{_QUEUE}/delete-matching", delete_matching, Right.MANAGE, MatchingIn, {200: MatchingOut}, [KEY]),
    Example("/v1/queues/orders/delete-matching", {"task": "shop.charge_card", "dry_run": True}),
)
