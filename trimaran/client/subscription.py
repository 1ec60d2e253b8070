"""A flow of messages from one queue, limited by credit: pushed on the stream, or else fetched by long polls."""

import asyncio
import math
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from trimaran.client.base_queue import BaseQueue
from trimaran.client.errors import Unavailable, Unencodable
from trimaran.client.leases import RECEIPTS_MAX
from trimaran.client.messages import AsyncMessage, messages_of
from trimaran.client.nodes import ENCODING_ERRORS, Response
from trimaran.client.options import Duration, milliseconds
lazy from trimaran.client.transport.stream import Stream

WAIT_S = 20.0
"""The duration of a long poll."""
POLL_BYTES_MAX = 512 * 1024
"""The size of the messages in one poll. Their leases run during the transfer, which takes four seconds at 1 Mbit/s."""
STREAM_FIELDS = ("return_after_ms", "silence_ms")
"""The fields of a subscription that a receive does not have."""
ABSENT_SUFFIX = "-polling"
"""Distinguishes the leases that a consumer takes while it has lost its subscription. No node ends those early."""
URGENT_RETRY_S = 0.1
"""The interval between attempts to subscribe while the consumer's leases are at stake."""
USUAL_RETRY_S = 5.0
"""The interval between those attempts at other times."""
RESTART_INTERVAL_S = (0.5, 1.0)
"""The minimum time between two starts of a subscription during an outage. A random value in this range is used.

Without this minimum, a consumer with a short `retry_timeout` would fail and restart in a busy loop.
"""


def receive_params(
    lease: Duration | None, consumer: str = "", where: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return the fields that a receive and a subscription have in common."""
    params: dict[str, Any] = {} if lease is None else {"lease_ms": milliseconds(lease)}
    return params | ({"consumer": consumer} if consumer else {}) | ({"filter": where} if where is not None else {})


class Subscription[T]:
    """Delivers as many messages as its owner has asked for with `set_credit`, through node failures.

    Args:
        queue: The queue to receive from.
        params: The result of `receive_params`, and any further fields of a subscription. With `return_after_ms`, it
            stays subscribed even without credit, because that keeps the consumer's leases.
        deliver: Called with new messages. After credit was lowered, messages that were on their way still arrive.
        on_stop: Called with the error that stopped the subscription, or with None after the client was closed. The
            credit is then 0, and `set_credit` starts it again.
        on_presence: With `return_after_ms`, called with False when the node may have started that grace period, and
            with True when a node has accepted the subscription.
        take_back: Empties the owner's buffer of this queue's messages, and returns them. It is also called after
            deliveries were kept from the owner, which must then check its credit again.
    """

    def __init__(
        self,
        queue: BaseQueue[T],
        params: dict[str, Any],
        deliver: Callable[[list[AsyncMessage[T]]], None],
        on_stop: Callable[[Exception | None], None],
        on_presence: Callable[[bool], None] = lambda is_present: None,
        *,
        take_back: Callable[[], list[AsyncMessage[T]]] = list,
    ) -> None:
        self._queue = queue
        self._requested = params
        self._params = params
        """`_requested`, and the queue's lease as of the latest start if no other was requested."""
        self._deliver = deliver
        self.on_stop = on_stop
        self._take_back = take_back
        self._on_presence = on_presence
        self._stays_subscribed = "return_after_ms" in params
        self._accepted: tuple[Stream, int] | None = None
        """The latest subscription that a node has accepted with `return_after_ms`."""
        self._is_absent = False
        """Whether the subscription in `_accepted` has ended, and no node has accepted a new subscription yet.

        If this state lasts for `return_after_ms`, the cluster may give this consumer's messages to other consumers.
        """
        self._urgent_until_s = -math.inf
        self._restart_s = -math.inf
        """The earliest monotonic time at which the subscription may start again after an outage has stopped it."""
        self.credit = 0
        """The number of messages that are still to be delivered."""
        self._task: asyncio.Task[None] | None = None
        self._has_credit = asyncio.Event()
        self._pushing: tuple[Stream, int] | None = None
        self._is_between_polls = False
        self._carried: tuple[list[str], asyncio.Future[Response | None]] | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the subscription is waiting for a node to push messages over the WebSocket.

        In that state, the node reports a deletion of the queue at once.
        """
        return self._pushing is not None and self.credit > 0

    def set_credit(self, credit: int) -> None:
        """Set the number of messages to deliver from now on."""
        change = credit - self.credit
        self.credit = credit
        if self._pushing is not None:
            if change:
                self._pushing[0].add_credit(self._pushing[1], change)
        elif credit:
            self._has_credit.set()
            if self._is_between_polls and self._queue.client.nodes.is_without_stream():
                self._queue.ack_carriers[self] = None
            self.start()

    def start(self) -> None:
        """Start the subscription unless it is running. Setting a credit does that too."""
        if self._task is None:
            self._task = asyncio.create_task(self._run())
            self._queue.client.subscriptions.add(self)

    async def poll(self, count: int) -> list[AsyncMessage[T]]:
        """Receive up to `count` messages without waiting, regardless of the credit."""
        response = await self._queue._receive(self._poll_params(count, 0))
        return self._startable(response)

    def withdraw(self, queue: str) -> list[AsyncMessage[T]]:
        """Take the messages of this queue that have not started out of the owner's buffer."""
        return self._take_back() if queue == self._queue.name else []

    async def stop(self) -> None:
        """Stop delivering. Messages that were on their way are released, and `BaseClient.release` waits for that."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait({task})
            # The task was cancelled before it started, so it has not reset the subscription itself.
            if self._task is task:
                self._reset()

    def carry(self, receipts: list[str]) -> asyncio.Future[Response | None]:
        """Send acks with the receive that is about to start. The result is None if they must be sent again."""
        self._carried = receipts, asyncio.get_running_loop().create_future()
        self._has_credit.set()
        return self._carried[1]

    async def _run(self) -> None:
        # The first poll does not wait. If the stream's node is down, the poll finds another node to subscribe on.
        wait_s = 0.0
        pause_s = max(0.0, self._restart_s - time.monotonic())
        started_s = time.monotonic() + pause_s
        try:
            if pause_s:
                await asyncio.sleep(pause_s)
            self._params = await self._queue._with_lease(self._requested)
            while True:
                if wait_s or not self._stays_subscribed:
                    await self._wait_for_credit()
                stream = None if self._carried else await self._queue.client.nodes.stream(is_urgent=self._is_urgent)
                if stream is not None:
                    await self._follow(stream)
                    # The stream has ended or refused. A poll finds a working node, or raises the stream's error with
                    # its remedy.
                    await self._poll(0)
                if stream is None or stream.is_open:  # An open stream has refused the subscription for now.
                    await self._poll(min(wait_s, URGENT_RETRY_S) if self._is_urgent else wait_s)
                wait_s = WAIT_S
        except Exception as error:
            if isinstance(error, Unavailable):
                self._restart_s = started_s + random.SystemRandom().uniform(*RESTART_INTERVAL_S)
            self._reset()
            self.on_stop(error)
        except BaseException:
            self._reset()
            raise

    @property
    def _is_urgent(self) -> bool:
        return time.monotonic() < self._urgent_until_s

    def _reset(self) -> None:
        self._task = None
        self.credit = 0
        self._queue.client.subscriptions.discard(self)
        if self._carried is not None:
            _, acked = self._carried
            self._carried = None
            if not acked.done():
                acked.set_result(None)

    async def _wait_for_credit(self) -> None:
        """Wait until there is a reason to poll or to subscribe."""
        self._is_between_polls = True
        timeout_s = (URGENT_RETRY_S if self._is_urgent else USUAL_RETRY_S) if self._stays_subscribed else None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not self.credit and self._carried is None:
                        self._has_credit.clear()
                        await self._has_credit.wait()
        finally:
            self._is_between_polls = False
            self._queue.ack_carriers.pop(self, None)

    async def _follow(self, stream: Stream) -> None:
        """Receive on the stream until it fails or is retired."""
        ended = asyncio.Event()
        late = list[str]()
        errors = list[Exception]()

        def on_messages(delivery: dict[str, Any]) -> None:
            if self._pushing is not pushing:
                late.extend(item["receipt"] for item in delivery["messages"])
                return
            try:
                self._add(Response(delivery, is_repeat=False))
            except Exception as error:  # An error of this subscription's owner must not end the shared stream.
                errors.append(error)
                ended.set()

        def on_accepted() -> None:
            if self._stays_subscribed:
                self._accepted = pushing
                self._is_absent = False
                self._urgent_until_s = -math.inf
                self._on_presence(True)

        async def unsubscribe() -> None:
            if not await stream.unsubscribe(number) and self._accepted is pushing and self._task is not None:
                self._on_presence(False)
            await self._queue.release(late)

        params = self._params | {"credit": self.credit}
        try:
            number = stream.subscribe(self._queue.name, params, on_messages, ended, on_accepted)
        except ENCODING_ERRORS as error:
            raise Unencodable(f"cannot encode the request, so nothing was sent: {error}") from error
        pushing = self._pushing = stream, number
        try:
            await ended.wait()
        finally:
            self._pushing = None
            if self._accepted is pushing:
                self._is_absent = True
                self._urgent_until_s = time.monotonic() + 2 * self._params["return_after_ms"] / 1000
            self._queue.client.run_cleanup(unsubscribe())
        if errors:
            raise errors[0]

    async def _poll(self, wait_s: float) -> None:
        if not self.credit and self._carried is None:
            return
        params = self._poll_params(self.credit, wait_s)
        if self._carried is None:
            response = await self._queue._receive(params)
        else:
            receipts, acked = self._carried
            try:  # The results of the acks arrive with the response, so it must not wait for messages.
                response = await self._queue._receive(params | {"ack": receipts, "wait_ms": 0})
            except Unavailable as error:
                if not acked.done():
                    acked.set_exception(error)
                raise
            self._carried = None
            if not acked.done():
                acked.set_result(Response({"results": response.document["ack_results"]}, response.is_repeat))
        self._add(response)

    def _poll_params(self, count: int, wait_s: float) -> dict[str, Any]:
        params = {name: value for name, value in self._params.items() if name not in STREAM_FIELDS}
        if self._is_absent:
            params["consumer"] += ABSENT_SUFFIX
        params |= {"max": min(max(count, 1), RECEIPTS_MAX), "wait_ms": milliseconds(wait_s)}
        return params | {"bytes_max": POLL_BYTES_MAX} if count > 1 else params

    def _add(self, response: Response) -> None:
        if items := response.document["messages"]:
            self.credit = max(0, self.credit - len(items))
            if messages := self._startable(response):
                self._deliver(messages)

    def _startable(self, response: Response) -> list[AsyncMessage[T]]:
        """Return the messages that have arrived, unless this client is throttling their queue."""
        messages = messages_of(self._queue, response, self._params["lease_ms"])
        if (kept := self._queue.client.set_aside.get(self._queue.name)) is None:
            return messages
        kept.extend(messages)
        return []
