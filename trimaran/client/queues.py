"""Queues and topics, whose messages have bodies of one type."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, Unpack
from urllib.parse import quote, urlencode
from uuid import uuid4

from trimaran.client.aliases import Aliased
from trimaran.client.batcher import Batcher
from trimaran.client.codec import BodyCodec
from trimaran.client.errors import Conflict, NotFound, TrimaranError
from trimaran.client.leases import RECEIPTS_MAX, now_s
from trimaran.client.messages import Ack, AsyncMessage
from trimaran.client.nodes import Response
from trimaran.client.options import (
    Changes,
    Duration,
    Options,
    Settings,
    encode_options,
    encode_settings,
    milliseconds,
)
from trimaran.client.receiver import Receiver

if TYPE_CHECKING:
    from trimaran.client.client import AsyncClient

T = TypeVar("T")
LEASE_S = 30.0
"""How long a message is held when this client dies; while it lives, leases are extended."""
WAIT_S = 20.0
REDRIVE_POLL_S = 0.1
RECEIPT_BYTES = 40
ACKS_BYTES_MAX = 100_000
"""Nodes read some more of a request without messages."""


def ack_bytes(ack: Ack) -> int:
    """About how large an ack is."""
    return RECEIPT_BYTES if ack.note is None else 2 * RECEIPT_BYTES + 3 * len(ack.note)


def message_bytes(message: dict[str, Any]) -> int:
    """About how large a message to send is."""
    return 100 + len(message["body"])


class AsyncQueue(Aliased, Generic[T]):
    """A queue. Nothing is asked of the cluster until a method is called."""

    def __init__(self, client: AsyncClient, name: str, body_type: type[T] | None) -> None:
        self.client, self.name, self.codec = client, name, BodyCodec(body_type)
        self.path = f"/v1/queues/{quote(name, safe='')}"
        self._sends: Batcher[dict[str, Any], int] = Batcher(self._send_gathered, message_bytes)
        self.acks: Batcher[Ack, bool | None] = Batcher(self._post_acks, ack_bytes, ACKS_BYTES_MAX)
        """Each answer says whether the message was still held. None: an earlier request, whose answer has not come, may
        have acked it."""

    async def create(self, **settings: Unpack[Settings]) -> Self:
        """Create the queue, or give one that is there these settings: `lease=60, attempts_max=5`. It keeps the others.

        See docs/use/queues.md for all; durations are in seconds, or `timedelta`.
        """
        params = encode_settings(settings)
        try:
            await self.client.nodes.request("PUT", self.path, params, only_new=True)
        except Conflict as rejection:
            if rejection.error_type != "queue-exists":
                raise
            if params:
                await self.client.nodes.request("PATCH", self.path, params)
        return self

    async def send(self, body: T, *, idempotency_key: str | None = None, **options: Unpack[Options]) -> int:
        """Send a message; returns its id once it is on the disks of a majority.

        once: a name of yours for this send. However often it is repeated within ten minutes, and by whomever, there is
        one message.
        """
        message = self.codec.message(body, options)
        if idempotency_key is not None:
            return (await self._post_messages([message], idempotency_key))[0]
        return await self._sends.submit(message)

    async def send_batch(
        self, bodies: Iterable[T], *, idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[int]:
        """Send up to 1,000 messages, all or none; returns their ids."""
        messages = [self.codec.message(body, options) for body in bodies]
        return await self._post_messages(messages, idempotency_key) if messages else []

    async def receive_batch(
        self,
        max_messages: int = 1,
        *,
        wait: Duration = WAIT_S,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> list[AsyncMessage[T]]:
        """Receive up to `max_messages` messages, waiting for the first; perhaps none.

        where: a filter by attributes (docs/filters.md).
        """
        params: dict[str, Any] = {"max": max_messages, "wait_ms": milliseconds(wait), "lease_ms": milliseconds(lease)}
        params |= ({"consumer": consumer} if consumer else {}) | ({"filter": where} if where is not None else {})
        idempotency_key = str(uuid4())
        try:
            document, is_repeat = await self.post("receive", params, idempotency_key=idempotency_key)
        except asyncio.CancelledError:
            self.client.run_cleanup(self._release_cancelled_receive(params, idempotency_key))
            raise
        return [AsyncMessage(self, item, params["lease_ms"], is_repeat=is_repeat) for item in document["messages"]]

    async def receive(
        self,
        *,
        prefetch: int = 1,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> AsyncGenerator[AsyncMessage[T], None]:
        """Receive messages for ever: `async for message in queue.receive():`, then `async with message:`.

        ahead: so many are fetched at once, and the next one is begun while the last one's ack is under way, which is
        much faster for short work. Those that were not begun when the loop ends are handed back.
        """
        receiver = Receiver(self, prefetch, lease, consumer, where)
        try:
            while True:
                yield await receiver.next()
        finally:
            await receiver.close()

    async def peek(self, *, after: int = 0, max_messages: int = 100) -> list[dict[str, Any]]:
        """Messages in any state, in order of their ids, without touching them."""
        return await self._list_messages(f"after={after}&limit={max_messages}")

    async def find(self, key: str) -> list[dict[str, Any]]:
        """Messages that were sent with this key, without touching them."""
        return await self._list_messages(f"key={quote(key, safe='')}")

    async def info(self) -> dict[str, Any]:
        """Settings and counts."""
        found: dict[str, Any] = (await self.client.nodes.request("GET", self.path)).document
        return found

    async def cancel(self, message_id: int) -> None:
        """Forget a message, whatever its state; who works on it finds its lease lost."""
        await self.client.nodes.request("DELETE", f"{self.path}/messages/{message_id}")

    async def reschedule(self, message_id: int, **changes: Unpack[Changes]) -> None:
        """Give a message that nobody holds another time or priority. `delay=0` is now, also for a dead letter."""
        await self.client.nodes.request("PATCH", f"{self.path}/messages/{message_id}", encode_options(changes))

    async def redrive(
        self,
        *,
        to: AsyncQueue[Any] | None = None,
        reason: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
        per_second: int | None = None,
    ) -> int:
        """Give dead letters another chance; returns how many, once all are moved (docs/redrive.md).

        to: where they go; by default each to the queue that gave it up. reason: only those whose reason begins so.
        Raises `Conflict` if it stops early, as when a destination is full. The cluster goes on if this program ends.
        """
        filters = {"dead": reason and {"reason": [{"prefix": reason}]}, "attributes": where, "body": where_body}
        params = {
            "to": None if to is None else to.name,
            "filter": {name: each for name, each in filters.items() if each},
            "rate": None if per_second is None else {"messages": per_second, "burst": max(1, per_second // 10)},
        }
        task = (await self.post("redrive", params)).document
        while task["state"] == "running":
            await asyncio.sleep(REDRIVE_POLL_S)
            task = await self.client.request("GET", f"{self.path}/redrive/{task['task']}")
        if task["state"] != "done":
            detail = f"redrive {task['task']} of {self.name} was {task['state']} after {task['moved']} messages"
            raise Conflict(409, {"type": f"redrive-{task['state']}", "detail": detail, **task.get("cause", {})})
        return int(task["moved"])

    async def dead_letter_counts(self) -> dict[str, int]:
        """Count the dead letters by reason, the most frequent first."""
        counts, after = Counter[str](), 0
        while True:
            page = await self.client.request("GET", f"{self.path}/dead-letters?after={after}")
            for group in page["groups"]:
                counts[group["reason"]] += group["count"]
            if page["complete"]:
                return dict(counts.most_common())
            after = page["after"]

    async def why(self, message_id: int) -> list[dict[str, Any]]:
        """All that keeps a message from being delivered now, each with its `code`; nothing, and it is next."""
        found: list[dict[str, Any]] = await self._get_message_field(message_id, "why", "reasons")
        return found

    async def history(self, message_id: int) -> list[dict[str, Any]]:
        """What has happened to a message, oldest first."""
        found: list[dict[str, Any]] = await self._get_message_field(message_id, "history", "events")
        return found

    async def wait_for(
        self, message_id: int | None = None, *, key: str | None = None, timeout: Duration | None = None
    ) -> dict[str, Any]:
        """Wait until a message, or the last one with a key, is done, gone or given up; returns what came of it.

        That is its `state`, `gone` or `dead`, the `note` that its consumer has left, and its `fate` if it has gone.
        Raises `TimeoutError`.
        """
        until_s = math.inf if timeout is None else now_s() + milliseconds(timeout) / 1000
        while True:
            left_s = max(0.0, min(until_s - now_s(), WAIT_S))
            selector = {"message_id": message_id} if key is None else {"key": key}
            path = f"{self.path}/await?{urlencode(selector | {'wait_ms': round(1000 * left_s)})}"
            found: dict[str, Any] = (await self.client.nodes.request("GET", path)).document
            if found["state"] in ("gone", "dead"):
                return found
            if now_s() >= until_s:
                raise TimeoutError(f"message {found['message_id']} of {self.name} is still {found['state']}")
            message_id, key = found["message_id"], None

    async def purge(self) -> int:
        """Forget all messages; returns how many there were."""
        return int((await self.post("purge")).document["purged"])

    async def delete(self) -> None:
        """Forget the queue and all its messages."""
        await self.client.nodes.request("DELETE", self.path)

    async def flush(self) -> None:
        """Wait until all that was asked for is answered."""
        await self._sends.flush()
        await self.acks.flush()

    async def release(self, receipts: Sequence[str]) -> None:
        """Give back what nobody has begun: it is delivered again at once, as if it had never been."""
        params = {"reason": "it was fetched, and not begun", "delay_ms": 0, "failed": False}
        with suppress(TrimaranError):
            for start in range(0, len(receipts), RECEIPTS_MAX):
                await self.post(
                    "nack", params | {"receipts": receipts[start : start + RECEIPTS_MAX]}, deduplicate=False
                )

    async def post(
        self,
        action: str,
        params: Any = None,
        *,
        idempotency_key: str | None = None,
        deduplicate: bool = True,
        trace: dict[str, str] | None = None,
    ) -> Response:
        """Ask for one of the things that can be done with a queue."""
        try:
            return await self.client.nodes.request(
                "POST",
                f"{self.path}/{action}",
                params,
                idempotency_key=idempotency_key,
                deduplicate=deduplicate,
                trace=trace,
            )
        except NotFound as rejection:
            if rejection.error_type != "queue-not-found":
                raise
            in_python = {"detail": self.name, "remedy": f"Create it: client.queue({self.name!r}).create()"}
            raise NotFound(rejection.status, rejection.problem | in_python) from None

    async def _release_cancelled_receive(self, params: dict[str, Any], idempotency_key: str) -> None:
        """Ask once more for what a receive may have had when it was cancelled, and hand it back."""
        with suppress(TrimaranError):
            document, _ = await self.post("receive", params | {"wait_ms": 0}, idempotency_key=idempotency_key)
            await self.release([item["receipt"] for item in document["messages"]])

    async def _get_message_field(self, message_id: int, resource: str, field: str) -> Any:
        return (await self.client.nodes.request("GET", f"{self.path}/messages/{message_id}/{resource}")).document[field]

    async def _list_messages(self, query: str) -> list[dict[str, Any]]:
        response = await self.client.nodes.request("GET", f"{self.path}/messages?{query}")
        found: list[dict[str, Any]] = response.document["messages"]
        return found

    async def _send_gathered(self, messages: Sequence[dict[str, Any]]) -> list[int]:
        return await self._post_messages(messages, None)

    async def _post_messages(self, messages: Sequence[dict[str, Any]], idempotency_key: str | None) -> list[int]:
        trace: dict[str, str] = {}
        if idempotency_key is not None and "traceparent" in messages[0].get("attributes", ()):
            # Each repetition is another span. As headers the trace reaches the messages, and the body stays the same.
            attributes = dict(messages[0]["attributes"])
            trace = {name: str(attributes.pop(name)) for name in ("traceparent", "tracestate") if name in attributes}
            messages = [message | {"attributes": attributes} for message in messages]
        response = await self.post("messages", {"messages": messages}, idempotency_key=idempotency_key, trace=trace)
        return [item["message_id"] for item in response.document["messages"]]

    async def _post_acks(self, acks: Sequence[Ack]) -> list[bool | None]:
        notes = {ack.receipt: ack.note for ack in acks if ack.note is not None}
        params = {"receipts": [ack.receipt for ack in acks]} | ({"notes": notes} if notes else {})
        document, is_repeat = await self.post("ack", params, deduplicate=False)
        return [item["status"] == "acked" or (None if is_repeat else False) for item in document["results"]]


class AsyncTopic(Aliased, Generic[T]):
    """A topic: what is published on it goes to the queues of all subscriptions that want it."""

    def __init__(self, client: AsyncClient, name: str, body_type: type[T] | None) -> None:
        self.client, self.name, self.codec = client, name, BodyCodec(body_type)
        self.path = f"/v1/topics/{quote(name, safe='')}"

    async def create(self, *, fifo: bool = False) -> Self:
        """Create the topic if it is not there."""
        await self.client.nodes.request("PUT", self.path, {"fifo": True} if fifo else {})
        return self

    async def subscribe(
        self,
        queue: AsyncQueue[Any],
        *,
        name: str = "",
        pattern: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
    ) -> None:
        """Have a queue get what is published with a routing key like `pattern`, and fits a filter (docs/filters.md).

        The filter looks at the attributes, or at the body. A subscription of the same name, which is the queue's if you
        give none, is replaced.
        """
        params: dict[str, Any] = {"queue": queue.name} | ({"pattern": pattern} if pattern else {})
        if where is not None:
            params["filter"] = where
        elif where_body is not None:
            params |= {"filter": where_body, "filter_on": "body"}
        await self.client.nodes.request(
            "PUT", f"{self.path}/subscriptions/{quote(name or queue.name, safe='')}", params
        )

    async def unsubscribe(self, name: str) -> None:
        """End the subscription of this name, which is its queue's unless it was given another."""
        await self.client.nodes.request("DELETE", f"{self.path}/subscriptions/{quote(name, safe='')}")

    async def publish(
        self, body: T, *, routing_key: str = "", idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[str]:
        """Publish a message, and return the names of the queues that received it."""
        message = self.codec.message(body, options) | ({"routing_key": routing_key} if routing_key else {})
        response = await self.client.nodes.request(
            "POST", f"{self.path}/messages", message, idempotency_key=idempotency_key
        )
        return [item["queue"] for item in response.document["messages"][0]["queues"]]

    async def delete(self) -> None:
        """Forget the topic and its subscriptions; what is in queues stays there."""
        await self.client.nodes.request("DELETE", self.path)
