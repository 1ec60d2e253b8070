"""The part of `AsyncClient` that queues, topics and messages depend on: connections and leases."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from trimaran.client.leases import LeasedMessage, Leases, SourceQueue
from trimaran.client.nodes import Nodes

RELEASE_TIMEOUT_S = 5.0
"""Longest wait for messages to be released at shutdown. If no node responds, their leases expire anyway."""


class RunningSubscription(Protocol):
    """The part of `Subscription` that is needed to close a client, and to throttle a queue."""

    @property
    def on_stop(self) -> Callable[[Exception | None], None]:
        """Notifies the subscription's owner that it has stopped."""

    def withdraw(self, queue: str) -> Sequence[LeasedMessage]:
        """Take the messages of this queue that have not started out of the owner's buffer."""

    async def stop(self) -> None:
        """Stop delivering."""


class BaseClient:
    """Owns the connections to a cluster, and the leases of the messages received through them."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.leases = Leases(nodes)
        self.subscriptions: set[RunningSubscription] = set()
        self.topic_subscriptions: dict[str, dict[str, dict[str, Any]]] = defaultdict(dict)
        """Internal: the subscriptions to topics that this client has made, by topic and name."""
        self.set_aside: dict[str, list[LeasedMessage]] = {}
        """Internal: for each queue in a `throttling` block, the messages that must not start."""
        self._cleanups: set[asyncio.Task[None]] = set()
        self._overdue: set[asyncio.Task[None]] = set()
        """The tasks in `_cleanups` that a call of `release` gave up waiting for. Later calls do not wait for them."""

    async def release(self, messages: Iterable[LeasedMessage]) -> None:
        """Internal: release unprocessed messages, so that other consumers need not wait for the leases to expire."""
        self.start_release(messages)
        if cleanups := self._cleanups - self._overdue:
            _, pending = await asyncio.wait(cleanups, timeout=RELEASE_TIMEOUT_S)
            self._overdue = (self._overdue | pending) & self._cleanups

    def start_release(self, messages: Iterable[LeasedMessage]) -> None:
        """Internal: like `release`, but without waiting."""
        held: dict[SourceQueue, list[str]] = defaultdict(list)
        for message in messages:
            if message.is_held:
                self.leases.untrack(message)
                held[message.queue].append(message.receipt)
        for queue, receipts in held.items():
            self.run_cleanup(queue.release(receipts))

    @contextmanager
    def throttling(self, queue: str) -> Iterator[None]:
        """Internal: start no prefetched or arriving message of a queue while the block throttles it.

        They are released only after the block. Until then, the cluster would deliver them to other consumers.
        """
        kept = self.set_aside[queue] = self.withdraw(queue)
        try:
            yield
        finally:
            if self.set_aside.get(queue) is kept:  # Otherwise a later block has taken over.
                del self.set_aside[queue]
            self.start_release(kept + self.withdraw(queue))

    def withdraw(self, queue: str) -> list[LeasedMessage]:
        """Internal: take a queue's prefetched messages out of the buffers. The caller must release them."""
        return [*subscription.withdraw(queue) for subscription in self.subscriptions]

    def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        """Internal: run `work`, a coroutine that releases messages, in the background.

        The next call of `release` waits for `work` to finish.
        """
        task = asyncio.create_task(work)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)
