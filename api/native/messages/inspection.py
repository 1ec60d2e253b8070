"""Routes that list, inspect, change and delete messages without leasing them."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, TypedDict, cast

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.access.authentication import forbidden
from trimaran.api.access.rights import Grant
from trimaran.api.gateway.message_format import (
    ChangeIn,
    ExpectedMessage,
    ListedOut,
    PackedChangeIn,
    encode_attributes,
    listed_message,
)
from trimaran.api.gateway.message_options import check_due_time, check_text
from trimaran.api.gateway.submit import continue_local_read
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.encoder import ChunkedJson, encode_document, encode_list
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.problem import FinalStateOut, Problem, invalid, refused
from trimaran.api.http.request import (
    MESSAGE_ID_MAX,
    RequestBody,
)
from trimaran.api.http.times import read_time, timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect
from trimaran.api.management.parameters import AfterId, Limit, WaitMs, between
from trimaran.api.management.plans import Plan
from trimaran.api.native.messages.failures import failure_type, reads_failures
from trimaran.api.native.messages.final_states import final_state_out, not_found, redact
from trimaran.api.native.messages.lifetimes import ttls_of
from trimaran.api.native.messages.pushed import FailedResponseOut, failed_response_of, webhook_id_of
from trimaran.api.native.messages.tasks import add_tasks, tasks_of
from trimaran.api.native.problems.interruptions import stopped_resources
from trimaran.api.openapi.examples import AT, WEBHOOK_ID, Example
from trimaran.api.openapi.route import Section
from trimaran.api.push import failed_responses
from trimaran.cluster.client.errors import ClusterError
from trimaran.common.task_marks import split_mark
from trimaran.storage.block import messages_in
from trimaran.storage.levels import PIPELINES_LEVEL
from trimaran.storage.limits import AWAIT_MESSAGES_MAX, KEY_BYTES_MAX
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    AwaitCompletions,
    Browse,
    CancelMessage,
    ChangeMessage,
    ExplainMessage,
    FindMessages,
    GetHistory,
    GetMessage,
    HistoryWithTraceback,
    MessageStatus,
    MessageWithTraceback,
)
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.refusals import RESULT_FORBIDDEN, Refused
from trimaran.storage.operations.workflows.commands import CancelJob
from trimaran.storage.properties import decode_properties
from trimaran.storage.records import Event
from trimaran.storage.rights import Need, Right
from trimaran.storage.work.history import ARRIVED, EVENTS, QUEUE_EVENTS


class PageOut(TypedDict):
    """Messages, ordered by id."""

    messages: list[ListedOut]


class EventOut(msgspec.Struct):
    """An event in a message's history."""

    timestamp: Time
    event: Annotated[str, describe(enum=list(EVENTS))]
    consumer: str | UnsetType = UNSET
    queue: Annotated[str, describe("The queue that it moved to or from.")] | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    message_id: Annotated[Id, describe("Its id in that queue.")] | UnsetType = UNSET


class HistoryOut(msgspec.Struct):
    """The retained history of a message."""

    message_id: Id
    timestamp: Time
    here: Annotated[bool, describe("Whether the message is still in the queue.")]
    events: list[EventOut]
    forgotten: Annotated[Count, describe("The number of older events of this message's batch that were discarded.")]
    fate: FinalStateOut | UnsetType = UNSET
    webhook_id: Annotated[str, describe("Its id in push requests, if push is on.")] | UnsetType = UNSET
    failed_response: FailedResponseOut | UnsetType = UNSET
    traceback: Annotated[str, describe("The message's `traceback`, if the key may read its body.")] | UnsetType = UNSET
    task: Annotated[str, describe("The task that it calls, while stored. Not for a `monitor` key.")] | UnsetType = UNSET


class CompletionOut(msgspec.Struct):
    """A message's current or final state."""

    message_id: Id
    state: Annotated[str, describe(enum=["ready", "leased", "delayed", "dead", "gone"])]
    reason: Annotated[str, describe("Why it was dead-lettered.")] | UnsetType = UNSET
    note: (
        Annotated[str, describe("Its consumer's progress or result. A `monitor` key does not get it.")] | UnsetType
    ) = UNSET
    task_checksum: Annotated[int, describe("For a job's result: the CRC-32 of its task's name.")] | UnsetType = UNSET
    fate: FinalStateOut | UnsetType = UNSET
    workflow: Annotated[str, describe("The workflow of this queue as which it has continued.")] | UnsetType = UNSET
    task: Annotated[str, describe("With `with_tasks`: the task that it calls, or an empty string.")] | UnsetType = UNSET


class CompletionsOut(msgspec.Struct):
    """The states of the requested messages, in order. If their notes are large, the last messages are omitted."""

    messages: Annotated[
        list[CompletionOut | None], describe("null stands for an unknown message, or for another producer's result.")
    ]


class ReasonOut(msgspec.Struct):
    """A reason why a message cannot be delivered now."""

    code: str
    until: Time | UnsetType = UNSET
    detail: str | UnsetType = UNSET


class ReasonsOut(msgspec.Struct):
    """All reasons why a message cannot be delivered now. If there are none, it is only waiting for its turn."""

    message_id: Id
    state: Annotated[str, describe(enum=["ready", "leased", "delayed", "dead"])]
    reasons: list[ReasonOut]


_Key = Annotated[str, describe(minLength=1, maxLength=KEY_BYTES_MAX)]
_SEVERAL = msgspec.Meta(min_length=1, max_length=AWAIT_MESSAGES_MAX)


class AwaitIn(RequestBody):
    """Several messages, given by either their ids or their keys. A key stands for the latest message that has it."""

    message_ids: Annotated[list[Annotated[int, between(1, MESSAGE_ID_MAX)]], _SEVERAL] | UnsetType = UNSET
    keys: Annotated[list[_Key], _SEVERAL] | UnsetType = UNSET
    wait_ms: WaitMs = 0
    with_tasks: Annotated[bool, describe("Name stored messages' tasks, for a key that may send or read.")] = False


@action("GET /v1/queues/{queue}/messages", Right.READ, local=True)
async def list_messages(
    call: Call,
    queue: str,
    key: Annotated[_Key, describe("Only messages that were sent with this key.")] | None = None,
    after: AfterId = 0,
    limit: Limit = 100,
) -> PageOut | ChunkedJson:
    """List messages in any state, without leasing them."""
    if key is None:
        operation: Browse | FindMessages = Browse(queue, after, limit)
    else:
        check_text(key, KEY_BYTES_MAX, "key")
        operation = FindMessages(queue, key, after, limit)
    page, block = await call.submit(operation)
    raw = call.is_binary
    bodies = list(messages_in(block, len(page.messages)))
    ttls_ms = await ttls_of(call, queue, page.messages)
    messages = [
        listed_message(listed, stored, raw=raw, ttl_ms=ttls_ms.get(listed.message_id, 0))
        for listed, stored in zip(page.messages, bodies, strict=True)
    ]
    await add_tasks(call, queue, messages, bodies)
    is_large = len(block) > INLINE_BYTES and not raw
    return await encode_list("messages", messages) if is_large else {"messages": cast("list[ListedOut]", messages)}


@action("GET /v1/queues/{queue}/messages/{message_id}", Right.READ, local=True)
async def get_message(call: Call, queue: str, message_id: int) -> ListedOut | msgspec.Raw:
    """Get a message in any state, without leasing it."""
    page, block = await call.submit(GetMessage(queue, message_id), as_problem=_not_found(call, queue))
    (stored,) = messages_in(block, 1)
    ttl_ms = (await ttls_of(call, queue, page.messages)).get(message_id, 0)
    message = listed_message(page.messages[0], stored, raw=call.is_binary, ttl_ms=ttl_ms)
    await add_tasks(call, queue, [message], [stored])
    if isinstance(page, MessageWithTraceback):
        message["traceback"] = page.traceback
    if webhook_id := await webhook_id_of(call.request, queue, message_id):
        message["webhook_id"] = webhook_id
    if len(block) > INLINE_BYTES and not call.is_binary:
        return msgspec.Raw(await encode_document(message))
    return cast("ListedOut", message)


@action("PATCH /v1/queues/{queue}/messages/{message_id}", Right.MANAGE)
async def change_message(call: Call, queue: str, message_id: int, body: ChangeIn | PackedChangeIn) -> Plan[None]:
    """Change a message that is not leased."""
    given = {name: value for name, value in msgspec.structs.asdict(body).items() if value is not UNSET}
    expected = given.pop("instead_of", ExpectedMessage())
    if not given:
        remedy = f"Give at least one of {', '.join(name for name in body.__struct_fields__ if name != 'instead_of')}."
        raise invalid("$", "there is nothing to change", remedy)
    check_due_time(body.delay_ms, body.at, "$")
    if "at" in given:
        given["at_ms"] = read_time(given.pop("at"), "$.at")
    if given.keys() & {"attributes", "attribute_types"}:
        given = {name: value for name, value in given.items() if not name.startswith("attribute")}
        given["properties"] = await _new_properties(call, queue, message_id, body)
    if expected.priority is not UNSET:
        given["instead_of_priority"] = expected.priority
    if expected.due is not UNSET:
        given["instead_of_due_ms"] = 0 if expected.due is None else read_time(expected.due, "$.instead_of.due")
    change = ChangeMessage(queue, message_id, **given)
    return Plan(change, as_problem=partial(refused, place="$"), subject=ExplainMessage(queue, message_id))


async def _new_properties(call: Call, queue: str, message_id: int, params: ChangeIn | PackedChangeIn) -> bytes | None:
    """Return the message's properties with new attributes. The other properties describe the body and never change."""
    try:
        _, block = await call.submit(GetMessage(queue, message_id))
    except Problem as problem:
        if problem.status != 404 or call.key is None:
            raise
        # The request may be the retry of a change that succeeded before the message was removed. Submit it anyway,
        # because the rules remember its outcome.
        return None
    (stored,) = messages_in(block, 1)
    return encode_attributes(decode_properties(stored.properties), params, "$")


@action("DELETE /v1/queues/{queue}/messages/{message_id}", Right.MANAGE, for_sender=True)
async def cancel_message(call: Call, queue: str, message_id: int) -> Plan[None]:
    """Delete a message in any state, or cancel the workflow as which it has continued. Its producer may do so too."""
    effects = [Effect("messages-deleted", f"queue:{queue}", f"deletes message {message_id}", 1)]
    need = Need(Right.MANAGE, queue)
    if call.router.level_for(queue) < PIPELINES_LEVEL:
        return Plan(CancelMessage(queue, message_id), effects=effects, subject=ExplainMessage(queue, message_id))

    def as_problem(refusal: Refused) -> Problem:
        return forbidden(call.grant, need) if refusal.code == RESULT_FORBIDDEN else refused(refusal)

    has_continued = call.is_dry_run and (await call.run(AwaitCompletion(queue, message_id))).workflow
    subject = None if has_continued else ExplainMessage(queue, message_id)
    operation = CancelJob(queue, message_id, "" if call.grant.allows(need) else call.grant.owner)
    return Plan(operation, effects=effects, as_problem=as_problem, subject=subject)


@action("GET /v1/queues/{queue}/messages/{message_id}/history", Right.LOOK, local=True)
async def get_message_history(call: Call, queue: str, message_id: int) -> HistoryOut:
    """Get a message's history."""
    history = await call.run(GetHistory(queue, message_id), as_problem=_not_found(call, queue))
    with_text = await _reads_failure(call, queue, message_id, any(event.why for event in history.events))
    events = [_event(event, call.grant, with_text) for event in history.events]
    out = HistoryOut(message_id, timestamp(history.sent_ms), history.here, events, history.forgotten)
    if history.final_state is not None:
        out.fate = final_state_out(redact(history.final_state, call.grant, with_text=with_text))
    if isinstance(history, HistoryWithTraceback) and call.grant.may(Right.READ, queue):
        out.traceback = history.traceback
    final = history.final_state
    place, id_there = (queue, message_id) if final is None else (final.queue, final.message_id)
    if place:
        out.task = (await tasks_of(call, queue, place, [id_there])).get(id_there) or UNSET
    out.webhook_id = await webhook_id_of(call.request, queue, message_id) or UNSET
    sources = [(event.who, event.message_id) for event in history.events if event.what == ARRIVED]
    out.failed_response = await failed_response_of(call.request, [(queue, message_id), *sources]) or UNSET
    return out


@action("GET /v1/queues/{queue}/await", Right.LOOK)
async def await_message(
    call: Call,
    queue: str,
    message_id: Annotated[int, between(1, MESSAGE_ID_MAX, "The message to wait for.")] | None = None,
    key: Annotated[_Key, describe("Wait for the latest message with this key.")] = "",
    wait_ms: WaitMs = 0,
) -> CompletionOut:
    """Wait until a message is acked, dead-lettered or removed, and return its state."""
    if bool(key) == bool(message_id):
        raise invalid("message_id", "exactly one of message_id and key is required", "Send one of them.")
    check_text(key, KEY_BYTES_MAX, "key", empty=True)
    operation = AwaitCompletion(queue, message_id or 0, key, wait_ms, call.grant.only_sender(queue))
    found = (await call.app[DRAIN].poll(operation, partial(call.submit, as_problem=_not_found(call, queue)))).outcome
    return await _completion(call, queue, found)


@action("POST /v1/queues/{queue}/await", Right.LOOK)
async def await_messages(call: Call, queue: str, body: AwaitIn) -> CompletionsOut:
    """Wait until the first of several messages is acked, dead-lettered or removed, and return their states."""
    if bool(body.keys) == bool(body.message_ids):
        raise invalid("$.message_ids", "exactly one of message_ids and keys is required", "Send one of them.")
    for position, key in enumerate(body.keys or ()):
        check_text(key, KEY_BYTES_MAX, f"$.keys[{position}]")
    messages: list[int | str] = [*(body.message_ids or ()), *(body.keys or ())]
    operation = AwaitCompletions(queue, messages, body.wait_ms, call.grant.only_sender(queue))
    statuses = (await call.app[DRAIN].poll(operation, call.submit)).outcome.statuses
    stored = [each.message_id for each in statuses if each and each.state and body.with_tasks]
    tasks = await tasks_of(call, queue, queue, stored)
    found = [
        None if each is None else await _completion(call, queue, each, tasks.get(each.message_id, UNSET))
        for each in statuses
    ]
    return CompletionsOut(found)


async def _completion(call: Call, queue: str, found: MessageStatus, task: str | UnsetType = UNSET) -> CompletionOut:
    """Return the part of a message's state that the caller may see."""
    has_failed = bool(found.reason or (found.final_state and found.final_state.why))
    with_text = await _reads_failure(call, queue, found.message_id, has_failed)
    reason = found.reason if with_text else failure_type(found.reason)
    out = CompletionOut(
        found.message_id, found.state or "gone", reason or UNSET, workflow=found.workflow or UNSET, task=task
    )
    # A note may hold the message's result, so it is for its sender and for keys that can read the message.
    may_read = any(call.grant.may(right, queue) for right in (Right.SEND, Right.READ))
    if may_read and found.note is not None and not found.note.startswith(failed_responses.PREFIX):
        out.note, checksum = split_mark(found.note)
        out.task_checksum = UNSET if checksum is None else checksum
    if found.final_state is not None:
        out.fate = final_state_out(redact(found.final_state, call.grant, with_text=with_text))
    return out


def _not_found(call: Call, queue: str) -> Callable[[Refused], Problem]:
    return partial(not_found, grant=call.grant, queue=queue)


async def _reads_failure(call: Call, queue: str, message_id: int, has_failed: bool) -> bool:
    return has_failed and await reads_failures(call, [queue], [(queue, message_id)])


def _event(event: Event, grant: Grant, with_text: bool) -> EventOut:
    why = event.why if with_text else failure_type(event.why)
    out = EventOut(timestamp(event.at_ms), event.what, reason=why or UNSET)
    if event.what not in QUEUE_EVENTS:
        out.consumer = event.who or UNSET
    elif grant.may(Right.LOOK, event.who):
        out.queue = event.who or UNSET
        out.message_id = event.message_id or UNSET
    return out


@action("GET /v1/queues/{queue}/messages/{message_id}/why", Right.LOOK, local=True)
async def explain_message(call: Call, queue: str, message_id: int) -> ReasonsOut:
    """Explain why a message is not being delivered."""
    found = await call.run(ExplainMessage(queue, message_id), as_problem=_not_found(call, queue))
    reasons = [
        ReasonOut(reason.code, timestamp(reason.until_ms) if reason.until_ms else UNSET, reason.detail or UNSET)
        for reason in found.reasons
    ]
    for reason in reasons:
        if (
            reason.code == "dead"
            and reason.detail
            and not await _reads_failure(call, queue, message_id, has_failed=True)
        ):
            reason.detail = failure_type(reason.detail)
    if found.state in ("ready", "delayed"):
        reasons += await _push_reasons(call, queue)
    return ReasonsOut(message_id, found.state, reasons)


async def _push_reasons(call: Call, queue: str) -> list[ReasonOut]:
    try:
        found = (await continue_local_read(call.request, GetPushTarget(queue))).outcome
        if isinstance(found, Refused):
            return []
        if (resource := f"push:{found.target.queue}") in await stopped_resources(call.request, resource):
            return [ReasonOut("push_stopped", detail="its access key has lost a right")]
    except ClusterError:  # this node's replica is down, and the leader has given the other reasons
        return []
    if (health := found.target.health).state not in ("disabled", "probing", "throttled"):
        return []
    until = timestamp(health.resume_ms) if health.state == "throttled" else UNSET
    return [ReasonOut(f"push_{health.state}", until, health.reason or UNSET)]


# Values for the examples.
_ORDER = {
    "message_id": 1,
    "state": "leased",
    "attempts": 1,
    "due": "2023-11-14T22:14:20.000Z",
    "attributes": {"colour": "red"},
    "body": "one sloop",
    "timestamp": AT,
    "key": "order 7",
    "first_delivered": AT,
    "last_delivered": AT,
    "consumer": "worker 1",
}
_ACKED = {"message_id": 3, "state": "gone", "note": "it floats", "fate": {"event": "acked", "timestamp": AT}}
_LEASED = {"timestamp": AT, "event": "leased", "consumer": "worker 1"}
_HISTORY = {
    "message_id": 1,
    "timestamp": AT,
    "here": True,
    "events": [_LEASED],
    "forgotten": 0,
    "webhook_id": WEBHOOK_ID,
}
_DELAYED = {"code": "delayed", "until": "2023-11-14T22:14:20.000Z"}

ROUTES = Section.MESSAGES.routes(
    list_messages.route,
    Example("/v1/queues/orders/messages?after=0&limit=1", response={"messages": [_ORDER]}),
    Example("/v1/queues/orders/messages?key=order%207", response={"messages": [_ORDER]}),
    await_message.route,
    Example("/v1/queues/orders/await?key=order%207", response={"message_id": 1, "state": "leased", "note": "half way"}),
    Example("/v1/queues/orders/await?message_id=3&wait_ms=20000", response=_ACKED),
    await_messages.route,
    Example(
        "/v1/queues/orders/await", {"message_ids": [3, 99], "wait_ms": 20000}, response={"messages": [_ACKED, None]}
    ),
    get_message.route,
    Example("/v1/queues/orders/messages/1", response=_ORDER | {"webhook_id": WEBHOOK_ID}),
    change_message.route,
    Example("/v1/queues/orders/messages/2", {"at": "2030-01-31T08:00:00+01:00", "priority": 5}, 204),
    cancel_message.route,
    Example("/v1/queues/orders/messages/2", status=204),
    get_message_history.route,
    Example("/v1/queues/orders/messages/1/history", response=_HISTORY),
    explain_message.route,
    Example("/v1/queues/orders/messages/2/why", response={"message_id": 2, "state": "delayed", "reasons": [_DELAYED]}),
)
