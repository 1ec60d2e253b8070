"""Tells whether another connection still owns an exclusive queue, or still consumes an auto-delete queue.

An AMQP broker knows both from its connections. Here, a connection shows its *presence* on such a queue with a
subscription that takes no messages. The cluster lists that subscription among the queue's live consumers, until the
connection ends it or its process dies.
"""

import asyncio
from contextlib import suppress

from trimaran.client.base_queue import LEASE_S
from trimaran.client.client import AsyncClient
from trimaran.client.queues import AsyncQueue
from trimaran.client.subscription import ABSENT_SUFFIX, Subscription
from trimaran.client.workers import RETURN_AFTER_S, new_worker_name, worker_params

LIFETIME_TAG = "kombu-lifetime"
"""The queue tag that says whether the queue was declared as `EXCLUSIVE` or as `AUTO_DELETE`."""
EXCLUSIVE = "exclusive"
AUTO_DELETE = "auto-delete"
FETCHER_SUFFIX = "-kombu"
"""Ends the consumer name under which a channel fetches messages.

Such a name says nothing about presence, because it stays among the live consumers for 30 seconds after its last poll.
"""
NO_MESSAGE = {"kombu-presence": [{"exists": True}]}
"""A filter that matches no message."""
ACCEPT_TIMEOUT_S = 3.0


class Presence:
    """The presence of one connection on its exclusive and auto-delete queues. Use it on the client's event loop."""

    def __init__(self) -> None:
        self._name = new_worker_name()
        self._subscriptions: dict[str, Subscription[str]] = {}

    async def begin(self, queue: AsyncQueue[str]) -> None:
        """Appear among the queue's live consumers."""
        if queue.name in self._subscriptions:
            return
        has_stream = await queue.client.nodes.stream() is not None
        params = worker_params(self._name, LEASE_S, RETURN_AFTER_S) | ({} if has_stream else {"filter": NO_MESSAGE})
        accepted = asyncio.Event()
        subscription = Subscription(queue, params, queue.client.start_release, lambda _: None, lambda _: accepted.set())
        self._subscriptions[queue.name] = subscription
        subscription.start()
        if has_stream:
            with suppress(TimeoutError):  # The subscription keeps trying.
                await asyncio.wait_for(accepted.wait(), ACCEPT_TIMEOUT_S)
        else:  # Over HTTP, only a consumer that polls is listed.
            await subscription.poll(1)
            subscription.set_credit(1)

    async def end(self, queue: str) -> None:
        """Disappear from the queue's live consumers."""
        if (subscription := self._subscriptions.pop(queue, None)) is not None:
            await subscription.stop()

    async def others(self, client: AsyncClient, queue: str) -> tuple[list[str], bool]:
        """Return the other processes that are present on a queue, and whether every node has reported its consumers."""
        live = await client.request("GET", f"/v1/live-consumers?queue={queue}")
        named = [(each["consumer"].removesuffix(ABSENT_SUFFIX), each) for each in live["consumers"]]
        others = [each for name, each in named if name != self._name and not name.endswith(FETCHER_SUFFIX)]
        return [f"process {each['pid']} on {each['host']}" for each in others], not live["incomplete"]

    async def is_last(self, client: AsyncClient, queue: str) -> bool:
        """Whether it is certain that no other connection is present on a queue."""
        others, is_complete = await self.others(client, queue)
        return is_complete and not others
