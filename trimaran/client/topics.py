"""`AsyncTopic`: publishing, and managing subscriptions."""

from collections.abc import Mapping
from copy import deepcopy
from typing import Any, Self, Unpack
from urllib.parse import quote

from trimaran.client.base_client import BaseClient
from trimaran.client.codec import BodyCodec
from trimaran.client.declarations import declare_sender
from trimaran.client.options import (
    Options,
)
from trimaran.client.pickling import Portable
from trimaran.client.queues import AsyncQueue
from trimaran.client.sent import Published, read_published
from trimaran.client.tracing import current_trace
from trimaran.client.transport.attempts import Request
from trimaran.client.values.built_ins import built_in


class AsyncTopic[T](Portable):
    """A handle for a topic, returned by `AsyncClient.topic`.

    Each published message is copied to the queue of every matching subscription.
    """

    def __init__(self, client: BaseClient, name: str, body_type: type[T] | None) -> None:
        self.client = client
        self.name = name
        self._body_type = body_type
        self.codec = BodyCodec(body_type)
        self.path = f"/v1/topics/{quote(name, safe='')}"

    def __reduce__(self) -> tuple[Any, ...]:
        return AsyncTopic, (self.client, self.name, self._body_type)

    async def create(self, *, fifo: bool | None = None) -> Self:
        """Create the topic if it does not exist, and return this handle. `fifo` is the default for `NAME.fifo`."""
        await self.client.nodes.request("PUT", self.path, {} if fifo is None else {"fifo": fifo}, by_program=True)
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
        """Subscribe a queue to the messages that match a routing-key pattern and a filter.

        If the cluster refuses to replace a subscription of this queue, the stored one stays, and a warning is logged.

        Args:
            queue: The queue that receives the messages.
            name: The subscription's name, by default the queue's. A subscription with the same name is replaced.
            pattern: A routing-key pattern, such as `orders.*`. By default, every routing key matches.
            where: A filter on message attributes.
            where_body: A filter on the JSON body.

        Raises:
            ValueError: Both filters are given. Or `name` is omitted, and the call would replace a different
                subscription that this client has made.
        """
        if where is not None and where_body is not None:
            raise ValueError("a subscription has one filter: give either where or where_body")
        params: dict[str, Any] = {"queue": queue.name} | ({"pattern": pattern} if pattern else {})
        if where is not None:
            params["filter"] = dict(where)
        elif where_body is not None:
            params |= {"filter": dict(where_body), "filter_on": "body"}
        made = self.client.topic_subscriptions[self.name]
        subscription = name or queue.name
        if not name and made.get(subscription, params) != params:
            raise ValueError(
                f"this would replace the subscription of {queue.name} to {self.name} that this client has made: "
                f"give another name to add a second one, or name={subscription!r} to replace it"
            )
        before = made.get(subscription)
        made[subscription] = deepcopy(params)  # before the request, so that a concurrent call finds it
        path = f"{self.path}/subscriptions/{quote(subscription, safe='')}"
        try:
            await declare_sender(self.client.nodes, f"subscription {subscription} of {self.name}", path, params)
        except BaseException:
            if before is None:
                made.pop(subscription, None)
            raise

    async def unsubscribe(self, name: str, *, confirm: bool = False) -> None:
        """Delete a subscription. Its name defaults to the name of its queue. `confirm` accepts a loss of messages."""
        self.client.topic_subscriptions[self.name].pop(name, None)
        path = f"{self.path}/subscriptions/{quote(name, safe='')}"
        await self.client.nodes.request("DELETE", path + "?confirm=true" * confirm)

    async def publish(
        self, body: T, *, routing_key: str = "", idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> Published:
        """Publish a message atomically: either every matching queue receives it, or none does.

        Args:
            body: The body, of the topic's body type.
            routing_key: The key that subscriptions' patterns are matched against.
            idempotency_key: Identifies this request across your own retries, as in `AsyncQueue.send`.
            **options: Message options, as in `AsyncQueue.send`.

        Returns:
            The names of the queues that have the message. The list's `duplicate` says whether it was sent before.
        """
        request = self._publish_request(body, routing_key, idempotency_key, options)
        return read_published((await self.client.nodes.perform(request)).document)

    async def delete(self, *, confirm: bool = False) -> None:
        """Delete the topic and its subscriptions. Messages that are already in queues remain.

        Without `confirm`, it raises `Conflict` if that would pause a schedule, drop messages or affect another owner.
        """
        await self.client.nodes.request("DELETE", self.path + "?confirm=true" * confirm)
        self.client.topic_subscriptions.pop(self.name, None)

    def _publish_request(self, body: T, routing_key: str, idempotency_key: str | None, options: Options) -> Request:
        message = self.codec.message(body, options) | ({"routing_key": built_in(routing_key)} if routing_key else {})
        path = f"{self.path}/messages"
        return self.client.nodes.prepare("POST", path, message, idempotency_key=idempotency_key, trace=current_trace())
