"""Schedules: messages that are sent at times, by cron expressions or intervals."""

from __future__ import annotations

from math import inf
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.encoder import in_pieces
from trimaran.api.http.fields import Count, Id, QueueName, RoutingKey, Time, TopicName, said
from trimaran.api.http.problem import REFUSALS, SERVER, invalid, out_of_range
from trimaran.api.http.request import Wish, answer, integer, read, read_either, wants_msgpack
from trimaran.api.http.times import timestamp
from trimaran.api.native.message_format import MessageIn, PackedMessageIn, decode_part, encode_message
from trimaran.api.native.message_options import read_runs
from trimaran.api.native.submit import query, submit
from trimaran.api.openapi.route import CONSISTENCY, KEY, PAGE, Route, put_answers
from trimaran.cluster.leader.cron import ScheduleError, canonical_zone, unwrap_ranges
from trimaran.cluster.leader.schedules import next_times, timing_of
from trimaran.storage.block import StoredMessage
from trimaran.storage.limits import (
    CRON_CHARACTERS_MAX,
    OPERATION_BYTES_MAX,
    ROUTING_CHARACTERS_MAX,
    SCHEDULE_EVERY_MS_MAX,
    SCHEDULE_EVERY_MS_MIN,
    SCHEDULE_MESSAGE_BYTES_MAX,
    TIME_ZONE_CHARACTERS_MAX,
)
from trimaran.storage.operations.schedules import (
    DeleteSchedule,
    GetSchedule,
    ListSchedules,
    PauseSchedule,
    PutSchedule,
)
from trimaran.storage.options import SCHEDULE_NAME, Options, Plan
from trimaran.storage.records import Schedule
from trimaran.storage.settings import QUEUE_NAME, TOPIC_NAME

NEXT_SHOWN = 5
"""Times to come that are shown of one schedule; of each in a list it is one."""

_LIMITS = {"cron": CRON_CHARACTERS_MAX, "time_zone": TIME_ZONE_CHARACTERS_MAX}


_RoutingKey = Annotated[RoutingKey, said("For a topic.")]
_Cron = Annotated[str, said("Five fields, or six with seconds in front.", maxLength=CRON_CHARACTERS_MAX)]
_Interval = Annotated[int, said(minimum=SCHEDULE_EVERY_MS_MIN, maximum=SCHEDULE_EVERY_MS_MAX)]
_TimeZone = Annotated[str, said("An IANA name, for cron; else it is UTC.")]
_Overlap = Literal["allow", "skip"]
_CatchUp = Literal["none", "one", "all"]


class _Plan(Wish):
    """When to send, and where to."""

    queue: QueueName | UnsetType = UNSET
    topic: TopicName | UnsetType = UNSET
    routing_key: _RoutingKey | UnsetType = UNSET
    cron: _Cron | UnsetType = UNSET
    every_ms: _Interval | UnsetType = UNSET
    time_zone: _TimeZone | UnsetType = UNSET
    overlap: _Overlap = "allow"
    catch_up: _CatchUp = "one"
    paused: bool = False


class ScheduleIn(_Plan):
    """A schedule, and the message that it sends."""

    wish_bytes_max = OPERATION_BYTES_MAX
    message: MessageIn | UnsetType = UNSET


class PackedScheduleIn(_Plan):
    """A schedule, and the message that it sends, in msgpack."""

    message: PackedMessageIn | UnsetType = UNSET


class PauseIn(Wish):
    """Whether a schedule is to wait."""

    paused: bool


class SchedulePutOut(msgspec.Struct):
    """A schedule that was put, and the times to come."""

    schedule: str
    changed: bool
    next: list[Time]


class LastOut(TypedDict):
    """The message that a schedule has sent last, and for which of its times."""

    occurrence: Time
    sent: Time
    message_id: Id


class ErrorOut(TypedDict):
    """Why a schedule could not send, the last time."""

    detail: str
    at: Time


class ScheduleOut(TypedDict):
    """A schedule, and what came of it."""

    schedule: str
    cron: NotRequired[_Cron]
    time_zone: NotRequired[_TimeZone]
    every_ms: NotRequired[_Interval]
    queue: NotRequired[str]
    topic: NotRequired[str]
    routing_key: NotRequired[_RoutingKey]
    message: Annotated[dict[str, Any], said("As it can be put again.")]
    overlap: _Overlap
    catch_up: _CatchUp
    paused: bool
    created: Time
    next: Annotated[list[Time], said("Times to come; none while it is paused.")]
    sent: Count
    skipped: Annotated[Count, said("Times left out because the message before was still there.")]
    changed: NotRequired[Time]
    last: NotRequired[LastOut]
    last_skipped: NotRequired[Time]
    last_missed: NotRequired[Annotated[Time, said("From when on times were left out, by catch_up, the last time.")]]
    last_error: NotRequired[ErrorOut]


class SchedulesOut(TypedDict):
    """Schedules in order of name."""

    schedules: list[ScheduleOut]


# --- reading ----------------------------------------------------------------------------------------------------------


def _name(request: web.Request) -> str:
    name = request.match_info["schedule"]
    if not SCHEDULE_NAME.fullmatch(name):
        raise invalid("schedule", "this is no name for a schedule", "Use 1 to 80 of A-Z a-z 0-9 _ and -.", 80)
    return name


def _plan(wish: ScheduleIn | PackedScheduleIn) -> Plan:
    """The plan that is asked for. Raises `Problem`."""
    _check_timing(wish)
    _check_target(wish)
    body, properties, options = _message(wish)
    plan = Plan(
        "" if wish.queue is UNSET else wish.queue,
        body,
        properties,
        options,
        cron="" if wish.cron is UNSET else wish.cron,
        every_ms=0 if wish.every_ms is UNSET else wish.every_ms,
        time_zone="UTC" if wish.time_zone is UNSET else canonical_zone(wish.time_zone),
        overlap=wish.overlap,
        catch_up=wish.catch_up,
        paused=wish.paused,
        topic="" if wish.topic is UNSET else wish.topic,
        routing_key="" if wish.routing_key is UNSET else wish.routing_key,
    )
    try:
        plan = msgspec.structs.replace(plan, cron=unwrap_ranges(plan.cron))
        timing_of(plan)
    except ScheduleError as error:
        too_long = len(getattr(plan, error.field)) > _LIMITS.get(error.field, inf)
        limit = _LIMITS[error.field] if too_long else None
        detail = f"character {error.position + 1}: {error.reason}" if error.field == "cron" else error.reason
        raise invalid(f"$.{error.field}", detail, "docs/use/schedules.md has the rules, and examples.", limit) from None
    return plan


def _check_timing(wish: _Plan) -> None:
    if wish.cron is UNSET and wish.every_ms is UNSET:
        raise invalid("$.cron", "a schedule has a cron or an every_ms", "Give one of them.")
    if wish.cron == "":
        raise invalid("$.cron", "this is no cron expression", 'Write five fields: "0 9 * * MON-FRI".')
    if wish.every_ms is not UNSET:
        if wish.cron is not UNSET:
            raise invalid("$.every_ms", "there is a cron as well", "Give one of them.")
        if wish.time_zone is not UNSET:
            raise invalid("$.time_zone", "an interval is the same in every time zone", "Leave it out.")
        if not SCHEDULE_EVERY_MS_MIN <= wish.every_ms <= SCHEDULE_EVERY_MS_MAX:
            limit = SCHEDULE_EVERY_MS_MIN if wish.every_ms < SCHEDULE_EVERY_MS_MIN else SCHEDULE_EVERY_MS_MAX
            raise out_of_range("$.every_ms", SCHEDULE_EVERY_MS_MIN, SCHEDULE_EVERY_MS_MAX, limit)


def _check_target(wish: _Plan) -> None:
    if wish.topic is UNSET:
        if wish.routing_key is not UNSET:
            raise invalid("$.routing_key", "only what is published has a routing key", "Name a topic, or leave it out.")
        if wish.queue is UNSET or not QUEUE_NAME.fullmatch(wish.queue):
            raise invalid("$.queue", "the name of a queue is needed", "Say where to send: a queue, or a topic.")
        return
    if wish.queue is not UNSET:
        raise invalid("$.topic", "there is a queue as well", "Give one of them.")
    if not TOPIC_NAME.fullmatch(wish.topic):
        raise invalid("$.topic", "this is no name for a topic", "Use the name of one that there is.")
    if wish.overlap == "skip":
        raise invalid("$.overlap", "a message that was published is in no one queue", "Leave it out, or name a queue.")
    if wish.routing_key is not UNSET and len(wish.routing_key) > ROUTING_CHARACTERS_MAX:
        detail = f"it has at most {ROUTING_CHARACTERS_MAX} characters"
        raise invalid("$.routing_key", detail, "Shorten it.", ROUTING_CHARACTERS_MAX)


def _message(wish: ScheduleIn | PackedScheduleIn) -> tuple[bytes, bytes, Options]:
    """Body, properties and options of the message. Raises `Problem`."""
    message, field = wish.message, "$.message"
    if message is UNSET:
        raise invalid(field, "a schedule needs a message", "Give it a body.")
    if message.at is not UNSET:
        raise invalid(f"{field}.at", "every message would be for the same time", "Use delay_ms, or leave it out.")
    body, properties = encode_message(message, field)
    if len(body) + len(properties) > SCHEDULE_MESSAGE_BYTES_MAX:
        detail = f"body and attributes have at most {SCHEDULE_MESSAGE_BYTES_MAX} bytes"
        raise invalid(field, detail, "Send a reference instead.", SCHEDULE_MESSAGE_BYTES_MAX, 413)
    runs = read_runs([message], [field])
    return body, properties, runs[0].options if runs else Options()


# --- telling ----------------------------------------------------------------------------------------------------------


def _schedule(schedule: Schedule, shown: int, *, raw: bool) -> dict[str, Any]:
    """A schedule as clients see it."""
    plan = schedule.plan
    timing = {"cron": plan.cron, "time_zone": plan.time_zone} if plan.cron else {"every_ms": plan.every_ms}
    target = {"queue": plan.queue} if plan.queue else {"topic": plan.topic, "routing_key": plan.routing_key}
    out = {
        "schedule": schedule.name,
        **timing,
        **target,
        "message": _message_of(plan, raw=raw),
        "overlap": plan.overlap,
        "catch_up": plan.catch_up,
        "paused": plan.paused,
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
    if schedule.trouble:
        _, detail, _ = REFUSALS.get(schedule.trouble, (0, schedule.trouble, ""))
        out["last_error"] = {"detail": detail, "at": timestamp(schedule.trouble_ms)}
    return out


def _times(schedule: Schedule, count: int) -> list[str]:
    return [timestamp(at_ms) for at_ms in next_times(schedule, count)]


def _message_of(plan: Plan, *, raw: bool) -> dict[str, Any]:
    """The message, in the form in which it can be put again."""
    options, plain = plan.options, Options()
    out = decode_part(StoredMessage(memoryview(plan.body + plan.properties), len(plan.body)), raw=raw)
    for name in ("priority", "group", "key", "delay_ms", "ttl_ms", "dedup_id", "producer"):
        if getattr(options, name) != getattr(plain, name):
            out[name] = getattr(options, name)
    return out


# --- routes -----------------------------------------------------------------------------------------------------------


async def put_schedule(request: web.Request) -> web.Response:
    """Create a schedule that sends a message at times, or replace it. What has been sent stays sent."""
    name = _name(request)
    plan = _plan(await read_either(request, ScheduleIn, PackedScheduleIn))
    put = (await submit(request, PutSchedule(name, plan))).outcome
    schedule = Schedule(name, plan, 0, 0, next_ms=put.next_ms, after_ms=put.after_ms)
    out = SchedulePutOut(name, put.changed, _times(schedule, NEXT_SHOWN))
    return answer(request, out, 201 if put.created else 200)


async def list_schedules(request: web.Request) -> web.Response:
    """List schedules in order of name."""
    limit = integer(request, "limit", 100, 1, 1000)
    (found, _), headers = await query(request, ListSchedules(request.query.get("after", ""), limit))
    raw = wants_msgpack(request)
    schedules = [_schedule(schedule, 1, raw=raw) for schedule in found.schedules]
    page = {"schedules": schedules} if raw else await in_pieces("schedules", schedules)
    return answer(request, page, headers=headers)


async def get_schedule(request: web.Request) -> web.Response:
    """One schedule: what it sends when, and what came of it."""
    (found, _), headers = await query(request, GetSchedule(_name(request)))
    return answer(request, _schedule(found.schedule, NEXT_SHOWN, raw=wants_msgpack(request)), headers=headers)


async def pause_schedule(request: web.Request) -> web.Response:
    """Pause a schedule, or have it go on, whatever else changes meanwhile."""
    name, wish = _name(request), await read(request, PauseIn)
    await submit(request, PauseSchedule(name, wish.paused))
    return web.Response(status=204, headers={"Server": SERVER})


async def delete_schedule(request: web.Request) -> web.Response:
    """Forget a schedule."""
    await submit(request, DeleteSchedule(_name(request)))
    return web.Response(status=204, headers={"Server": SERVER})


_SCHEDULE = "/v1/schedules/{schedule}"
ROUTES = (
    Route("GET", "/v1/schedules", list_schedules, Right.READ_SCHEDULES, None, {200: SchedulesOut}, PAGE),
    Route("PUT", _SCHEDULE, put_schedule, Right.MANAGE, ScheduleIn, put_answers(SchedulePutOut), [KEY]),
    Route("GET", _SCHEDULE, get_schedule, Right.READ_SCHEDULES, None, {200: ScheduleOut}, [CONSISTENCY]),
    Route("PATCH", _SCHEDULE, pause_schedule, Right.MANAGE, PauseIn, {204: None}, [KEY]),
    Route("DELETE", _SCHEDULE, delete_schedule, Right.MANAGE, None, {204: None}, [KEY]),
)
