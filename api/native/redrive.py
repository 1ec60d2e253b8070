"""Routes that group dead letters by reason, and that start, inspect, cancel and undo redrive tasks."""

import json
from collections import Counter
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.access.audit import note_no_change
from trimaran.api.http.fields import Count, Id, Time, describe, ref
from trimaran.api.http.problem import Problem, invalid, out_of_range, refused
from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.request import (
    MESSAGE_ID_MAX,
    RequestBody,
)
from trimaran.api.http.times import timestamp
from trimaran.api.input.effects import EffectOut
from trimaran.api.input.losses import stored_count
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect
from trimaran.api.management.parameters import AfterId
from trimaran.api.management.plans import Plan
from trimaran.api.management.reading import look_up
from trimaran.api.native.bulk import AsOfIn, AsOfOut, format_boundary, parse_boundary, read_boundary
from trimaran.api.native.filters import read_filter
from trimaran.api.openapi.examples import AT, Example
from trimaran.api.openapi.route import Section
from trimaran.storage.base.wording import counted
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.levels import TYPE_GROUPS_LEVEL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.bulk import Boundary
from trimaran.storage.operations.messages import ExplainMessage
from trimaran.storage.operations.queues import GetQueue, QueueInfo
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    DeadLetterGroup,
    GetRedrive,
    GroupByTask,
    GroupDeadLetters,
    ListRedrives,
    PreviewRedrive,
    RedriveTask,
    RetryDeadLetter,
    SelectiveRedrivePreview,
    StartRedrive,
    TaskGroups,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.queries.redrive import joined
from trimaran.storage.records import Redrive, RedriveFilter
from trimaran.storage.records.tasks import Selection, SelectiveRedrive
from trimaran.storage.rights import Right
from trimaran.storage.settings import QUEUE_NAME, Rate, rate_out_of_range

SCANS_MAX = 100
"""Maximum number of scans for one preview or grouping request. A further request continues where it stopped."""
GROUPS_MAX = 1000
"""Number of groups after which a response ends. The last scan may add more."""

_GroupBy = Literal["reason", "reason_type", "task"]
_FILTERS_ON: dict[str, FilterScope] = {"dead": "attributes", "attributes": "attributes", "body": "body"}


_Filter = Annotated[msgspec.Raw, describe(type="object")]
_Dead = Annotated[
    msgspec.Raw,
    describe("A filter on queue, task, reason, reason_type, attempts, consumer, sent_ms, given_up_ms.", type="object"),
]
_LastId = Annotated[
    int,
    msgspec.Meta(ge=0, le=MESSAGE_ID_MAX),
    describe("The highest id to move. Use the `after` of an incomplete dry run to move only what it has scanned."),
]
_Skipped = Annotated[
    Count,
    describe(
        "Matching messages that stay because they are not dead letters, or the key may not send to their source queue. "
        "A message that is too complex for the filter counts too."
    ),
]


class DeadFilterIn(RequestBody):
    """Filters for dead letters (docs/use/topics.md): on the circumstances of their failure, on their attributes, and
    on their bodies. All given filters must match.
    """

    dead: _Dead | UnsetType = UNSET
    attributes: _Filter | UnsetType = UNSET
    body: _Filter | UnsetType = UNSET


class UndoIn(RequestBody):
    """A rate limit for moving messages back."""

    rate: Rate | None = None


class RedriveIn(UndoIn):
    """The dead letters to move, and their destination."""

    to: Annotated[str | None, describe("The destination. By default each message returns to its source queue.")] = None
    filter: DeadFilterIn | None = None
    dry_run: Annotated[bool, describe("Count the messages that would be moved, and move nothing.")] = False
    after: Annotated[int, describe("Continue an incomplete dry run after this id.", minimum=0)] = 0
    as_of: AsOfIn | None = None
    last_id: _LastId | None = None
    include_ready: Annotated[bool, describe("With `to`: also move ready messages that are not dead letters.")] = False


class RetriedOut(msgspec.Struct):
    """Where a retried dead letter is now."""

    queue: Annotated[str, describe("Its source queue.")]
    message_id: Annotated[Id, describe("Its id there. The id stays the same only if it never left that queue.")]


class CauseOut(msgspec.Struct):
    """Why a task stopped."""

    code: str
    title: str
    remedy: str
    queue: str | UnsetType = UNSET


class RedriveOut(msgspec.Struct, kw_only=True):
    """A task that moves dead letters, or moves them back."""

    task: Id
    queue: str
    state: Annotated[str, describe(enum=["running", "done", "cancelled", "stopped"])]
    messages: Annotated[
        Count, describe("Messages in the queue at the start. For an undo, the messages that were moved.")
    ]
    looked: Annotated[Count, describe("Messages scanned so far.")]
    moved: Count
    held: Annotated[Count, describe("Matching messages that were skipped because they were leased.")]
    skipped: _Skipped | UnsetType = UNSET
    started: Time
    ended: Time | UnsetType = UNSET
    undoes: Id | UnsetType = UNSET
    to: str | UnsetType | None = UNSET
    filter: dict[str, Any] | UnsetType = UNSET
    destinations: dict[str, Count] | UnsetType = UNSET
    rate: Annotated[dict[str, int], describe(**ref("Rate"))] | UnsetType = UNSET
    cause: CauseOut | UnsetType = UNSET


class RedrivesOut(msgspec.Struct):
    """A queue's latest tasks, newest first."""

    tasks: list[RedriveOut]


class PreviewOut(msgspec.Struct):
    """The messages that a redrive would move."""

    dry_run: bool
    looked: Count
    held: Count
    destinations: dict[str, Count]
    complete: bool
    after: Count
    skipped: _Skipped
    as_of: AsOfOut
    effects: Annotated[list[EffectOut], describe("The moves, and the queues at which the redrive would stop.")]


class DeadGroupOut(msgspec.Struct):
    """Dead letters with the same source queue and reason."""

    reason: Annotated[str, describe("The reason, or its type if the letters are grouped by reason_type or task.")]
    queue: str
    count: Id
    first_id: Id
    last_id: Id
    first_given_up: Time
    last_given_up: Time
    example: Annotated[str, describe("If `reason` is a type, the whole reason of last_id.")] | UnsetType = UNSET
    task: Annotated[str, describe("In a group by task, its name; empty for other messages.")] | UnsetType = UNSET


class DeadLettersOut(msgspec.Struct):
    """Groups of dead letters, largest first."""

    groups: list[DeadGroupOut]
    complete: Annotated[bool, describe("If false, request again with `after`, and add up the counts.")]
    after: Count


# --- requests ---------------------------------------------------------------------------------------------------------


def _filter(call: Call, given: DeadFilterIn | None) -> RedriveFilter:
    """Validate the filters. Raises `Problem` with the position of the error."""
    texts: dict[str, str] = {}
    for name, on in _FILTERS_ON.items():
        raw = UNSET if given is None else getattr(given, name)
        if raw is not UNSET:
            texts[name] = read_filter(call.body_type, raw, on, f"$.filter.{name}")
    return RedriveFilter(**texts)


def _checked_rate(rate: Rate | None) -> Rate | None:
    wrong = None if rate is None else rate_out_of_range("rate", rate)
    if wrong is not None:
        field, lowest, highest = wrong
        raise out_of_range(f"$.{field}", lowest, highest)
    return rate


def _problem(refusal: Refused) -> Problem:
    problem = refused(refusal)
    if refusal.code in (refusals.REDRIVE_TO_NOT_FOUND, refusals.REDRIVE_TO_KIND):
        problem.document["field"] = "$.to"
    if refusal.detail:
        subject = "task" if refusal.code == refusals.REDRIVE_RUNNING else "queue"
        problem.document["detail"] += f" The {subject} is {refusal.detail}."
    return problem


# --- responses --------------------------------------------------------------------------------------------------------


def _task(call: Call, task: RedriveTask) -> RedriveOut:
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
    if isinstance(redrive, SelectiveRedrive):
        out.skipped = redrive.skipped
    if redrive.ended_ms:
        out.ended = timestamp(redrive.ended_ms)
    if redrive.undoes:
        out.undoes = redrive.undoes
    else:
        out.to = redrive.to or None
        if call.grant.may(Right.READ, task.queue):  # a filter quotes reasons and bodies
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


def _group(group: DeadLetterGroup, task: str | UnsetType, reason: str, by: str) -> DeadGroupOut:
    example = UNSET if by == "reason" else group.reason
    times = timestamp(group.first_ms), timestamp(group.last_ms)
    return DeadGroupOut(reason, group.queue, group.count, group.first_id, group.last_id, *times, example, task)


# --- handlers ---------------------------------------------------------------------------------------------------------


@action("POST /v1/queues/{queue}/redrive", Right.MANAGE, status={RedriveOut: 201, PreviewOut: 200})
async def start_redrive(call: Call, queue: str, body: RedriveIn) -> Plan[RedriveOut | PreviewOut]:
    """Start a redrive task, or do a dry run."""
    if body.to is not None and not QUEUE_NAME.fullmatch(body.to):
        raise invalid("$.to", "not a valid queue name", "Name a queue, or omit it to use each message's source.", 80)
    if body.include_ready and body.to is None:
        raise invalid("$.include_ready", "needs a destination", "Name one in `to`, or omit it.")
    selection: Selection = "with_ready" if body.include_ready else "dead_letters"
    wanted = _filter(call, body.filter)
    rate = _checked_rate(body.rate)
    boundary = parse_boundary(body.as_of, "$.as_of")
    preview = PreviewRedrive(queue, body.to or "", wanted, body.after, selection=selection)
    if body.dry_run:
        note_no_change(call.request)
        if body.last_id is not None:
            raise invalid("$.last_id", "cannot be combined with dry_run", "Omit one of them.")
        if not 0 <= body.after <= MESSAGE_ID_MAX:
            raise invalid(
                "$.after", f"from 0 to {MESSAGE_ID_MAX} is allowed", "Use the value from the previous response."
            )
        return Plan.of_steps(partial(_preview, call, preview, boundary))
    if body.after:
        raise invalid("$.after", "is only valid in a dry run", "Omit it, or set dry_run.")
    start = StartRedrive(queue, body.to or "", wanted, rate, last_id=body.last_id, selection=selection)
    if boundary is not None:
        last_id = boundary.last_id if body.last_id is None else min(body.last_id, boundary.last_id)
        start = msgspec.structs.replace(start, last_id=last_id, as_of_ms=boundary.at_ms)
    effects = await _effects(call, await _preview(call, preview, boundary)) if call.shows_effects else []
    return Plan(start, partial(_task, call), effects, as_problem=_problem)


async def _preview(call: Call, wanted: PreviewRedrive, boundary: Boundary | None) -> PreviewOut:
    boundary = boundary or await read_boundary(call, wanted.queue)
    as_of = format_boundary(boundary)
    wanted = msgspec.structs.replace(wanted, as_of_ms=boundary.at_ms)
    looked = held = skipped = 0
    destinations: Counter[str] = Counter()
    for _ in range(SCANS_MAX):
        found = await call.run(wanted)
        looked += found.looked
        held += found.held
        assert isinstance(found, SelectiveRedrivePreview)
        skipped += found.skipped
        destinations.update(found.destinations)
        if found.complete:
            break
        wanted = msgspec.structs.replace(wanted, after=found.upto)
    counts = dict(sorted(destinations.items()))
    out = PreviewOut(True, looked, held, counts, found.complete, found.upto, skipped, as_of, [])
    return msgspec.structs.replace(out, effects=[each.document() for each in await _effects(call, out)])


async def _effects(call: Call, preview: PreviewOut) -> list[Effect]:
    effects = []
    for name, count in preview.destinations.items():
        resource = f"queue:{name}"
        amount = counted(count, "message") if preview.complete else f"at least {counted(count, 'message')}"
        effects.append(Effect("messages-moved", resource, f"moves {amount} to the queue {name}", extent=count))
        if call.grant.may(Right.LOOK, name) and (cause := _obstacle(await look_up(call, name, GetQueue(name)), count)):
            effects.append(Effect("redrive-stopped", resource, f"stops at the queue {name}, which {cause}"))
    return effects


def _obstacle(queue: QueueInfo | None, count: int) -> str:
    """Say why a queue cannot take `count` messages; empty if it can, or if that depends on their sizes."""
    if queue is None:
        return "does not exist"
    settings = queue.settings
    stored = queue.ready if settings.count_only_ready else stored_count(msgspec.structs.asdict(queue))
    capacity = max(0, settings.messages_max - stored) if settings.messages_max else count
    if not capacity or 0 < settings.bytes_max <= queue.bytes:
        return "is full"
    return f"can take only {counted(capacity, 'message')}" if capacity < count else ""


@action("POST /v1/queues/{queue}/messages/{message_id}/retry", Right.MANAGE)
async def retry_dead_letter(call: Call, queue: str, message_id: int) -> Plan[RetriedOut]:
    """Move one dead letter back to its source queue, with its attempts reset."""
    retry = RetryDeadLetter(queue, message_id)
    return Plan(
        retry,
        lambda retried: RetriedOut(retried.queue, retried.message_id),
        as_problem=partial(_retry_problem, retry),
        subject=ExplainMessage(queue, message_id),
    )


def _retry_problem(retry: RetryDeadLetter, refusal: Refused) -> Problem:
    problem = refused(refusal)
    if refusal.detail:
        problem.document["detail"] += f" It is {refusal.detail}."
    if refusal.code == refusals.REDRIVE_TO_NOT_FOUND:
        problem.document["remedy"] = "Create the source queue again, or redrive the dead letters to another queue."
    elif refusal.code == refusals.MESSAGE_NOT_FOUND:
        problem.document["remedy"] = "Use the queue that holds the dead letter now, and its id in that queue."
    elif refusal.code == refusals.RETRY_FORBIDDEN:
        problem.document["remedy"] += f" `trimaran message show {retry.queue} {retry.message_id}` names the queue."
    return problem


@action("GET /v1/queues/{queue}/redrive", Right.LOOK, local=True)
async def list_redrives(call: Call, queue: str) -> RedrivesOut:
    """List a queue's latest redrive tasks, newest first."""
    return RedrivesOut([_task(call, task) for task in (await call.run(ListRedrives(queue))).tasks])


@action("GET /v1/queues/{queue}/redrive/{task}", Right.LOOK, local=True)
async def get_redrive(call: Call, queue: str, task: int) -> RedriveOut:
    """Get a redrive task's progress or result."""
    return _task(call, await call.run(GetRedrive(queue, task)))


@action("DELETE /v1/queues/{queue}/redrive/{task}", Right.MANAGE)
async def cancel_redrive(call: Call, queue: str, task: int) -> Plan[RedriveOut]:
    """Cancel a redrive task. Messages that it has moved stay moved."""
    return Plan(CancelRedrive(queue, task), partial(_task, call), subject=GetRedrive(queue, task))


@action("POST /v1/queues/{queue}/redrive/{task}/undo", Right.MANAGE, status=201)
async def undo_redrive(call: Call, queue: str, task: int, body: UndoIn) -> Plan[RedriveOut]:
    """Start a task that moves redriven messages back, unless they have been received since."""
    undo = StartRedrive(queue, rate=_checked_rate(body.rate), undo=task)
    return Plan(undo, partial(_task, call), as_problem=_problem, subject=GetRedrive(queue, task))


@action("GET /v1/queues/{queue}/dead-letters", Right.READ, local=True)
async def group_dead_letters(
    call: Call, queue: str, group_by: _GroupBy = "reason", after: AfterId = 0
) -> DeadLettersOut:
    """Count a queue's dead letters, grouped by reason, by type of reason, or by task and type of reason.

    The largest group comes first.
    """
    level = call.router.level_for(queue)
    by_type = group_by == "reason_type" and level >= TYPE_GROUPS_LEVEL
    scan = GroupByTask if group_by == "task" else partial(GroupDeadLetters, by_type=by_type)
    groups: dict[tuple[str | UnsetType, str, str], DeadLetterGroup] = {}
    for _ in range(SCANS_MAX):
        found = await call.run(scan(queue, after))
        for position, group in enumerate(found.groups):
            task = found.tasks[position] if isinstance(found, TaskGroups) else UNSET
            key = task, group.reason if group_by == "reason" else reason_type(group.reason, level), group.queue
            groups[key] = joined(groups[key], group) if key in groups else group
        after = found.upto
        if found.complete or len(groups) >= GROUPS_MAX:
            break
    listed = [_group(group, task, reason, group_by) for (task, reason, _), group in groups.items()]
    listed.sort(key=lambda group: (-group.count, group.first_id))
    return DeadLettersOut(listed, found.complete, after)


# Values for the examples.
_NO_WIND = {"dead": {"reason": ["no wind"]}}
_COMPLETE = {"complete": True, "after": 1}
_GROUP = {
    "reason": "no wind",
    "queue": "trips",
    "count": 1,
    "first_id": 1,
    "last_id": 1,
    "first_given_up": AT,
    "last_given_up": AT,
}
_PREVIEW = {
    "dry_run": True,
    "looked": 1,
    "held": 0,
    "skipped": 0,
    "destinations": {"trips": 1},
    **_COMPLETE,
    "as_of": "1700000000000-1",
    "effects": [Effect("messages-moved", "queue:trips", "moves 1 message to the queue trips").document()],
}
_RUNNING = {
    "task": 3,
    "queue": "dead",
    "state": "running",
    "messages": 1,
    "looked": 0,
    "moved": 0,
    "held": 0,
    "skipped": 0,
    "started": AT,
    "to": None,
    "filter": _NO_WIND,
    "destinations": {},
    "rate": {"messages": 100, "per_ms": 1000, "burst": 0},
}

ROUTES = Section.DEAD_LETTERS.routes(
    group_dead_letters.route,
    Example("/v1/queues/dead/dead-letters?group_by=reason", response={"groups": [_GROUP], **_COMPLETE}),
    retry_dead_letter.route,
    Example("/v1/queues/dead/messages/1/retry", response={"queue": "trips", "message_id": 2}),
    start_redrive.route,
    Example("/v1/queues/dead/redrive", {"filter": _NO_WIND, "rate": {"messages": 100}}, 201, _RUNNING),
    Example("/v1/queues/dead/redrive", {"filter": _NO_WIND, "dry_run": True}, response=_PREVIEW),
    list_redrives.route,
    Example("/v1/queues/dead/redrive"),
    get_redrive.route,
    Example("/v1/queues/dead/redrive/1"),
    cancel_redrive.route,
    Example("/v1/queues/dead-mails/redrive/2"),
    undo_redrive.route,
    Example("/v1/queues/dead/redrive/1/undo", {}, 201),
)
