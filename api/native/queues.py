"""Queues over HTTP: made, changed, looked at, purged and deleted."""

from __future__ import annotations

import json
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, Time, ref, said
from trimaran.api.http.legacy import LEGACY
from trimaran.api.http.problem import SERVER, Problem, invalid, out_of_range, refused
from trimaran.api.http.request import MESSAGE_ID_MAX, answer, integer, queue_name, read
from trimaran.api.http.times import timestamp
from trimaran.api.native.filters import GivenUpOut, given_up
from trimaran.api.native.submit import query, submit
from trimaran.api.openapi.route import CONSISTENCY, KEY, PAGE, Route, in_query, put_answers
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.operations.filter_indexes import FilterIndexInfo
from trimaran.storage.operations.queues import (
    DeleteQueue,
    GetQueue,
    ListQueues,
    PurgeQueue,
    PutQueue,
    QueueInfo,
    QueuePut,
)
from trimaran.storage.operations.refusals import SETTINGS_CHANGED, Refused
from trimaran.storage.settings import QueueSettings, contradiction, malformed
from trimaran.storage.settings import out_of_range as setting_out_of_range

SomeSettings = msgspec.defstruct(
    "SomeSettings",
    [(field.name, field.type | UnsetType, UNSET) for field in msgspec.structs.fields(QueueSettings)],
    kw_only=True,
    forbid_unknown_fields=True,
)
"""Some settings of a queue."""
SettingsChange = msgspec.defstruct(
    "SettingsChange",
    [("instead_of", Annotated[SomeSettings, said("Refuse unless the queue has these settings.")] | UnsetType, UNSET)],
    bases=(SomeSettings,),
    kw_only=True,
)
"""The settings to change, and perhaps those that are expected before."""

_Settings = Annotated[dict[str, Any], said(**ref("Settings"))]


class QueueFilterOut(msgspec.Struct, kw_only=True):
    """A filter that consumers of the queue use."""

    filter: dict[str, Any]
    filter_on: FilterScope
    last_used: Time
    unindexed: Annotated[Count, said("So many ids, at most, are still to be put to it.")]
    unsifted: Annotated[Count, LEGACY]
    given_up: GivenUpOut | UnsetType = UNSET


class CountsOut(msgspec.Struct):
    """How many messages of a queue something has happened to since it was created, as often as it happened."""

    sent: Count
    delivered: Count
    acked: Count
    nacked: Count
    lease_ended: Count
    expired: Annotated[Count, said("Their time was over.")]
    given_up: Annotated[Count, said("Moved to the dead-letter queue, or dead here.")]
    cancelled: Count
    dropped: Annotated[Count, said("They gave way to newer ones.")]
    purged: Count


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
    backlog: Annotated[Count, said("ready and leased: what there is to do for consumers.")]
    oldest: Annotated[
        Time | None, said("Since when the message has been ready that has waited longest; null: none is ready.")
    ]
    counts: CountsOut
    last_id: Annotated[Count, said("The id of the last message that came in; 0: none has.")]
    active: Annotated[str, said("The consumer that alone receives, of a single_active queue.")] | UnsetType = UNSET
    filters: Annotated[list[QueueFilterOut], said("Only of a queue asked for by name.")] | UnsetType = UNSET


class QueuesOut(msgspec.Struct):
    """Queues in order of name."""

    queues: list[QueueOut]


class QueuePutOut(msgspec.Struct):
    """The settings that a queue has now."""

    queue: str
    settings: _Settings
    changed: bool
    warnings: Annotated[list[str], said("What is allowed, but may not be meant.")] | UnsetType = UNSET


class PurgedOut(msgspec.Struct):
    """How many messages were forgotten."""

    purged: Count


CHANGE_TRIES_MAX = 10
"""How often a change of settings is put to the cluster while others change the same queue."""


async def put_queue(request: web.Request) -> web.Response:
    """Create a queue, or replace its settings. `If-None-Match: *`: only create it."""
    name, settings = queue_name(request), await read(request, QueueSettings)
    check_settings(name, settings)
    only_new = request.headers.get("If-None-Match") == "*"
    outcome = (await submit(request, PutQueue(name, settings, only_new=only_new))).outcome
    return answer(request, _put_out(name, settings, outcome), 201 if outcome.created else 200)


async def change_queue(request: web.Request) -> web.Response:
    """Change some settings of a queue; the others stay as they are, whoever changes them meanwhile."""
    name, change = queue_name(request), await read(request, SettingsChange)
    given = _given(change)
    expected = _given(given.pop("instead_of", SomeSettings()))
    for _ in range(CHANGE_TRIES_MAX):
        info = (await submit(request, GetQueue(name))).outcome
        settings = msgspec.structs.replace(info.settings, **expected | given)
        check_settings(name, settings)
        # The cluster compares, even if they differ already: it knows a request that is repeated under its key.
        before = msgspec.structs.replace(info.settings, **expected)
        try:
            outcome = (await submit(request, PutQueue(name, settings, instead_of=before))).outcome
        except Problem as problem:
            if problem.slug != SETTINGS_CHANGED.replace("_", "-") or before != info.settings:
                raise
            continue
        return answer(request, _put_out(name, settings, outcome))
    raise refused(Refused(SETTINGS_CHANGED))


def _given(some: msgspec.Struct) -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(some).items() if value is not UNSET}


def check_settings(name: str, settings: QueueSettings) -> None:
    """Raise `Problem` for settings that a queue of this name cannot have."""
    wrong = setting_out_of_range(settings)
    if wrong is not None:
        field, lowest, highest = wrong
        raise out_of_range(f"$.{field}", lowest, highest)
    bad = malformed(settings)
    if bad is not None:
        field, why, limit, remedy = bad
        raise invalid(f"$.{field}", why, remedy, limit)
    at_odds = contradiction(name, settings)
    if at_odds is not None:
        field, why, remedy = at_odds
        raise invalid(f"$.{field}", why, remedy)


def _put_out(name: str, settings: QueueSettings, outcome: QueuePut) -> QueuePutOut:
    out = QueuePutOut(name, _settings(settings), outcome.changed)
    if outcome.dead_letter_queue_missing:
        missing = settings.dead_letter_queue
        stays = f"there is no queue {missing} yet: until there is one, what is given up stays in this queue, dead"
        out.warnings = [f"dead_letter_queue: {stays}"]
    return out


async def list_queues(request: web.Request) -> web.Response:
    """List queues in order of name, with settings and counts."""
    limit = integer(request, "limit", 1000, 1, 1000)
    (outcome, _), headers = await query(request, ListQueues(request.query.get("after", ""), limit, oldest=True))
    return answer(request, QueuesOut([_queue(info) for info in outcome.queues]), headers=headers)


async def get_queue(request: web.Request) -> web.Response:
    """One queue, with settings and counts."""
    (outcome, _), headers = await query(request, GetQueue(queue_name(request)))
    return answer(request, _queue(outcome), headers=headers)


async def delete_queue(request: web.Request) -> web.Response:
    """Forget a queue and all its messages."""
    last_id = integer(request, "last_id", 0, 0, MESSAGE_ID_MAX) if "last_id" in request.query else None
    await submit(request, DeleteQueue(queue_name(request), last_id=last_id))
    return web.Response(status=204, headers={"Server": SERVER})


async def purge_queue(request: web.Request) -> web.Response:
    """Forget all messages of a queue."""
    last_id = integer(request, "last_id", 0, 0, MESSAGE_ID_MAX) if "last_id" in request.query else None
    outcome = (await submit(request, PurgeQueue(queue_name(request), last_id=last_id))).outcome
    return answer(request, PurgedOut(outcome.count))


def _queue(info: QueueInfo) -> QueueOut:
    return QueueOut(
        queue=info.queue,
        settings=_settings(info.settings),
        created=timestamp(info.created_ms),
        ready=info.ready,
        leased=info.leased,
        backlog=info.ready + info.leased,
        delayed=info.delayed,
        bytes=info.bytes,
        dead=info.dead,
        oldest=timestamp(info.oldest_ms) if info.oldest_ms else None,
        counts=CountsOut(*msgspec.structs.astuple(info.counts)),
        last_id=info.last_id,
        active=info.active or UNSET,
        filters=[_filter(filter_index) for filter_index in info.filter_indexes] or UNSET,
    )


def _filter(filter_index: FilterIndexInfo) -> QueueFilterOut:
    return QueueFilterOut(
        filter=json.loads(filter_index.filter),
        filter_on=filter_index.filter_on,
        last_used=timestamp(filter_index.used_ms),
        unindexed=filter_index.unindexed,
        unsifted=filter_index.unindexed,
        given_up=given_up(filter_index.timed_out_id),
    )


def _settings(settings: QueueSettings) -> dict[str, Any]:
    """All of them: those that have their default, too."""
    return {field: getattr(settings, field) for field in QueueSettings.__struct_fields__}


_LAST_ID = in_query(
    "last_id",
    {"type": "integer", "minimum": 0, "maximum": MESSAGE_ID_MAX},
    "Refuse unless this still is the queue's last_id: no message is lost that came in after one has looked.",
)
ROUTES = (
    Route("GET", "/v1/queues", list_queues, Right.LOOK, None, {200: QueuesOut}, PAGE),
    Route("PUT", "/v1/queues/{queue}", put_queue, Right.MANAGE, QueueSettings, put_answers(QueuePutOut), [KEY]),
    Route("PATCH", "/v1/queues/{queue}", change_queue, Right.MANAGE, SettingsChange, {200: QueuePutOut}, [KEY]),
    Route("GET", "/v1/queues/{queue}", get_queue, Right.LOOK, None, {200: QueueOut}, [CONSISTENCY]),
    Route("DELETE", "/v1/queues/{queue}", delete_queue, Right.MANAGE, None, {204: None}, [KEY, _LAST_ID]),
    Route("POST", "/v1/queues/{queue}/purge", purge_queue, Right.MANAGE, None, {200: PurgedOut}, [KEY, _LAST_ID]),
)
