"""Routes that create, change, inspect, purge and delete queues."""

import json
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.aws.protections import require_protection
from trimaran.api.aws.sqs.native_settings import attribute_problems
from trimaran.api.http.fields import Count, Id, Time, describe, ref
from trimaran.api.http.problem import invalid, out_of_range, refused
from trimaran.api.http.times import timestamp
from trimaran.api.input.losses import Loss
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect, dropped
from trimaran.api.management.parameters import After, Limit
from trimaran.api.management.plans import Plan
from trimaran.api.management.reading import look_up
from trimaran.api.native.deletions import delete_queue, purge_queue
from trimaran.api.native.filters import FilterTimeoutOut, filter_timeout
from trimaran.api.native.losses import loss_of
from trimaran.api.native.problems.interruptions import stopped_resources
from trimaran.api.native.queue_defaults import with_defaults
from trimaran.api.native.stops import StoppedOut, stopped_out
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import Section
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.levels import LEVEL_SERVED
from trimaran.storage.operations.authorities import Interruption
from trimaran.storage.operations.filter_indexes import FilterIndexInfo
from trimaran.storage.operations.queues import (
    GetQueue,
    ListQueues,
    PutQueue,
    QueueInfo,
    QueueInfoWithBatch,
    QueueInfoWithLedger,
    QueuePut,
    QueuePutWhilePaused,
)
from trimaran.storage.operations.refusals import QUEUE_EXISTS, SETTINGS_CHANGED, Refused
from trimaran.storage.records.queues import Throttle
from trimaran.storage.rights import Right
from trimaran.storage.settings import SETTINGS, QueueSettings, contradiction, malformed, without_effect
from trimaran.storage.settings import out_of_range as setting_out_of_range

if TYPE_CHECKING:
    SomeSettings = msgspec.Struct
    SettingsChange = msgspec.Struct
else:
    SomeSettings = msgspec.defstruct(
        "SomeSettings",
        [(name, field.type | UnsetType, UNSET) for name, field in SETTINGS.items()],
        kw_only=True,
        forbid_unknown_fields=True,
    )
    """Any subset of a queue's settings."""
    SettingsChange = msgspec.defstruct(
        "SettingsChange",
        [
            (
                "instead_of",
                Annotated[SomeSettings, describe("Fail unless the queue has these settings now.")] | UnsetType,
                UNSET,
            )
        ],
        bases=(SomeSettings,),
        kw_only=True,
    )
    """The settings to change, and optionally the values that they must have now."""

_Settings = Annotated[dict[str, Any], describe(**ref("Settings"))]


class QueueFilterOut(msgspec.Struct, kw_only=True):
    """A filter that consumers of the queue use."""

    filter: dict[str, Any]
    filter_on: FilterScope
    last_used: Time
    unindexed: Annotated[Count, describe("An upper bound on the messages that the filter has not been applied to yet.")]
    given_up: FilterTimeoutOut | UnsetType = UNSET


class CountsOut(msgspec.Struct):
    """Event counts since the queue was created. A message counts each time that the event happens to it."""

    sent: Annotated[Count, describe("Sent or published to this queue. Duplicates and moves are not counted.")]
    delivered: Annotated[Count, describe("Leased to a consumer, also if the consumer has released them unprocessed.")]
    acked: Count
    nacked: Count
    lease_ended: Count
    expired: Annotated[Count, describe("Reached the end of their lifetime.")]
    given_up: Annotated[Count, describe("Dead-lettered: moved to the dead-letter queue, or kept here as dead.")]
    cancelled: Count
    dropped: Annotated[Count, describe("Evicted because the queue was full.")]
    purged: Count
    moved_in: Annotated[Count, describe("Arrived as dead letters, or by a redrive or its undo.")] | UnsetType = UNSET
    moved_out: Annotated[Count, describe("Left as dead letters, or by a redrive or its undo.")] | UnsetType = UNSET


class BalanceOut(msgspec.Struct):
    """The messages that have entered and left a queue. entered minus left equals held."""

    entered: Count
    left: Count
    held: Annotated[Count, describe("The ready, leased, delayed and dead messages.")]
    entered_by: Annotated[
        dict[str, int],
        describe("By cause: sent, moved_in, and before_upgrade, the net gain from moves before release 0.7."),
    ]
    left_by: Annotated[
        dict[str, int],
        describe(
            "By cause: acked, moved_out, expired (only if that deleted the message), cancelled, dropped, purged, "
            "and before_upgrade, the net loss from moves before release 0.7."
        ),
    ]
    before_batch: (
        Annotated[
            dict[str, int],
            describe(
                "The counts from before a message last entered the queue while it had no ready, leased or delayed one: "
                "expired, cancelled, dropped and purged as in left_by, and given_up, moved_in and moved_out. "
                "From level 14 on. A list of queues may omit it."
            ),
        ]
        | UnsetType
    ) = UNSET


class ThrottledOut(msgspec.Struct):
    """A nack with whole_queue has stopped the queue's deliveries for a time."""

    until: Time
    message_id: Annotated[Id, describe("The message that was nacked.")]
    consumer: Annotated[str, describe("Its consumer, if that has a name.")] | UnsetType = UNSET
    reason: Annotated[str, describe("The nack's reason, if your key may read the queue.")] | UnsetType = UNSET


class QueueOut(msgspec.Struct, kw_only=True):
    """A queue, with its settings and counts."""

    queue: str
    settings: _Settings
    created: Time
    ready: Count
    leased: Count
    delayed: Count
    bytes: Count
    dead: Count
    backlog: Annotated[Count, describe("The number of ready and leased messages.")]
    oldest: Annotated[
        Time | None, describe("The time at which the longest-waiting message became ready; null if none is ready.")
    ]
    counts: CountsOut
    balance: BalanceOut | UnsetType = UNSET
    last_id: Annotated[Count, describe("No message of this queue has a higher id. It rises by 1 with each message.")]
    old_default_retention: (
        Annotated[bool, describe("Present and true if retention_ms is merely the default of release 0.6 and earlier.")]
        | UnsetType
    ) = UNSET
    dead_letter_queues: (
        Annotated[list[str], describe("Where its dead letters go: by its setting, and from its subscriptions.")]
        | UnsetType
    ) = UNSET
    stopped: Annotated[StoppedOut, describe("Why its dead letters stay in it.")] | UnsetType = UNSET
    throttled: ThrottledOut | UnsetType = UNSET
    active: Annotated[str, describe("The active consumer of a single_active queue.")] | UnsetType = UNSET
    filters: (
        Annotated[list[QueueFilterOut], describe("The consumers' filters. Omitted in lists of queues.")] | UnsetType
    ) = UNSET


class QueuesOut(msgspec.Struct):
    """Queues, ordered by name."""

    queues: list[QueueOut]


class QueuePutOut(msgspec.Struct):
    """A queue's current settings."""

    queue: str
    settings: _Settings
    changed: bool
    warnings: Annotated[list[str], describe("Settings that are valid, but probably a mistake.")] | UnsetType = UNSET


class LossOut(msgspec.Struct):
    """The messages that a change would drop."""

    messages_dropped: Annotated[Count, describe("An upper bound.")]
    description: Annotated[str, describe("The counts by cause, in words; empty if no message is dropped.")]


_Limited = Annotated[
    Literal["current", "unlimited", "limited"],
    describe("Whether the dead-letter queue will have a size limit, if you are about to create or change it too."),
]
_Busy = Annotated[bool, describe("List only queues that have a running redrive, or a running or failed workflow.")]


@action(
    "PUT /v1/queues/{queue}",
    Right.MANAGE,
    previews_with=Right.LOOK,
    creates=True,
    has_owner=True,
    body_schema=QueueSettings,
)
async def put_queue(call: Call, queue: str, body: SomeSettings) -> Plan[QueuePutOut]:
    """Create a queue, or replace its settings. With `If-None-Match: *`, only create it. A paused queue stays paused."""
    settings, old = await read_put(call, queue, body)
    # A request without a body, such as the result of a failed export, must not reset the settings of an existing queue.
    if not call.body and old is not None and not call.only_new:
        kept = "the request has no body, so the queue keeps its settings; send {} to reset them"
        return await _change_settings(call, queue, {}, {}, [kept] if old.settings != settings else [])
    put = PutQueue(queue, settings, only_new=call.only_new or not call.body, by_program=call.is_from_program)
    if call.only_new and not call.may_submit(put):
        # The key lacks the right to create this queue, but may learn that it exists (`api.access.declarations`).
        put = msgspec.structs.replace(put, declared=[*_given(body)])
    effects = [] if old is None or put.only_new else await _losses(call, old, settings)
    return Plan(put, partial(_put_out, call, put, []), effects, conflict="" if call.only_new else QUEUE_EXISTS)


async def read_put(call: Call, name: str, body: SomeSettings) -> tuple[QueueSettings, QueueInfo | None]:
    """Check a PUT's settings. Return all settings that it stores, and the queue if it exists."""
    old = await look_up(call, name, GetQueue(name))
    settings = with_defaults(call.grant, name, _given(body), old)
    check_settings(name, settings, None if old is None else old.settings)
    require_protection(call.request, "sqs", settings.sqs, {} if old is None else old.settings.sqs)
    return settings, old


@action("PATCH /v1/queues/{queue}", Right.MANAGE, previews_with=Right.LOOK, has_owner=True, stores_response=True)
async def change_queue(call: Call, queue: str, body: SettingsChange) -> Plan[QueuePutOut]:
    """Change some settings of a queue. Concurrent changes to other settings are kept."""
    given = _given(body)
    expected = _given(given.pop("instead_of", SomeSettings()))
    return await _change_settings(call, queue, given, expected)


@action("POST /v1/queues/{queue}/loss/check", Right.LOOK)
async def check_loss(call: Call, queue: str, body: SomeSettings, dead_letter_queue: _Limited = "current") -> LossOut:
    """Count the messages that a PATCH with these settings would drop, and change nothing."""
    info = await call.run(GetQueue(queue))
    settings = msgspec.structs.replace(info.settings, **_given(body))
    check_settings(queue, settings, info.settings)
    fit = None if dead_letter_queue == "current" else dead_letter_queue == "unlimited"
    return LossOut(*await loss_of(call, info, settings, fit) or Loss(0, ""))


@action("POST /v1/queues/{queue}/pause", Right.MANAGE, has_owner=True, stores_response=True)
async def pause_queue(call: Call, queue: str) -> Plan[QueuePutOut]:
    """Pause a queue: it delivers no messages until it is resumed. Sends, acks and retention are not affected."""
    return await _change_settings(call, queue, {"paused": True}, {})


@action("POST /v1/queues/{queue}/resume", Right.MANAGE, has_owner=True, stores_response=True)
async def resume_queue(call: Call, queue: str) -> Plan[QueuePutOut]:
    """Resume a queue that is paused, or that a consumer has throttled."""
    return await _change_settings(call, queue, {"paused": False}, {}, ends_throttle=True)


async def _change_settings(
    call: Call,
    name: str,
    given: dict[str, Any],
    expected: dict[str, Any],
    warnings: Sequence[str] = (),
    *,
    ends_throttle: bool = False,
) -> Plan[QueuePutOut]:
    by_program = call.is_from_program
    info = await call.run(GetQueue(name))
    # An expected value that is the stored one is not set again: see `QueueSettings.has_old_default_retention`.
    differing = {field: value for field, value in expected.items() if value != getattr(info.settings, field)}
    settings = msgspec.structs.replace(info.settings, **differing | given)
    check_settings(name, settings, info.settings)
    require_protection(call.request, "sqs", settings.sqs, info.settings.sqs)
    before = msgspec.structs.replace(info.settings, **expected)
    put = PutQueue(name, settings, instead_of=before, by_program=by_program, declared=[*given] if by_program else [])
    if ends_throttle and info.throttle is not None:
        put = msgspec.structs.replace(put, ends_throttle=True)
    finish = partial(_put_out, call, put, warnings)
    if before == info.settings:
        return Plan(put, finish, await _losses(call, info, settings), conflict=SETTINGS_CHANGED)
    if call.is_dry_run:
        raise refused(Refused(SETTINGS_CHANGED))
    # The request may be a retry, which only the rules can recognise by its Idempotency-Key.
    return Plan(put, finish)


async def _losses(call: Call, queue: QueueInfo, settings: QueueSettings) -> list[Effect]:
    loss = await loss_of(call, queue, settings)
    return [] if loss is None else [dropped(f"queue:{queue.queue}", *loss)]


def _given(some: msgspec.Struct) -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(some).items() if value is not UNSET}


def check_settings(name: str, settings: QueueSettings, old: QueueSettings | None) -> None:
    """Raise `Problem` if the settings are invalid for a queue of this name. `old` has those that are stored.

    A setting without effect is refused unless the queue already has that value.
    """
    wrong = setting_out_of_range(settings)
    if wrong is not None:
        field, lowest, highest = wrong
        raise out_of_range(f"$.{field}", lowest, highest)
    bad = malformed(settings)
    if bad is not None:
        field, why, limit, remedy = bad
        raise invalid(f"$.{field}", why, remedy, limit)
    conflict = contradiction(name, settings)
    if conflict is not None:
        field, why, remedy = conflict
        raise invalid(f"$.{field}", why, remedy)
    for field, why, remedy in without_effect(settings):
        if old is None or getattr(old, field) != getattr(settings, field):
            raise invalid(f"$.{field}", why, remedy)
    stored = set() if old is None else {each.as_warning() for each in attribute_problems(name, old)}
    for problem in attribute_problems(name, settings):
        if problem.as_warning() not in stored:
            raise problem


def _put_out(call: Call, put: PutQueue, notes: Sequence[str], outcome: QueuePut) -> QueuePutOut:
    name = put.queue
    settings = put.settings
    out = QueuePutOut(name, _settings(settings, _too_new(call)), outcome.changed)
    warnings = list(notes)
    if outcome.dead_letter_queue_missing:
        missing = settings.dead_letter_queue
        stays = f"there is no queue {missing} yet; until it is created, dead letters stay in this queue"
        warnings.append(f"dead_letter_queue: {stays}")
    if not settings.loss_warning:
        warnings.append("loss_warning: it no longer has an effect; stop declaring it, and set it to true")
    if isinstance(outcome, QueuePutWhilePaused):
        out.settings["paused"] = True
        warnings.append(f"paused: the queue stays paused until POST /v1/queues/{name}/resume")
    out.warnings = warnings or UNSET
    return out


@action("GET /v1/queues", Right.LOOK, local=True)
async def list_queues(
    call: Call, limit: Limit = 1000, after: After = "", with_background_work: _Busy = False
) -> QueuesOut:
    """List queues by name, with settings and counts."""
    found = await call.run(ListQueues(after, limit, oldest=True, with_background_work=with_background_work))
    return QueuesOut(await _shown(call, found.queues))


@action("GET /v1/queues/{queue}", Right.LOOK, local=True)
async def get_queue(call: Call, queue: str) -> QueueOut:
    """Get a queue's settings and counts."""
    return (await _shown(call, [await call.run(GetQueue(queue))]))[0]


async def _shown(call: Call, infos: Sequence[QueueInfo]) -> list[QueueOut]:
    too_new = _too_new(call)
    names = [f"queue:{each.queue}" for each in infos if each.settings.dead_letter_queue]
    stopped = await stopped_resources(call.request, names[0] if len(names) == 1 else "") if names else {}
    return [_queue(call, each, too_new, stopped.get(f"queue:{each.queue}")) for each in infos]


def _queue(call: Call, info: QueueInfo, too_new: list[str], stop: Interruption | None) -> QueueOut:
    return QueueOut(
        queue=info.queue,
        settings=_settings(info.settings, too_new),
        created=timestamp(info.created_ms),
        ready=info.ready,
        leased=info.leased,
        backlog=info.ready + info.leased,
        delayed=info.delayed,
        bytes=info.bytes,
        dead=info.dead,
        oldest=timestamp(info.oldest_ms) if info.oldest_ms else None,
        counts=CountsOut(**info.events),
        balance=_balance(info) if isinstance(info, QueueInfoWithLedger) else UNSET,
        last_id=info.last_id,
        old_default_retention=info.settings.has_old_default_retention or UNSET,
        dead_letter_queues=info.dead_letter_queues or UNSET,
        stopped=stopped_out(stop),
        throttled=UNSET if info.throttle is None else _throttled(call, info.queue, info.throttle),
        active=info.active or UNSET,
        filters=[_filter(filter_index) for filter_index in info.filter_indexes] or UNSET,
    )


def _throttled(call: Call, queue: str, throttle: Throttle) -> ThrottledOut:
    reason = throttle.reason if call.grant.may(Right.READ, queue) else ""
    return ThrottledOut(timestamp(throttle.until_ms), throttle.message_id, throttle.consumer or UNSET, reason or UNSET)


def _balance(info: QueueInfoWithLedger) -> BalanceOut:
    entered = info.ledger.entered(info.counts)
    left = info.ledger.left(info.counts)
    held = info.ready + info.leased + info.delayed + info.dead
    balance = BalanceOut(sum(entered.values()), sum(left.values()), held, entered, left)
    if isinstance(info, QueueInfoWithBatch):
        balance.before_batch = msgspec.structs.asdict(info.batch_start)
        del balance.before_batch["old_dead_id"]
    return balance


def _filter(filter_index: FilterIndexInfo) -> QueueFilterOut:
    return QueueFilterOut(
        filter=json.loads(filter_index.filter),
        filter_on=filter_index.filter_on,
        last_used=timestamp(filter_index.used_ms),
        unindexed=filter_index.unindexed,
        given_up=filter_timeout(filter_index.timed_out_id),
    )


def _too_new(call: Call) -> list[str]:
    """Return the names of the settings that the cluster's level lacks."""
    level = max(call.router.level_for(""), LEVEL_SERVED)
    return [name for name, field in SETTINGS.items() if field.declared.level > level]


def _settings(settings: QueueSettings, too_new: list[str]) -> dict[str, Any]:
    """Return a queue's settings for a response, including those that have their default values.

    Unused settings in `too_new` are omitted. A client may send the response back to a node of the previous release,
    which would refuse an unknown field.
    """
    out = msgspec.structs.asdict(settings)
    for name in too_new:
        if out[name] == SETTINGS[name].default:
            del out[name]
    return out


ROUTES = Section.QUEUES.routes(
    list_queues.route,
    Example("/v1/queues?limit=100"),
    put_queue.route,
    Example("/v1/queues/refunds", {"attempts_max": 5, "dead_letter_queue": "dead", "history_ms": 3_600_000}, 201),
    change_queue.route,
    Example("/v1/queues/orders", {"lease_ms": 60_000}),
    check_loss.route,
    Example("/v1/queues/orders/loss/check", {"retention_ms": 3_600_000}),
    get_queue.route,
    Example("/v1/queues/orders?consistency=local"),
    delete_queue.route,
    Example("/v1/queues/orders", status=204),
    pause_queue.route,
    Example("/v1/queues/orders/pause"),
    resume_queue.route,
    Example("/v1/queues/orders/resume"),
    purge_queue.route,
    Example("/v1/queues/orders/purge", response={"purged": 4}),
)
