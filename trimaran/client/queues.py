"""`AsyncQueue`: sending, receiving, inspecting and redriving messages."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any, Self, Unpack
from urllib.parse import quote

from trimaran.client.base_client import BaseClient
from trimaran.client.base_queue import BaseQueue
from trimaran.client.batcher import Batcher
from trimaran.client.completions import Completion, ReadAhead, has_ended, read_completion
from trimaran.client.declarations import declare_queue
from trimaran.client.errors import Conflict, NotFound, Unavailable
from trimaran.client.leases import deadline_s, now_s
from trimaran.client.messages import AsyncMessage, messages_of
from trimaran.client.options import (
    Changes,
    Duration,
    Options,
    PushOptions,
    Settings,
    encode_options,
    encode_settings,
    milliseconds,
)
from trimaran.client.outgoing import Outgoing, encode_batch
from trimaran.client.pickling import Portable
from trimaran.client.queue_watch import QueueOutcome, QueueProgress, QueueWatch
from trimaran.client.receiver import Receiver
from trimaran.client.redriven import Redriven
from trimaran.client.sent import message_ids
from trimaran.client.subscription import WAIT_S, receive_params
from trimaran.client.tracing import TRACE_ATTRIBUTES, current_trace, with_current_trace
from trimaran.client.transport.attempts import RESPONSE_TIMEOUT_S, Request

REDRIVE_POLL_S = 0.1
SECRET_OVERLAP_S = 86_400.0
PUSH_TRIAL_S = 15.0
"""The longest time for which a node waits for the response to a trial request."""


def message_bytes(message: dict[str, Any]) -> int:
    """Estimate the encoded size of a message."""
    return 100 + len(message["body"])


class AsyncQueue[T](BaseQueue[T], Portable):
    """A handle for a queue, returned by `AsyncClient.queue`.

    All methods except `create` raise `NotFound` if the queue does not exist. Durations are seconds or `timedelta`.
    """

    def __init__(self, client: BaseClient, name: str, body_type: type[T] | None) -> None:
        super().__init__(client, name, body_type)
        self._sends: Batcher[dict[str, Any], int] = Batcher(self._send_batched, message_bytes, group=_group)
        self._body_type = body_type

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("queue", self.name, self._body_type), (self.client,)

    async def create(self, **settings: Unpack[Settings]) -> Self:
        """Create the queue, or update the given settings if it exists: `create(lease=60, attempts_max=5)`.

        If the change is refused, the queue keeps its stored settings, and a warning is logged once. For example, the
        access key may lack the right, or the change may drop messages.

        If a queue with `delete_unused_after` has deleted itself, it gets this client's subscriptions again.

        Args:
            **settings: Queue settings. An existing queue keeps the settings that are not given.

        Returns:
            This queue handle.

        Raises:
            APIError: The queue is missing and cannot be created, it has another `fifo`, or a setting is invalid.
        """
        params = encode_settings(settings)
        self._settings.forget()
        if await declare_queue(self.client.nodes, self.name, params):
            await self._renew_subscriptions(restore=bool(params.get("delete_unused_after_ms")))
        return self

    async def _renew_subscriptions(self, *, restore: bool) -> None:
        """Restore or forget the subscriptions to topics that this client made for a deleted queue of this name."""
        for topic, made in list(self.client.topic_subscriptions.items()):
            for name, params in [each for each in made.items() if each[1]["queue"] == self.name]:
                if restore:
                    path = f"/v1/topics/{quote(topic, safe='')}/subscriptions/{quote(name, safe='')}"
                    with suppress(NotFound):  # The topic has been deleted too.
                        await self.client.nodes.request("PUT", path, params, by_program=True)
                else:
                    del made[name]

    async def send(self, body: T, *, idempotency_key: str | None = None, **options: Unpack[Options]) -> int:
        """Send a message, and return its id once a majority of the replicas has it on disk.

        Concurrent sends that have no `idempotency_key` are combined into one request. With the asyncio client,
        concurrent sends to the same `group` are stored in the order in which you called `send`.

        Args:
            body: The body, of the queue's body type.
            idempotency_key: Identifies this send across your own retries. If you repeat the send within ten minutes,
                with the same `idempotency_key` and the same access key, no new message is created. The call returns the
                id of the first message. Under very high load, the cluster remembers a key for only five minutes.
            **options: `delay`, `at`, `ttl`, `priority`, `attributes`, `group`, `key`, `unique` and `dedup_id`.

        Returns:
            The id. If the queue discarded the message for its `dedup_id`, content or `unique` key, it is a `Duplicate`.

        Raises:
            TypeError: The body has the wrong type, or the message cannot be encoded.
            TooLarge: The body exceeds the queue's `body_bytes_max`.
            Full: The queue or a quota is at its limit, or the nodes are out of disk space.
        """
        message = self.codec.message(body, options)
        if idempotency_key is not None:
            return (await self._post_messages([message], idempotency_key))[0]
        return await self._sends.submit(with_current_trace(message))

    async def send_batch(
        self, bodies: Iterable[T | Outgoing[T]], *, idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[int]:
        """Send up to 1,000 messages atomically, and return their ids in order.

        To give a message options of its own, wrap its body in `Outgoing`. The options of the call are the defaults for
        all messages. A `dedup_id` or `unique` key that several messages would share raises `ValueError`. Arguments,
        results and errors are otherwise those of `send`.
        """
        messages = encode_batch(self.codec, bodies, options)
        return await self._post_messages(messages, idempotency_key) if messages else []

    async def receive_batch(
        self,
        max_messages: int = 1,
        *,
        wait: Duration = WAIT_S,
        lease: Duration | None = None,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
        one_per_group: bool = True,
    ) -> list[AsyncMessage[T]]:
        """Receive one batch of messages. The client extends their leases until they are settled.

        Args:
            max_messages: The maximum number of messages to return.
            wait: How long to wait for the first message.
            lease: How soon the messages are redelivered if this process dies. Defaults to the queue's `lease`.
            consumer: A name that identifies this consumer to the cluster.
            where: A filter on message attributes. Only matching messages are received.
            one_per_group: From a FIFO queue, take only the first message of each group, so that none can overtake a
                failed one. Pass False if you process the whole batch together.

        Returns:
            The messages, or an empty list if none arrived within `wait`.
        """
        params = await self._with_lease(receive_params(lease, consumer, where))
        params |= {"max": max_messages, "wait_ms": milliseconds(wait), "one_per_group": one_per_group}
        return messages_of(self, await self._receive(params), params["lease_ms"])

    async def receive(
        self,
        *,
        prefetch: int = 1,
        lease: Duration | None = None,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> AsyncGenerator[AsyncMessage[T]]:
        """Iterate over messages as they arrive, indefinitely. Outages are logged and retried.

            async for message in queue.receive():
                async with message:
                    print(message.body)

        Args:
            prefetch: How many messages to fetch at a time. Above 1, the next message is also processed while the
                previous ack is in flight, which is much faster for short work. Unprocessed messages are released
                when the iterator is closed.
            lease: How soon the messages are redelivered if this process dies. Defaults to the queue's `lease`.
            consumer: A name that identifies this consumer to the cluster.
            where: A filter on message attributes. Only matching messages are received.
        """
        receiver = Receiver(self, prefetch, receive_params(lease, consumer, where))
        try:
            while True:
                yield receiver.take() or await receiver.next()
        finally:
            await receiver.close()

    async def peek(self, *, after: int = 0, max_messages: int = 100) -> list[dict[str, Any]]:
        """List messages in any state, ordered by id, without receiving them.

        Args:
            after: List only messages with a higher id. Use it for paging.
            max_messages: The maximum number of messages to return.

        Returns:
            The messages as the HTTP API returns them, with their bodies undecoded.
        """
        return await self._list_messages(f"after={after}&limit={max_messages}")

    async def find(self, key: str) -> list[dict[str, Any]]:
        """List the messages that were sent with `key`, without receiving them. The format is that of `peek`."""
        return await self._list_messages(f"key={quote(key, safe='')}")

    async def info(self) -> dict[str, Any]:
        """Return the queue's `settings`, and message counts such as `ready`, `leased` and `delayed`."""
        result: dict[str, Any] = (await self.client.nodes.request("GET", self.path)).document
        return result

    async def cancel(self, message_id: int) -> None:
        """Delete a message in any state. A consumer that is processing it loses its lease."""
        await self.client.nodes.request("DELETE", f"{self.path}/messages/{message_id}")

    async def reschedule(self, message_id: int, **changes: Unpack[Changes]) -> None:
        """Change the delivery time, TTL, priority or attributes of a message.

        Args:
            message_id: The id of the message.
            **changes: `delay`, `at`, `ttl`, `priority` and `attributes`. `delay=0` makes the message ready now,
                even if it is a dead letter.

        Raises:
            Conflict: The message is leased.
        """
        await self.client.nodes.request("PATCH", f"{self.path}/messages/{message_id}", encode_options(changes))

    async def redrive(
        self,
        *,
        to: AsyncQueue[Any] | None = None,
        reason: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
        per_second: int | None = None,
        include_ready: bool = False,
    ) -> Redriven:
        """Move dead letters back for redelivery. Waits for completion, and returns the number moved.

        The redrive runs in the cluster, and continues if this program exits.

        Args:
            to: The destination. By default, each message returns to the queue that dead-lettered it.
            reason: Move only dead letters whose reason starts with this prefix.
            where: Move only messages whose attributes match this filter.
            where_body: Move only messages whose JSON body matches this filter.
            per_second: The maximum number of messages to move per second.
            include_ready: With `to`, also move ready messages that are not dead letters.

        Raises:
            Conflict: The redrive stopped early, for example because a destination is full, or it could move none of
                the messages that it found.
        """
        filters = {"dead": reason and {"reason": [{"prefix": reason}]}, "attributes": where, "body": where_body}
        params = {
            "to": None if to is None else to.name,
            "filter": {name: each for name, each in filters.items() if each},
            "rate": None if per_second is None else {"messages": per_second, "burst": max(1, per_second // 10)},
        }
        ready = {"include_ready": True} if include_ready else {}
        task = (await self.post("redrive", params | ready)).document
        while task["state"] == "running":
            await asyncio.sleep(REDRIVE_POLL_S)
            task = (await self.client.nodes.request("GET", f"{self.path}/redrive/{task['task']}")).document
        if task["state"] != "done":
            moved = "1 message" if task["moved"] == 1 else f"{task['moved']} messages"
            detail = f"redrive {task['task']} of {self.name} was {task['state']} after {moved}"
            raise Conflict(409, {"type": f"redrive-{task['state']}", "detail": detail, **task.get("cause", {})})
        redriven = Redriven(task["moved"])
        redriven.held = task["held"]
        redriven.skipped = task.get("skipped", 0)
        return redriven

    async def retry(self, message_id: int) -> tuple[str, int]:
        """Move one dead letter of this queue back to its source queue. Return that queue's name and the id there.

        Raises `Conflict` if the message is leased or is not a dead letter.
        """
        retried = (await self.post(f"messages/{message_id}/retry", {})).document
        return retried["queue"], retried["message_id"]

    async def dead_letter_counts(self) -> dict[str, int]:
        """Return the number of dead letters for each reason, most frequent first."""
        counts = Counter[str]()
        after = 0
        while True:
            page = (await self.client.nodes.request("GET", f"{self.path}/dead-letters?after={after}")).document
            for group in page["groups"]:
                counts[group["reason"]] += group["count"]
            if page["complete"]:
                return dict(counts.most_common())
            after = page["after"]

    async def why(self, message_id: int) -> list[dict[str, Any]]:
        """Return the reasons why a message cannot be delivered now, each with a `code`; empty if it is next."""
        result: list[dict[str, Any]] = await self._get_message_field(message_id, "why", "reasons")
        return result

    async def history(self, message_id: int) -> list[dict[str, Any]]:
        """Return a message's events, oldest first."""
        result: list[dict[str, Any]] = await self._get_message_field(message_id, "history", "events")
        return result

    async def wait_for(
        self, message_id: int | None = None, *, key: str | None = None, timeout: Duration | None = None
    ) -> dict[str, Any]:
        """Wait until a message is acked, removed or dead-lettered, and return its final state.

        Args:
            message_id: The id of the message.
            key: Wait for the latest message with this key instead.
            timeout: The longest time to wait. By default there is no limit.

        Returns:
            A dictionary with the `state` (`"gone"` or `"dead"`) and the consumer's `note`, if any. If the state is
            `"gone"`, `fate` holds the event that removed the message.

        Raises:
            TimeoutError: The message is still in the queue after `timeout`.
            NotFound: The message does not exist, or its final state is no longer stored.
        """
        message = _id_of(message_id or 0) if key is None else str(key)
        return await self._wait(partial(read_completion, self.client.nodes, self.name), message, deadline_s(timeout))

    async def wait_for_all(
        self, message_ids: Iterable[int], *, timeout: Duration | None = None
    ) -> list[dict[str, Any]]:
        """Like `wait_for`, for any number of messages. Returns their final states in order, and needs few requests.

        Args:
            message_ids: The ids of the messages, such as those from `send_batch`.
            timeout: The longest time to wait for all of them. By default there is no limit.
        """
        if isinstance(message_ids, str | bytes):
            raise TypeError("give a list of message ids, not one string")
        ids = list(map(_id_of, message_ids))
        read = partial(ReadAhead(self.name, ids, is_eager=True).read, self.client.nodes)
        until_s = deadline_s(timeout)
        return [await self._wait(read, each, until_s) for each in ids]

    async def _wait(
        self, read: Callable[[Any, float], Awaitable[Completion]], message: int | str, until_s: float
    ) -> Completion:
        while not has_ended(found := await read(message, max(0.0, min(until_s - now_s(), WAIT_S)))):
            message = found["message_id"]
            if now_s() >= until_s:
                raise TimeoutError(f"message {message} of {self.name} is still {found['state']}")
        return found

    async def wait_until_done(
        self, timeout: Duration | None = None, *, on_progress: Callable[[QueueProgress], object] | None = None
    ) -> QueueOutcome:
        """Wait until the queue has no ready, leased or delayed message, and no redrive or workflow will add one.

        The access key needs the role `monitor` on the queue, and `viewer` on its dead-letter queue. Redrives and
        workflows of queues that the key may not see are not waited for.

        Args:
            timeout: The longest time to wait. By default there is no limit.
            on_progress: A function that is called about once a second, and more often at first.

        Returns:
            The numbers of `dead` letters and of lost messages, and whether the latest batch has `succeeded`.

        Raises:
            TimeoutError: The queue is not done after `timeout`.
            AccessDenied: The dead-letter queue may hold messages of this queue, and the key may not read it.
            Unavailable: No node responded at first, or later for five minutes.
        """
        watch = QueueWatch(self.client.nodes, self.name, timeout)
        while isinstance(state := await watch.poll(), QueueProgress):
            if on_progress is not None:
                on_progress(state)
        return state

    async def pause(self) -> None:
        """Stop delivering messages. Sends are still accepted, and leased messages can still be acked."""
        await self.post("pause")

    async def resume(self) -> None:
        """Resume deliveries after `pause`, or end a throttle that `RetryLater` has asked for."""
        await self.post("resume")

    async def retry_now(self) -> int:
        """End the delay of all messages that wait for a retry, and return how many there were."""
        return int((await self.post("retry-now")).document["retried"])

    async def purge(self) -> int:
        """Delete all messages, and return how many there were."""
        return int((await self.post("purge")).document["purged"])

    async def delete(self, *, confirm: bool = False) -> list[dict[str, Any]]:
        """Delete the queue with its messages and its subscriptions.

        Args:
            confirm: Whether to go ahead if that pauses a schedule, or affects another owner's resource.

        Returns:
            All effects of the deletion if it has deleted a subscription or paused a schedule, and otherwise none.

        Raises:
            Conflict: The deletion needs `confirm`. The error's `problem["effects"]` lists its effects.
        """
        done = (await self.client.nodes.request("DELETE", self.path + "?confirm=true" * confirm)).document
        await self._renew_subscriptions(restore=False)
        return list(done["effects"]) if done else []

    async def set_push_target(self, url: str | None = None, **options: Unpack[PushOptions]) -> dict[str, Any]:
        """Make the cluster post this queue's messages to a URL, or change the given settings of its push target.

        Args:
            url: The endpoint. An existing target keeps its URL if this is omitted.
            **options: `concurrency`, `timeout`, `format`, `headers` and `secret`.

        Returns:
            The target, which is now active. It includes the signing `secret` only if this call generated it.

        Raises:
            Conflict: The nodes' `--push-allow` does not cover the URL.
        """
        params: dict[str, Any] = {"url": url, **options}
        if (timeout := params.pop("timeout", None)) is not None:
            params["timeout_ms"] = milliseconds(timeout)
        if params.get("headers") is not None:
            params["headers"] = dict(params["headers"])
        return await self._push_request("PUT", "push", params)

    async def push_target(self) -> dict[str, Any]:
        """Return the push target's settings, its `state`, and the `reason` if its latest request has failed.

        Raises `NotFound` if the queue has no target, as do the methods that test, rotate, resume and delete it.
        """
        return await self._push_request("GET", "push")

    async def test_push_target(self, body: str | None = None) -> dict[str, Any]:
        """Send one signed trial request to the push target. It does not affect the queue.

        Args:
            body: The text to post. By default, `{"type":"trimaran.test"}`.

        Returns:
            A dictionary with `delivered`, `status`, `reason`, `duration_ms` and `node`, also if the endpoint fails.
        """
        return await self._push_request("POST", "push/test", {"body": body}, wait_s=PUSH_TRIAL_S)

    async def rotate_push_secret(self, *, overlap: Duration = SECRET_OVERLAP_S, secret: str | None = None) -> str:
        """Replace the push target's signing secret, and return the new one.

        Args:
            overlap: How long requests are signed with the earlier secrets too.
            secret: The new secret. By default, a random one.
        """
        params = {"overlap_ms": milliseconds(overlap), "secret": secret}
        target = await self._push_request("POST", "push/rotate-secret", params)
        return secret or str(target["secret"])

    async def resume_push_target(self) -> None:
        """Make a disabled, probing or throttled push target active."""
        await self._push_request("POST", "push/resume")

    async def delete_push_target(self, *, confirm: bool = False) -> None:
        """Delete the push target. `confirm` accepts that a queue with messages may then delete itself as unused."""
        await self._push_request("DELETE", "push" + "?confirm=true" * confirm)

    async def flush(self) -> None:
        """Wait until all pending sends and acks have completed."""
        await self._sends.flush()
        await self.acks.flush()

    async def _abandon(self) -> None:
        for batcher in (self._sends, self.acks):
            await batcher.abandon(Unavailable("the client was closed before a node completed the request", "unknown"))

    async def _push_request(
        self, method: str, resource: str, params: dict[str, Any] | None = None, *, wait_s: float = 0
    ) -> dict[str, Any]:
        given = params and {name: value for name, value in params.items() if value is not None}
        try:
            response = await self.client.nodes.request(
                method,
                f"{self.path}/{resource}",
                given,
                by_program=True,
                response_timeout_s=RESPONSE_TIMEOUT_S + wait_s,
            )
        except NotFound as rejection:
            raise self._with_remedy(rejection) from None
        return response.document or {}

    async def _get_message_field(self, message_id: int, resource: str, field: str) -> Any:
        return (await self.client.nodes.request("GET", f"{self.path}/messages/{message_id}/{resource}")).document[field]

    async def _list_messages(self, query: str) -> list[dict[str, Any]]:
        response = await self.client.nodes.request("GET", f"{self.path}/messages?{query}")
        result: list[dict[str, Any]] = response.document["messages"]
        return result

    async def _send_batched(self, messages: Sequence[dict[str, Any]]) -> list[int]:
        """Send without trace headers: this runs in the context of an arbitrary earlier caller."""
        return message_ids((await self.post("messages", {"messages": messages})).document["messages"])

    async def _post_messages(self, messages: Sequence[dict[str, Any]], idempotency_key: str | None) -> list[int]:
        params, trace = _send_params(messages, idempotency_key)
        response = await self.post("messages", params, idempotency_key=idempotency_key, trace=trace)
        return message_ids(response.document["messages"])

    def _send_request(self, body: T, idempotency_key: str | None, options: Options) -> Request:
        """Return the request that `send` would make, for the blocking client."""
        params, trace = _send_params([self.codec.message(body, options)], idempotency_key)
        path = f"{self.path}/messages"
        return self.client.nodes.prepare("POST", path, params, idempotency_key=idempotency_key, trace=trace)


def _group(message: dict[str, Any]) -> str:
    return str(message.get("group") or "")


def _send_params(
    messages: Sequence[dict[str, Any]], idempotency_key: str | None
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the body of a send, and its trace context headers."""
    trace = current_trace()
    if idempotency_key is not None and "traceparent" in (own := _trace_of(messages[0])):
        # A retry has a different span, but must have an identical body. So send the trace context as headers, which
        # the node copies to the messages that have none.
        trace = own
        messages = [_without_trace(each) if _trace_of(each) == trace else each for each in messages]
    return {"messages": messages}, trace


def _trace_of(message: dict[str, Any]) -> dict[str, str]:
    attributes = message.get("attributes", {})
    return {name: str(attributes[name]) for name in TRACE_ATTRIBUTES if name in attributes}


def _without_trace(message: dict[str, Any]) -> dict[str, Any]:
    attributes = {name: value for name, value in message["attributes"].items() if name not in TRACE_ATTRIBUTES}
    return message | {"attributes": attributes}


def _id_of(message_id: object) -> int:
    """Return a message id that may be given as text. Raises `ValueError`, also for 1.5 and True."""
    return int(str(message_id))
