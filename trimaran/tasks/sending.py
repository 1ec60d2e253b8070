"""Enqueuing: one call, or several messages in one transaction."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from itertools import compress
from typing import Any, NamedTuple, Protocol, cast

from trimaran.client.base_client import BaseClient
from trimaran.client.client import AsyncClient
from trimaran.client.codec import Unlabelled
from trimaran.client.errors import NotFound, Unavailable
from trimaran.client.options import Options, encode_options
from trimaran.client.queues import AsyncQueue
from trimaran.client.sent import Duplicate, message_ids
from trimaran.client.tracing import TRACE_ATTRIBUTES
from trimaran.tasks.middleware import Call
from trimaran.tasks.signals import Wait
from trimaran.tasks.signature import CallBody, write_body
from trimaran.tasks.task import BoundTask, Task, TaskOptions
from trimaran.tasks.unique import DEDUP_ID_BYTES_MAX, KEY_BYTES_MAX, check_keys_are_free, find_unscoped_jobs, scoped

BATCH_CALLS_MAX = 1000
"""The most messages that a transaction can send."""


class Producer(Protocol):
    """The part of `App` that enqueuing needs."""

    enqueue_timeout_s: float | None
    workflow_fallback: bool

    def apply_middleware(self, call: Call, handler: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Call `handler` through the middleware chain."""

    async def create_queue(self, queue: AsyncQueue[Any]) -> None:
        """Create a task queue."""


class Outgoing(NamedTuple):
    """A message in the format of the HTTP API, and its queue."""

    queue: str
    message: dict[str, Any]


class EncodedCall(NamedTuple):
    """A call that has passed the middleware. `options` are in the format of the HTTP API."""

    queue: str
    body: CallBody
    options: dict[str, Any]


async def send_call(
    app: Producer, client: AsyncClient, task: Task[Any, Any, Any], arguments: dict[str, Any], options: TaskOptions
) -> tuple[str, int]:
    """Enqueue a call, creating the queue if necessary. Returns the queue name and the message id."""
    call = Call(task, arguments, dict(options.get("attributes", {})))
    queue = client.queue(options.get("queue", task.queue), str)
    ids: list[int] = []

    async def send() -> int:
        call_body, message_options = _encode(call, options)
        body = Unlabelled(write_body(call_body))
        idempotency_key = options.get("idempotency_key")
        if call_body.key and any(await find_unscoped_jobs(client, queue.name, [call_body])):
            message_options["key"] = call_body.key
        try:
            ids.append(await queue.send(body, idempotency_key=idempotency_key, **message_options))
        except NotFound:
            await app.create_queue(queue)
            ids.append(await queue.send(body, idempotency_key=idempotency_key, **message_options))
        if call_body.key and isinstance(ids[-1], Duplicate):
            await check_keys_are_free(client, queue.name, [call_body])
        return ids[-1]

    await app.apply_middleware(call, lambda: within_timeout(app, send()))
    if not ids:
        raise _not_enqueued(task)
    return queue.name, ids[-1]


async def encode_call(app: Producer, bound: BoundTask[Any], arguments: dict[str, Any]) -> EncodedCall:
    """Pass a call through the middleware, and return it encoded instead of sending it."""
    task = bound.task
    options = bound.options
    if task.app is not cast(Any, app):
        raise ValueError(f"task {task.name} belongs to another App")
    if unknown := options.keys() - Options.__annotations__.keys() - {"queue"}:
        raise TypeError(f"a call in an outbox, a batch or a workflow cannot have the option {min(unknown)}")
    call = Call(task, arguments, dict(options.get("attributes", {})))
    encoded: list[EncodedCall] = []

    async def encode() -> None:
        body, message_options = _encode(call, options)
        encoded.append(EncodedCall(options.get("queue", task.queue), body, encode_options(message_options)))

    await app.apply_middleware(call, encode)
    if not encoded:
        raise _not_enqueued(task)
    return encoded[-1]


async def encode_job(app: Producer, bound: BoundTask[Any]) -> EncodedCall:
    """Like `encode_call`, for a call that is not a step."""
    if isinstance(bound, Wait):
        raise TypeError(f"only a step can wait for the signal {bound.signal}: put the call into app.chain()")
    return await encode_call(app, bound, bound.copy_arguments())


async def send_batch(
    app: Producer, client: AsyncClient, calls: Sequence[BoundTask[Any]], idempotency_key: str | None
) -> list[tuple[str, int]]:
    """Enqueue calls atomically. Returns the queue name and the message id of each."""
    if len(calls) > BATCH_CALLS_MAX:
        raise ValueError(f"a batch has at most {BATCH_CALLS_MAX} calls, not {len(calls)}: split it")
    encoded = []
    trace = {}
    for bound in calls:
        if not isinstance(bound, BoundTask):
            raise TypeError(f"a batch consists of calls such as task.bind(7), not {bound!r:.100}")
        encoded.append(await encode_job(app, bound))
        if idempotency_key is not None:
            # A retry has other spans, but must have an identical body. The node copies these headers to the messages.
            attributes = encoded[-1].options.get("attributes", {})
            trace = {name: str(attributes.pop(name)) for name in TRACE_ATTRIBUTES if name in attributes}

    async def send() -> list[int]:
        await _use_unscoped_keys(client, [call for call in encoded if call.body.key])
        messages = [Outgoing(queue, options | {"body": write_body(body)}) for queue, body, options in encoded]
        return await transact(app, client, messages, idempotency_key=idempotency_key, trace=trace)

    ids = await within_timeout(app, send()) if encoded else []
    return [(call.queue, message_id) for call, message_id in zip(encoded, ids, strict=True)]


async def _use_unscoped_keys(client: BaseClient, calls: Sequence[EncodedCall]) -> None:
    """Make each unique call a duplicate of the job that `find_unscoped_jobs` finds for it.

    A batch is atomic, so its keys are checked before it is sent.
    """
    for queue in dict.fromkeys(call.queue for call in calls):
        own = [call for call in calls if call.queue == queue]
        bodies = [call.body for call in own]
        await check_keys_are_free(client, queue, bodies)
        for call in compress(own, await find_unscoped_jobs(client, queue, bodies)):
            call.options["key"] = call.body.key


async def transact(
    app: Producer,
    client: BaseClient,
    messages: Sequence[Outgoing],
    *,
    acks: Sequence[dict[str, Any]] = (),
    idempotency_key: str | None = None,
    trace: dict[str, str] | None = None,
) -> list[int]:
    """Ack and send in one transaction, creating queues if necessary. Returns the ids of the messages, in order."""
    by_queue: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for queue, message in messages:
        by_queue[queue].append(message)
    steps = {"acks": list(acks), "sends": [{"queue": queue, "messages": each} for queue, each in by_queue.items()]}

    async def commit() -> list[int]:
        response = await client.nodes.request(
            "POST", "/v1/transactions", steps, idempotency_key=idempotency_key, trace=trace
        )
        sent = {each["queue"]: iter(message_ids(each["messages"])) for each in response.document["sends"]}
        return [next(sent[queue]) for queue, _ in messages]

    try:
        return await commit()
    except NotFound:
        for queue in by_queue:
            await app.create_queue(AsyncQueue(client, queue, str))
        return await commit()


def within_timeout[T](app: Producer, request: Awaitable[T]) -> Awaitable[T]:
    """Make `request` raise `Unavailable` if it takes longer than the application's `enqueue_timeout`."""
    return request if app.enqueue_timeout_s is None else _limited(request, app.enqueue_timeout_s)


async def _limited[T](request: Awaitable[T], timeout_s: float) -> T:
    try:
        async with asyncio.timeout(timeout_s):
            return await request
    except TimeoutError:
        raise Unavailable(
            f"the cluster did not confirm the job within enqueue_timeout ({timeout_s:g} s). The job may still be "
            "enqueued: to retry a task or a batch safely, enqueue it with an idempotency_key.",
            "unknown",
        ) from None


def _encode(call: Call, options: TaskOptions) -> tuple[CallBody, Options]:
    """Return the body and the options of a call's message. Its unique key and dedup id apply only to its task."""
    body = call.task.signature.encode(call.arguments)
    given = {name: value for name, value in options.items() if name not in ("queue", "idempotency_key", "attributes")}
    # The cluster refuses values that are empty or not strings, so those stay as they are.
    if options.get("unique") and isinstance(key := options.get("key"), str) and key:
        body.key = key
        given["key"] = scoped(body.task, key, KEY_BYTES_MAX)
    if isinstance(dedup_id := options.get("dedup_id"), str) and dedup_id:
        given["dedup_id"] = scoped(body.task, dedup_id, DEDUP_ID_BYTES_MAX)
    return body, cast(Options, given | {"attributes": call.attributes} if call.attributes else given)


def _not_enqueued(task: Task[Any, Any, Any]) -> RuntimeError:
    return RuntimeError(f"middleware skipped call_next() for task {task.name}, or hid its error: nothing was enqueued")
