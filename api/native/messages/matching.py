"""Routes that retry or delete all messages that match a filter.

One request handles a bounded part of the queue, and returns a cursor with which the client continues.

The replicated state machine has no operation that changes messages by filter. The gateway therefore lists a page of the
matching messages, and submits their changes as one part of a `BulkChange`.
"""

import re
from collections import Counter
from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from trimaran.api.access.audit import add_details, note_no_change
from trimaran.api.http.fields import Count, describe
from trimaran.api.http.problem import invalid
from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.request import MESSAGE_ID_MAX, RequestBody
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect
from trimaran.api.management.plans import Plan
from trimaran.api.native.bulk import (
    AsOfIn,
    AsOfOut,
    BulkChange,
    format_boundary,
    parse_boundary,
    read_boundary,
    read_start_ms,
)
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
from trimaran.api.openapi.route import Section
from trimaran.cluster.audit import Detail
from trimaran.storage.base.wording import counted
from trimaran.storage.operations.bulk import Boundary, BulkStep
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage
from trimaran.storage.operations.redrive import RetryDeadLetter
from trimaran.storage.operations.retries import RetryNow
from trimaran.storage.operations.search import BrowseByState, Browsed
from trimaran.storage.rights import Right

MATCHES_MAX = 1000
"""A request stops scanning, and returns a cursor, once it has handled this many matching messages."""
_CURSOR = r"^([0-9]{1,15})-([0-9]{1,15})-([0-9]{1,15})$"
"""The syntax of a cursor, which is three numbers: DUE-ID-BEGAN. The scan continues at the message with the due time DUE
and the id ID. BEGAN is the time of the scan's boundary.
"""
_Action = Literal["retry", "delete"]


class MatchingIn(RequestBody):
    """The filters that select the messages. A message must match all filters that are given, and a change needs one."""

    state: Annotated[StateFilter, describe("As in `GET …/browse`. `all` selects every message.")] | UnsetType = UNSET
    task: Annotated[
        str | None, describe("Only messages of this task; if empty, of no task, and `state` is needed.")
    ] = None
    reason_type: Annotated[str | None, describe("Only dead letters with this type of reason.")] = None
    source: Annotated[str, describe("Only dead letters from this queue.")] = ""
    group: Annotated[str, describe("Only messages of this group.", minLength=1)] | None = None
    dry_run: Annotated[bool, describe("Count the messages, and change nothing.")] = False
    as_of: AsOfIn | None = None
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
    last_id: Annotated[Count, describe("The highest message id in the scan. Pass it back with the cursor.")]
    cursor: Annotated[str | None, describe("Pass it back to continue; null at the end.")]
    as_of: AsOfOut


class _Position(msgspec.Struct, array_like=True, frozen=True):
    """The progress of a scan. It is stored with each part of a change, so a retry may read it on another release."""

    resume: tuple[int, int] | None
    """The `Browsed.resume` of the last page."""
    last_id: int | None
    """The highest id that may be changed; None until the first page has given one."""
    began_ms: int


@action("POST /v1/queues/{queue}/retry-matching", Right.MANAGE)
async def retry_matching(call: Call, queue: str, body: MatchingIn) -> Plan[MatchingOut]:
    """Retry the matching messages: end their retry delays, and return dead letters to their source queues.

    A message that was scheduled for later keeps its delivery time, unless `state` is `scheduled` or `delayed`.
    """
    return await _plan(call, queue, body, "retry")


@action("POST /v1/queues/{queue}/delete-matching", Right.MANAGE)
async def delete_matching(call: Call, queue: str, body: MatchingIn) -> Plan[MatchingOut]:
    """Delete the matching messages, including leased ones."""
    return await _plan(call, queue, body, "delete")


async def _plan(call: Call, queue: str, params: MatchingIn, verb: _Action) -> Plan[MatchingOut]:
    scans_all = await selects_moved_dead_letters(call, queue, _state(params))
    selection = _Selection(queue, params, verb, scans_all=scans_all)
    effects = []
    if call.shows_effects:
        position, counts = await _count(call, selection, await _start(call, replace(params, dry_run=True), selection))
        count = counts.total()
        text = f"{'deletes' if verb == 'delete' else 'retries'} {counted(count, 'message')}"
        text += ", and leaves the rest to further requests" if position.resume else ""
        kind, deleted = ("messages-deleted", count) if verb == "delete" else ("messages-retried", 0)
        effects.append(Effect(kind, f"queue:{queue}", text, deleted, extent=count))
    return Plan.of_steps(partial(_change_matching, call, params, selection), effects)


async def _change_matching(call: Call, params: MatchingIn, selection: _Selection) -> MatchingOut:
    position = await _start(call, params, selection)
    refused = Counter[str]()
    if params.dry_run:
        note_no_change(call.request)
        position, messages = await _count(call, selection, position)
    else:
        change = BulkChange(call, selection.queue)
        try:
            with change.reporting():
                position = await _change(change, selection, position)
        finally:
            _audit(call, params, change.changed.total())
        messages = change.changed
        for code, count in change.refused.items():
            refused[REFUSALS[code][1]] += count
    resume = position.resume
    cursor = None if resume is None else f"{resume[0]}-{resume[1]}-{position.began_ms}"
    last_id = position.last_id or 0
    as_of = format_boundary(Boundary(position.began_ms, last_id))
    return MatchingOut(dict(messages), dict(refused), last_id, cursor, as_of)


def _state(params: MatchingIn) -> StateFilter:
    return "all" if params.state is UNSET else params.state


class _Selection:
    """Decides which messages a request selects. With `scans_all`, it looks for dead letters in all states."""

    def __init__(self, queue: str, params: MatchingIn, action: _Action, *, scans_all: bool) -> None:
        self.queue = queue
        self.action = action
        self._state = _state(params)
        self._scans_all = scans_all
        scanned = "all" if scans_all else self._state
        self._query = selecting_query(
            queue, scanned, params.task, params.reason_type, params.source, params.group, dead_only=False
        )
        selects_dead_letters = params.reason_type is not None or bool(params.source)
        # An empty task is usually an unset variable. It would select every message that is no job.
        self.is_explicit = params.state is not UNSET or bool(params.task or params.group) or selects_dead_letters
        self.depends_on_state = action == "retry" or self._state != "all" or selects_dead_letters
        """Whether a message can begin to match after it has arrived."""

    def query(self, position: _Position) -> BrowseByState:
        """Return the query for the page at `position`."""
        after_ms, after_id = position.resume or (0, 0)
        as_of_ms = position.began_ms if position.began_ms and self.depends_on_state else None
        return replace(
            self._query, oldest_first=True, after_ms=after_ms, after_id=after_id, limit=LIMIT_MAX, as_of_ms=as_of_ms
        )

    def read(self, page: Browsed, position: _Position) -> tuple[list[Summary], _Position]:
        """Return the selected messages of the page at `position`, and the position after it."""
        last_id = page.last_id if position.last_id is None else position.last_id
        resume = page.resume
        if resume is not None and not resume[0] and resume[1] >= last_id:
            resume = None  # the scan is in the order of ids, so all remaining messages are newer than `last_id`
        matches = [each for each in summaries_in(page) if self._selects(each, last_id, position.began_ms)]
        return matches, _Position(resume, last_id, position.began_ms)

    def _selects(self, summary: Summary, last_id: int, began_ms: int) -> bool:
        message, task = summary
        state = state_of(summary)
        if message.info.message_id > last_id or 0 < began_ms < task.sent_ms or (self._scans_all and state != "dead"):
            return False
        can_retry = state in ("retrying", "dead") or (state == "scheduled" and self._state != "all")
        return self.action == "delete" or can_retry

    def step(self, summary: Summary) -> BulkStep:
        """Return the operation that changes a selected message."""
        message, task = summary
        queue = self.queue
        message_id = message.info.message_id
        if self.action == "delete":
            return CancelMessage(queue, message_id)
        if task.is_dead_letter:
            return RetryDeadLetter(queue, message_id)
        return RetryNow(queue, [(message_id, 1)]) if task.is_nacked else ChangeMessage(queue, message_id, delay_ms=0)


async def _start(call: Call, params: MatchingIn, selection: _Selection) -> _Position:
    """Check that a request says which messages it means, and return its first position, with the earliest boundary."""
    after_ms, after_id, cursor_ms = _read_cursor(params.cursor)
    boundary = parse_boundary(params.as_of, "$.as_of")
    now_ms = 0
    if params.dry_run:
        boundary = boundary or await read_boundary(call, selection.queue)
    else:
        if not selection.is_explicit:
            remedy = 'Give state, task, group, reason_type or source in the body. {"state": "all"} selects all.'
            raise invalid("$", "the request selects no messages", remedy)
        is_unbounded = selection.action == "delete" and selection.depends_on_state and not (boundary or cursor_ms)
        if is_unbounded and params.last_id:
            detail = "does not protect the messages that have begun to match since the dry run"
            raise invalid("$.last_id", detail, "Pass the dry run's as_of.")
        now_ms = await read_start_ms(call, selection.queue)
    times = [now_ms, cursor_ms]
    last_ids = [] if params.last_id is None else [params.last_id]
    if boundary is not None:
        times.append(max(1, boundary.at_ms))
        last_ids.append(boundary.last_id)
    return _Position((after_ms, after_id), min(last_ids, default=None), min(filter(None, times), default=0))


async def _count(call: Call, selection: _Selection, position: _Position) -> tuple[_Position, Counter[str]]:
    counts = Counter[str]()
    for _ in range(QUERIES_MAX):
        page = await call.run(selection.query(position))
        matches, position = selection.read(page, position)
        counts.update(map(state_of, matches))
        if position.resume is None or counts.total() >= MATCHES_MAX:
            break
    return position, counts


async def _change(change: BulkChange, selection: _Selection, position: _Position) -> _Position:
    for _ in range(QUERIES_MAX):
        page = await change.scan(selection.query(position))
        matches, position = ([], position) if page is None else selection.read(page, position)
        steps = [(state_of(each), selection.step(each)) for each in matches]
        position = msgspec.msgpack.decode(await change.apply(steps, msgspec.msgpack.encode(position)), type=_Position)
        if position.resume is None or change.changed.total() + change.refused.total() >= MATCHES_MAX:
            break
    return position


def _read_cursor(text: str | None) -> tuple[int, int, int]:
    cursor = re.fullmatch(_CURSOR, "0-0-0" if text is None else text)
    if cursor is None:
        raise invalid("$.cursor", "this is not a cursor", "Use the cursor of the previous response, or omit it.")
    return int(cursor[1]), int(cursor[2]), int(cursor[3])


def _audit(call: Call, params: MatchingIn, count: int) -> None:
    values = {"state": _state(params), "task": params.task, "group": params.group, "source": params.source}
    values["messages"] = str(count)
    add_details(call.request, *(Detail(name, new=value) for name, value in values.items() if value))


ROUTES = Section.MESSAGES.routes(
    retry_matching.route,
    Example("/v1/queues/orders/retry-matching", {"state": "retrying", "task": "shop.charge_card"}),
    delete_matching.route,
    Example("/v1/queues/orders/delete-matching", {"task": "shop.charge_card", "dry_run": True}),
)
