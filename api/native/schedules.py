"""Routes for schedules, which send messages by a cron expression or at an interval."""

from math import inf
from typing import Annotated, Any, Literal, NotRequired, TypedDict, cast

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import MessageIn, PackedMessageIn, decode_message, encode_message
from trimaran.api.gateway.message_options import read_runs
from trimaran.api.http.encoder import ChunkedJson, encode_list
from trimaran.api.http.fields import Count, Id, QueueName, RoutingKey, Time, TopicName, describe
from trimaran.api.http.problem import invalid, out_of_range
from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.request import RequestBody
from trimaran.api.http.times import timestamp
from trimaran.api.management import plans
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.parameters import After, Limit
from trimaran.api.management.reading import look_up
from trimaran.api.native.problems.interruptions import stopped_resources
from trimaran.api.native.stops import StoppedOut, stopped_out
from trimaran.api.openapi.examples import AT, Example
from trimaran.api.openapi.route import Section
from trimaran.cluster.leader.cron import unwrap_ranges
from trimaran.cluster.leader.schedules import next_times, timing_of
from trimaran.common.cron_syntax import ScheduleError, canonical_zone
from trimaran.storage.block import StoredMessage
from trimaran.storage.levels import REFERENCES_LEVEL
from trimaran.storage.limits import (
    CRON_CHARACTERS_MAX,
    OPERATION_BYTES_MAX,
    ROUTING_CHARACTERS_MAX,
    SCHEDULE_EVERY_MS_MAX,
    SCHEDULE_EVERY_MS_MIN,
    SCHEDULE_MESSAGE_BYTES_MAX,
    TIME_ZONE_CHARACTERS_MAX,
)
from trimaran.storage.operations.authorities import Interruption
from trimaran.storage.operations.schedules import (
    DeleteSchedule,
    GetSchedule,
    ListSchedules,
    PauseSchedule,
    PutSchedule,
    SchedulePut,
)
from trimaran.storage.options import Options, Plan
from trimaran.storage.records import Schedule
from trimaran.storage.records.tasks import DESTINATION_DELETED
from trimaran.storage.rights import Right
from trimaran.storage.roles import SCHEDULES
from trimaran.storage.settings import QUEUE_NAME, TOPIC_NAME

NEXT_OCCURRENCES = 5
"""Number of upcoming occurrences returned for a single schedule. A list returns one for each schedule."""

_LIMITS = {"cron": CRON_CHARACTERS_MAX, "time_zone": TIME_ZONE_CHARACTERS_MAX}


_RoutingKey = Annotated[RoutingKey, describe("Only with a topic.")]
_Cron = Annotated[str, describe("Five fields, or six with seconds in front.", maxLength=CRON_CHARACTERS_MAX)]
_Interval = Annotated[int, describe(minimum=SCHEDULE_EVERY_MS_MIN, maximum=SCHEDULE_EVERY_MS_MAX)]
_TimeZone = Annotated[str, describe("An IANA time zone for the cron expression. Defaults to UTC.")]
_Overlap = Literal["allow", "skip"]
_CatchUp = Literal["none", "one", "all"]


class _Plan(RequestBody):
    """A schedule's timing and destination."""

    queue: QueueName | UnsetType = UNSET
    topic: TopicName | UnsetType = UNSET
    routing_key: _RoutingKey | UnsetType = UNSET
    cron: _Cron | UnsetType = UNSET
    every_ms: _Interval | UnsetType = UNSET
    time_zone: _TimeZone | UnsetType = UNSET
    overlap: _Overlap = "allow"
    catch_up: _CatchUp = "one"
    paused: Annotated[bool, describe("If omitted, a pause continues, unless a deletion caused it.")] | UnsetType = UNSET


class ScheduleIn(_Plan):
    """A schedule, and the message that it sends."""

    encoded_bytes_max = OPERATION_BYTES_MAX
    message: MessageIn | UnsetType = UNSET


class PackedScheduleIn(_Plan):
    """A schedule, and the message that it sends, in MessagePack."""

    message: PackedMessageIn | UnsetType = UNSET


class PauseIn(RequestBody):
    """Whether a schedule is paused."""

    paused: bool


class SchedulePutOut(msgspec.Struct):
    """A schedule that was created or replaced, and its next occurrences."""

    schedule: str
    changed: bool
    next: list[Time]


class LastOut(TypedDict):
    """The latest message that a schedule sent, and its occurrence."""

    occurrence: Time
    sent: Time
    message_id: Id


class ErrorOut(TypedDict):
    """Why a schedule's latest occurrence failed, or why the cluster has paused the schedule."""

    detail: str
    at: Time


class ScheduleOut(TypedDict):
    """A schedule's settings and status."""

    schedule: str
    cron: NotRequired[_Cron]
    time_zone: NotRequired[_TimeZone]
    every_ms: NotRequired[_Interval]
    queue: NotRequired[str]
    topic: NotRequired[str]
    routing_key: NotRequired[_RoutingKey]
    message: Annotated[dict[str, Any], describe("The message, in the form that a PUT accepts.")]
    overlap: _Overlap
    catch_up: _CatchUp
    paused: bool
    destination_deleted: NotRequired[Annotated[bool, describe("True if its destination's deletion has paused it.")]]
    created: Time
    next: Annotated[list[Time], describe("The next occurrences to send; empty while paused.")]
    sent: Count
    skipped: Annotated[Count, describe("Occurrences skipped because of `overlap`, or as duplicates.")]
    changed: NotRequired[Time]
    last: NotRequired[LastOut]
    last_skipped: NotRequired[Time]
    last_missed: NotRequired[Annotated[Time, describe("The start of the latest run of missed occurrences.")]]
    last_error: NotRequired[ErrorOut]
    stopped: NotRequired[StoppedOut]


class SchedulesOut(TypedDict):
    """Schedules, ordered by name."""

    schedules: list[ScheduleOut]


# --- requests ---------------------------------------------------------------------------------------------------------


async def read_schedule(call: Call, name: str, body: ScheduleIn | PackedScheduleIn) -> PutSchedule:
    """Validate a request that creates or replaces a schedule. Raises `Problem`."""
    plan = _plan(body)
    if body.paused is UNSET and await _stays_paused(call, name):
        plan = msgspec.structs.replace(plan, paused=True)
    return PutSchedule(name, plan, by_program=call.is_from_program)


async def _stays_paused(call: Call, name: str) -> bool:
    """Whether someone has paused a schedule. A pause by a deletion ends when the schedule is declared again."""
    if call.router.level_for(name) < REFERENCES_LEVEL:  # the last release's `apply` resumes by omitting `paused`
        return False
    found = await look_up(call, name, GetSchedule(name), SCHEDULES)
    return found is not None and found.schedule.plan.paused and found.schedule.error != DESTINATION_DELETED


def _plan(params: ScheduleIn | PackedScheduleIn) -> Plan:
    """Validate the request and build its plan. Raises `Problem`."""
    _check_timing(params)
    _check_target(params)
    body, properties, options = _message(params)
    plan = Plan(
        "" if params.queue is UNSET else params.queue,
        body,
        properties,
        options,
        cron="" if params.cron is UNSET else params.cron,
        every_ms=0 if params.every_ms is UNSET else params.every_ms,
        time_zone="UTC" if params.time_zone is UNSET else canonical_zone(params.time_zone),
        overlap=params.overlap,
        catch_up=params.catch_up,
        paused=params.paused is True,
        topic="" if params.topic is UNSET else params.topic,
        routing_key="" if params.routing_key is UNSET else params.routing_key,
    )
    try:
        plan = msgspec.structs.replace(plan, cron=unwrap_ranges(plan.cron))
        timing_of(plan)
    except ScheduleError as error:
        too_long = len(getattr(plan, error.field)) > _LIMITS.get(error.field, inf)
        limit = _LIMITS[error.field] if too_long else None
        detail = f"character {error.position + 1}: {error.reason}" if error.field == "cron" else error.reason
        raise invalid(f"$.{error.field}", detail, "See docs/use/schedules.md for the syntax.", limit) from None
    return plan


def _check_timing(params: _Plan) -> None:
    if params.cron is UNSET and params.every_ms is UNSET:
        raise invalid("$.cron", "a schedule needs cron or every_ms", "Send one of them.")
    if params.cron == "":
        raise invalid("$.cron", "the cron expression is empty", 'Write five fields: "0 9 * * MON-FRI".')
    if params.every_ms is not UNSET:
        if params.cron is not UNSET:
            raise invalid("$.every_ms", "cannot be combined with cron", "Send only one of them.")
        if params.time_zone is not UNSET:
            raise invalid("$.time_zone", "does not apply to an interval", "Omit it.")
        if not SCHEDULE_EVERY_MS_MIN <= params.every_ms <= SCHEDULE_EVERY_MS_MAX:
            limit = SCHEDULE_EVERY_MS_MIN if params.every_ms < SCHEDULE_EVERY_MS_MIN else SCHEDULE_EVERY_MS_MAX
            raise out_of_range("$.every_ms", SCHEDULE_EVERY_MS_MIN, SCHEDULE_EVERY_MS_MAX, limit)


def _check_target(params: _Plan) -> None:
    if params.topic is UNSET:
        if params.routing_key is not UNSET:
            raise invalid("$.routing_key", "a routing key needs a topic", "Name a topic, or omit the routing key.")
        if params.queue is UNSET or not QUEUE_NAME.fullmatch(params.queue):
            raise invalid("$.queue", "a valid queue name is required", "Name a queue or a topic as the destination.")
        return
    if params.queue is not UNSET:
        raise invalid("$.topic", "cannot be combined with queue", "Send only one of them.")
    if not TOPIC_NAME.fullmatch(params.topic):
        raise invalid("$.topic", "not a valid topic name", "Use the name of an existing topic.")
    if params.overlap == "skip":
        raise invalid("$.overlap", "skip is not supported for topics", "Omit it, or send to a queue.")
    if params.routing_key is not UNSET and len(params.routing_key) > ROUTING_CHARACTERS_MAX:
        detail = f"must have at most {ROUTING_CHARACTERS_MAX} characters"
        raise invalid("$.routing_key", detail, "Shorten it.", ROUTING_CHARACTERS_MAX)


def _message(params: ScheduleIn | PackedScheduleIn) -> tuple[bytes, bytes, Options]:
    """Return the body, properties and options of the schedule's message. Raises `Problem`."""
    message = params.message
    field = "$.message"
    if message is UNSET:
        raise invalid(field, "a schedule needs a message", "Give it a body.")
    if message.at is not UNSET:
        raise invalid(f"{field}.at", "a scheduled message cannot have a fixed due time", "Use delay_ms, or omit it.")
    body, properties = encode_message(message, field)
    if len(body) + len(properties) > SCHEDULE_MESSAGE_BYTES_MAX:
        detail = f"body and attributes may have at most {SCHEDULE_MESSAGE_BYTES_MAX} bytes"
        raise invalid(field, detail, "Send a reference instead.", SCHEDULE_MESSAGE_BYTES_MAX, 413)
    runs = read_runs([message], [field])
    return body, properties, runs[0].options if runs else Options()


# --- responses --------------------------------------------------------------------------------------------------------


def plan_out(plan: Plan, *, raw: bool) -> dict[str, Any]:
    """Return a schedule's settings and message as response fields. `raw`: the response format supports bytes."""
    timing = {"cron": plan.cron, "time_zone": plan.time_zone} if plan.cron else {"every_ms": plan.every_ms}
    target = {"queue": plan.queue} if plan.queue else {"topic": plan.topic, "routing_key": plan.routing_key}
    return {
        **timing,
        **target,
        "message": _message_of(plan, raw=raw),
        "overlap": plan.overlap,
        "catch_up": plan.catch_up,
        "paused": plan.paused,
    }


def _schedule(schedule: Schedule, shown: int, stopped: dict[str, Interruption], *, raw: bool) -> ScheduleOut:
    """Return a schedule as a response object."""
    out = {
        "schedule": schedule.name,
        **plan_out(schedule.plan, raw=raw),
        "created": timestamp(schedule.created_ms),
        "next": _times(schedule, shown),
        "sent": schedule.sent,
        "skipped": schedule.skipped,
    }
    if schedule.changed_ms:
        out["changed"] = timestamp(schedule.changed_ms)
    if schedule.sent:
        out["last"] = {
            "occurrence": timestamp(schedule.last_ms),
            "sent": timestamp(schedule.last_sent_ms),
            "message_id": schedule.last_id,
        }
    if schedule.skipped:
        out["last_skipped"] = timestamp(schedule.skipped_ms)
    if schedule.missed_ms:
        out["last_missed"] = timestamp(schedule.missed_ms)
    if stop := stopped.get(f"schedule:{schedule.name}"):
        out["stopped"] = stopped_out(stop)
    if schedule.error == DESTINATION_DELETED:
        detail = f"Paused, because its {'queue' if schedule.plan.queue else 'topic'} was deleted"
        out |= {"destination_deleted": True, "last_error": {"detail": detail, "at": timestamp(schedule.error_ms)}}
    elif schedule.error:
        _, detail, _ = REFUSALS.get(schedule.error, (0, schedule.error, ""))
        out["last_error"] = {"detail": detail, "at": timestamp(schedule.error_ms)}
    return cast("ScheduleOut", out)


def _times(schedule: Schedule, count: int) -> list[str]:
    return [timestamp(at_ms) for at_ms in next_times(schedule, count)]


def _message_of(plan: Plan, *, raw: bool) -> dict[str, Any]:
    """Return the schedule's message in the form that a PUT accepts."""
    options = plan.options
    plain = Options()
    out = decode_message(StoredMessage(memoryview(plan.body + plan.properties), len(plan.body)), raw=raw)
    for name in ("priority", "group", "key", "delay_ms", "ttl_ms", "dedup_id", "producer", "unique"):
        if getattr(options, name) != getattr(plain, name):
            out[name] = getattr(options, name)
    return out


# --- routes -----------------------------------------------------------------------------------------------------------


@action("PUT /v1/schedules/{schedule}", Right.MANAGE, creates=True, has_owner=True)
async def put_schedule(call: Call, schedule: str, body: ScheduleIn | PackedScheduleIn) -> plans.Plan[SchedulePutOut]:
    """Create or replace a schedule. Messages that it has already sent stay."""
    operation = await read_schedule(call, schedule, body)

    def finish(put: SchedulePut) -> SchedulePutOut:
        stored = Schedule(schedule, operation.plan, 0, 0, next_ms=put.next_ms, after_ms=put.after_ms)
        return SchedulePutOut(schedule, put.changed, _times(stored, NEXT_OCCURRENCES))

    return plans.Plan(operation, finish)


@action("GET /v1/schedules", Right.READ_SCHEDULES, local=True)
async def list_schedules(call: Call, limit: Limit = 100, after: After = "") -> SchedulesOut | ChunkedJson:
    """List schedules by name."""
    found = await call.run(ListSchedules(after, limit))
    stopped = await stopped_resources(call.request)
    schedules = [_schedule(schedule, 1, stopped, raw=call.is_binary) for schedule in found.schedules]
    return {"schedules": schedules} if call.is_binary else await encode_list("schedules", map(dict, schedules))


@action("GET /v1/schedules/{schedule}", Right.READ_SCHEDULES, local=True)
async def get_schedule(call: Call, schedule: str) -> ScheduleOut:
    """Get a schedule's settings and status."""
    found = await call.run(GetSchedule(schedule))
    stopped = await stopped_resources(call.request, f"schedule:{schedule}")
    return _schedule(found.schedule, NEXT_OCCURRENCES, stopped, raw=call.is_binary)


@action("PATCH /v1/schedules/{schedule}", Right.MANAGE)
async def pause_schedule(call: Call, schedule: str, body: PauseIn) -> plans.Plan[None]:
    """Pause or resume a schedule, without changing its other settings."""
    return plans.Plan(PauseSchedule(schedule, body.paused), subject=GetSchedule(schedule))


@action("DELETE /v1/schedules/{schedule}", Right.MANAGE)
async def delete_schedule(call: Call, schedule: str) -> plans.Plan[None]:
    """Delete a schedule."""
    return plans.Plan(DeleteSchedule(schedule), subject=GetSchedule(schedule))


# Values for the examples.
_DAILY = {
    "cron": "0 9 * * MON-FRI",
    "time_zone": "Europe/Berlin",
    "queue": "mails",
    "message": {"body": "news", "attributes": {"to": "crew"}},
    "catch_up": "none",
}
_MORNINGS = [f"2023-11-{day}T08:00:00.000Z" for day in (15, 16, 17, 20, 21)]
_STATE = {"overlap": "allow", "paused": False, "created": AT, "next": _MORNINGS, "sent": 0, "skipped": 0}
_NEVER = {
    "type": "urn:trimaran:invalid-request",
    "title": "The request is not valid",
    "status": 400,
    "detail": "$.cron: character 5: this never fires: no month has such a day",
    "field": "$.cron",
    "remedy": "See docs/use/schedules.md for the syntax.",
}

ROUTES = Section.SCHEDULES.routes(
    list_schedules.route,
    Example("/v1/schedules?limit=10"),
    put_schedule.route,
    Example("/v1/schedules/reminder", _DAILY, 201, {"schedule": "reminder", "changed": True, "next": _MORNINGS}),
    Example("/v1/schedules/leap", {"cron": "0 0 30 2 *", "queue": "mails", "message": {"body": "never"}}, 400, _NEVER),
    get_schedule.route,
    Example("/v1/schedules/digest", response={"schedule": "digest", **_DAILY, **_STATE}),
    pause_schedule.route,
    Example("/v1/schedules/digest", {"paused": True}, 204),
    delete_schedule.route,
    Example("/v1/schedules/digest", status=204),
)
