"""Dead letters: grouped by reason, and given another chance by tasks that can be watched, cancelled and undone."""

from __future__ import annotations

import json
from collections import Counter
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.audit import CHANGE
from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, Id, Time, ref, said
from trimaran.api.http.problem import REFUSALS, Problem, invalid, out_of_range, refused
from trimaran.api.http.request import (
    MESSAGE_ID_MAX,
    Wish,
    answer,
    choice,
    integer,
    media_type,
    path_number,
    queue_name,
    read_either,
)
from trimaran.api.http.times import timestamp
from trimaran.api.native.filters import read_filter
from trimaran.api.native.submit import query, submit
from trimaran.api.openapi.route import AFTER_ID, CONSISTENCY, KEY, Route, in_query
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.operations import refusals
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    DeadLetterGroup,
    GetRedrive,
    GroupDeadLetters,
    ListRedrives,
    PreviewRedrive,
    RedriveTask,
    RetryDeadLetter,
    StartRedrive,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.redrive import joined
from trimaran.storage.records import Redrive, RedriveFilter
from trimaran.storage.settings import QUEUE_NAME, Rate, rate_out_of_range

LOOKS_MAX = 100
"""Looks that one request for a preview or for groups takes; what they did not come to, another request goes on with."""
GROUPS_MAX = 1000
"""Groups in one answer, but for those of the last look."""

_FILTERS_ON: dict[str, FilterScope] = {"dead": "attributes", "attributes": "attributes", "body": "body"}


_Filter = Annotated[msgspec.Raw, said(type="object")]
_Dead = Annotated[msgspec.Raw, said("Of queue, reason, attempts, consumer, sent_ms, given_up_ms.", type="object")]
_LastId = Annotated[
    int,
    msgspec.Meta(ge=0, le=MESSAGE_ID_MAX),
    said("Move none with a higher id. With the `after` of a dry run, what has come in since stays."),
]


class DeadFilterIn(Wish):
    """Filters of dead letters, in the language of docs/filters.md: of why they died, of their attributes, and of their
    bodies. All of them must match."""

    dead: _Dead | UnsetType = UNSET
    attributes: _Filter | UnsetType = UNSET
    body: _Filter | UnsetType = UNSET


class UndoIn(Wish):
    """A limit for how fast messages are moved back."""

    rate: Rate | None = None


class RedriveIn(UndoIn):
    """Dead letters to move."""

    to: Annotated[str | None, said("Where to. Without it each goes to the queue that gave it up.")] = None
    filter: DeadFilterIn | None = None
    dry_run: Annotated[bool, said("Say what would be moved, and move nothing.")] = False
    after: Annotated[int, said("Where a dry run goes on that was not complete.", minimum=0)] = 0
    last_id: _LastId | None = None


class RetriedOut(msgspec.Struct):
    """Where a retried dead letter is now."""

    queue: Annotated[str, said("Its source queue.")]
    message_id: Annotated[Id, said("Its id there. The id stays the same only if it never left that queue.")]


class CauseOut(msgspec.Struct):
    """Why a task has stopped."""

    code: str
    title: str
    remedy: str
    queue: str | UnsetType = UNSET


class RedriveOut(msgspec.Struct, kw_only=True):
    """A task that moves dead letters, or moves them back."""

    task: Id
    queue: str
    state: Annotated[str, said(enum=["running", "done", "cancelled", "stopped"])]
    messages: Annotated[Count, said("In the queue when it started; of an undo, those that were moved.")]
    looked: Annotated[Count, said("It has looked at so many.")]
    moved: Count
    held: Annotated[Count, said("Wanted, but leased when it looked: they stayed.")]
    started: Time
    ended: Time | UnsetType = UNSET
    undoes: Id | UnsetType = UNSET
    to: str | UnsetType | None = UNSET
    filter: dict[str, Any] | UnsetType = UNSET
    destinations: dict[str, Count] | UnsetType = UNSET
    rate: Annotated[dict[str, int], said(**ref("Rate"))] | UnsetType = UNSET
    cause: CauseOut | UnsetType = UNSET


class RedrivesOut(msgspec.Struct):
    """The latest tasks of a queue, the newest first."""

    tasks: list[RedriveOut]


class PreviewOut(msgspec.Struct):
    """The messages that a redrive would move."""

    dry_run: bool
    looked: Count
    held: Count
    destinations: dict[str, Count]
    complete: bool
    after: Count


class DeadGroupOut(msgspec.Struct):
    """Dead letters of one queue that were given up for one reason."""

    reason: str
    queue: str
    count: Id
    first_id: Id
    last_id: Id
    first_given_up: Time
    last_given_up: Time


class DeadLettersOut(msgspec.Struct):
    """Groups of dead letters, the largest first."""

    groups: list[DeadGroupOut]
    complete: Annotated[bool, said("Whether these are all; else go on with `after`, and add up.")]
    after: Count


# --- reading ----------------------------------------------------------------------------------------------------------


def _filter(request: web.Request, given: DeadFilterIn | None) -> RedriveFilter:
    """The filter, checked. Raises `Problem`, which says where the fault is."""
    texts: dict[str, str] = {}
    for name, on in _FILTERS_ON.items():
        raw = UNSET if given is None else getattr(given, name)
        if raw is not UNSET:
            texts[name] = read_filter(media_type(request), raw, on, f"$.filter.{name}")
    return RedriveFilter(**texts)


def _checked_rate(rate: Rate | None) -> Rate | None:
    wrong = None if rate is None else rate_out_of_range("rate", rate)
    if wrong is not None:
        field, lowest, highest = wrong
        raise out_of_range(f"$.{field}", lowest, highest)
    return rate


def _task_number(request: web.Request) -> int:
    return path_number(request, "task", "Use the number that the task was answered with.")


def _problem(refusal: Refused) -> Problem:
    problem = refused(refusal)
    if refusal.code in (refusals.REDRIVE_TO_NOT_FOUND, refusals.REDRIVE_TO_KIND):
        problem.document["field"] = "$.to"
    if refusal.detail:
        problem.document["detail"] += f" It is {refusal.detail}."
    return problem


# --- telling ----------------------------------------------------------------------------------------------------------


def _task(task: RedriveTask) -> RedriveOut:
    redrive = task.redrive
    out = RedriveOut(
        task=redrive.task,
        queue=task.queue,
        state=redrive.state,
        messages=redrive.messages,
        looked=redrive.looked,
        moved=redrive.moved,
        held=redrive.held,
        started=timestamp(redrive.started_ms),
    )
    if redrive.ended_ms:
        out.ended = timestamp(redrive.ended_ms)
    if redrive.undoes:
        out.undoes = redrive.undoes
    else:
        out.to = redrive.to or None
        out.filter = {name: json.loads(text) for name in _FILTERS_ON if (text := getattr(redrive.filter, name))}
        out.destinations = _destinations(redrive)
    if redrive.rate is not None:
        out.rate = {name: getattr(redrive.rate, name) for name in Rate.__struct_fields__}
    if redrive.cause:
        _, title, remedy = REFUSALS[redrive.cause]
        out.cause = CauseOut(redrive.cause, title, remedy, redrive.detail or UNSET)
    return out


def _destinations(redrive: Redrive) -> dict[str, int]:
    moved: Counter[str] = Counter()
    for target in redrive.targets:
        moved[target.queue] += target.count
    return dict(moved)


def _group(group: DeadLetterGroup) -> DeadGroupOut:
    times = timestamp(group.first_ms), timestamp(group.last_ms)
    return DeadGroupOut(group.reason, group.queue, group.count, group.first_id, group.last_id, *times)


# --- handlers ---------------------------------------------------------------------------------------------------------


async def start_redrive(request: web.Request) -> web.Response:
    """Begin to move dead letters, or say what would be moved."""
    queue = queue_name(request)
    wish = await read_either(request, RedriveIn, RedriveIn)
    if wish.to is not None and not QUEUE_NAME.fullmatch(wish.to):
        raise invalid("$.to", "this is no name for a queue", "Name a queue, or leave it out: each goes back.", 80)
    wanted, rate = _filter(request, wish.filter), _checked_rate(wish.rate)
    if wish.dry_run:
        request.pop(CHANGE, None)  # nothing is
        if wish.last_id is not None:
            raise invalid("$.last_id", "a preview looks at all messages", "Leave it out, or leave out dry_run.")
        if not 0 <= wish.after <= MESSAGE_ID_MAX:
            raise invalid("$.after", f"from 0 to {MESSAGE_ID_MAX} is allowed", "Use what the last answer said.")
        return await _preview(request, PreviewRedrive(queue, wish.to or "", wanted, wish.after))
    if wish.after:
        raise invalid("$.after", "only a preview goes on somewhere", "Leave it out, or set dry_run.")
    start = StartRedrive(queue, wish.to or "", wanted, rate, last_id=wish.last_id)
    started = (await submit(request, start, as_problem=_problem)).outcome
    return answer(request, _task(started), 201)


async def _preview(request: web.Request, wanted: PreviewRedrive) -> web.Response:
    looked = held = after = 0
    complete = False
    destinations: Counter[str] = Counter()
    for _ in range(LOOKS_MAX):
        found = (await submit(request, wanted)).outcome
        looked, held = looked + found.looked, held + found.held
        destinations.update(found.destinations)
        after, complete = found.upto, found.complete
        if complete:
            break
        wanted = msgspec.structs.replace(wanted, after=after)
    return answer(request, PreviewOut(True, looked, held, dict(sorted(destinations.items())), complete, after))


async def retry_dead_letter(request: web.Request) -> web.Response:
    """Move one dead letter back to its source queue, with its attempts reset."""
    message_id = path_number(request, "message_id", "Use the dead letter's id in this queue.")
    retried = (
        await submit(request, RetryDeadLetter(queue_name(request), message_id), as_problem=_retry_problem)
    ).outcome
    return answer(request, RetriedOut(retried.queue, retried.message_id))


def _retry_problem(refusal: Refused) -> Problem:
    problem = refused(refusal)
    if refusal.detail:
        problem.document["detail"] += f" It is {refusal.detail}."
    if refusal.code == refusals.REDRIVE_TO_NOT_FOUND:
        problem.document["remedy"] = "Create the source queue again, or redrive the dead letters to another queue."
    elif refusal.code == refusals.MESSAGE_NOT_FOUND:
        problem.document["remedy"] = "Use the queue that holds the dead letter now, and its id in that queue."
    return problem


async def list_redrives(request: web.Request) -> web.Response:
    """The latest tasks of a queue, the newest first."""
    (found, _), headers = await query(request, ListRedrives(queue_name(request)))
    return answer(request, RedrivesOut([_task(task) for task in found.tasks]), headers=headers)


async def get_redrive(request: web.Request) -> web.Response:
    """A task: how far it is, or how it ended."""
    (task, _), headers = await query(request, GetRedrive(queue_name(request), _task_number(request)))
    return answer(request, _task(task), headers=headers)


async def cancel_redrive(request: web.Request) -> web.Response:
    """Stop a task where it is."""
    task = (await submit(request, CancelRedrive(queue_name(request), _task_number(request)))).outcome
    return answer(request, _task(task))


async def undo_redrive(request: web.Request) -> web.Response:
    """Begin to move back what a task has moved and is as it came."""
    queue, number = queue_name(request), _task_number(request)
    rate = _checked_rate((await read_either(request, UndoIn, UndoIn)).rate)
    task = (await submit(request, StartRedrive(queue, rate=rate, undo=number), as_problem=_problem)).outcome
    return answer(request, _task(task), 201)


async def group_dead_letters(request: web.Request) -> web.Response:
    """The dead letters of a queue by reason, the most frequent first."""
    choice(request, "group_by", "reason")
    queue, after, complete = queue_name(request), integer(request, "after", 0, 0, MESSAGE_ID_MAX), False
    groups: dict[tuple[str, str], DeadLetterGroup] = {}
    headers: dict[str, str] = {}
    for _ in range(LOOKS_MAX):
        (found, _), headers = await query(request, GroupDeadLetters(queue, after))
        for group in found.groups:
            known = groups.get((group.reason, group.queue))
            groups[group.reason, group.queue] = group if known is None else joined(known, group)
        after, complete = found.upto, found.complete
        if complete or len(groups) >= GROUPS_MAX:
            break
    by_count = sorted(groups.values(), key=lambda group: (-group.count, group.first_id))
    return answer(request, DeadLettersOut([_group(group) for group in by_count], complete, after), headers=headers)


_TASKS = "/v1/queues/{queue}/redrive"
_TASK = f"{_TASKS}/{{task}}"
_LETTERS = "/v1/queues/{queue}/dead-letters"
_RETRY = "/v1/queues/{queue}/messages/{message_id}/retry"
_GROUPING = [in_query("group_by", {"enum": ["reason"], "default": "reason"}), AFTER_ID, CONSISTENCY]
_STARTED = {201: RedriveOut, 200: PreviewOut}
ROUTES = (
    Route("GET", _LETTERS, group_dead_letters, Right.READ, None, {200: DeadLettersOut}, _GROUPING),
    Route("POST", _RETRY, retry_dead_letter, Right.MANAGE, None, {200: RetriedOut}, [KEY]),
    Route("POST", _TASKS, start_redrive, Right.MANAGE, RedriveIn, _STARTED, [KEY]),
    Route("GET", _TASKS, list_redrives, Right.LOOK, None, {200: RedrivesOut}, [CONSISTENCY]),
    Route("GET", _TASK, get_redrive, Right.LOOK, None, {200: RedriveOut}, [CONSISTENCY]),
    Route("DELETE", _TASK, cancel_redrive, Right.MANAGE, None, {200: RedriveOut}, [KEY]),
    Route("POST", f"{_TASK}/undo", undo_redrive, Right.MANAGE, UndoIn, {201: RedriveOut}, [KEY]),
)
