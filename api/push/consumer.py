"""The consumer of one queue that has a push target.

It leases only messages that it can post immediately. So it waits with a receive that leases nothing, then reserves
capacity, and only then takes messages. Its receives name the target's version, so nothing is leased for a target
that has been changed or deleted. A request ends before its lease does, which keeps a FIFO group at one request.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress

from trimaran.api.gateway.context import GatewayContext
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.api.gateway.receipts import new_token
from trimaran.api.push.capacity import COPIES, RECEIVE_BYTES, RESERVED_BYTES, Capacity, Share
from trimaran.api.push.payloads import Message
from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.sender import Destination, Sender
from trimaran.api.push.settler import Settler
from trimaran.api.push.target import Target
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.block import StoredMessage, messages_in
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused

NAME = "push"
"""The consumer's name. It is the same on every node, so a single-active queue follows the leader at once."""
LEASE_MARGIN_MS = 10_000
"""A lease is this much longer than the request's timeout."""
START_WITHIN_S = 7.0
"""A request must start this soon after its receive was submitted. The rest of the margin is for settling it."""
WAIT_MS = 300_000
RETRY_S = (0.05, 5.0)
"""The first and the longest pause after a receive that has failed or found nothing."""
REPORT_INTERVAL_S = 1.0
UNCONFIRMED_DELAY_MS = 60_000


class Consumer:
    """Delivers a queue's messages until it is stopped."""

    def __init__(self, context: GatewayContext, sender: Sender, capacity: Capacity, target: Target) -> None:
        self._context = context
        self._sender = sender
        self._capacity = capacity
        self._share = Share()
        self.target = target
        self._tasks = asyncio.TaskGroup()
        self._settler = Settler(context, target.record.queue, self._tasks)
        self._requests: set[asyncio.Task[None]] = set()
        self._in_flight = Counter[str]()
        """By URL, so that the hanging requests to a replaced one do not delay its successor."""
        self._changed = asyncio.Event()
        self._request_ended = asyncio.Event()
        self._is_stopped = self._is_reporting = False

    async def run(self) -> None:
        """Deliver until `stop`, and then wait until the requests in flight have been settled."""
        async with self._tasks:
            while not self._is_stopped:
                self._changed.clear()
                receiving = self._tasks.create_task(self._keep_receiving(self.target))
                await self._changed.wait()
                receiving.cancel()
                await asyncio.wait([receiving])

    def change(self, target: Target) -> None:
        """Continue with a new version of the target."""
        self.target = target
        self._changed.set()

    def stop(self) -> None:
        """Receive no more messages."""
        self._is_stopped = True
        self._changed.set()

    def abort_requests(self) -> None:
        """Close the requests in flight, and return their messages."""
        for request in self._requests:
            request.cancel()

    # --- receiving ----------------------------------------------------------------------------------------------------

    async def _keep_receiving(self, target: Target) -> None:
        retry_s = RETRY_S[0]
        while True:
            await self._wait_for_slots(target)
            destination = target.open()
            self._report_soon()
            with suppress(ClusterError):
                if destination is None or not await self._wait_for_messages(target):
                    continue
                if await self._drain(target, destination):
                    retry_s = RETRY_S[0]
                    continue
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, RETRY_S[1])

    def _slots(self, target: Target) -> int:
        """Return the number of requests that may start now."""
        next_s = target.breaker.next_request_s
        if next_s is None or next_s > time.monotonic():
            return 0
        concurrency = 1 if target.breaker.is_in_outage else target.record.settings.concurrency
        return max(0, concurrency - self._in_flight[target.url])

    async def _wait_for_slots(self, target: Target) -> int:
        while True:
            now_s = time.monotonic()
            next_s = target.breaker.next_request_s
            if slots := self._slots(target):
                # A pause may have ended, which changes the target's health.
                self._report_soon()
                return slots
            self._request_ended.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(next_s - now_s if next_s is not None and next_s > now_s else None):
                    await self._request_ended.wait()

    async def _wait_for_messages(self, target: Target) -> bool:
        wait = Receive(target.record.queue, 1, 0, new_token(), WAIT_MS, NAME, only_wait=True)
        return (await self._submit(wait))[0].backlog

    async def _drain(self, target: Target, destination: Destination) -> bool:
        """Take messages while there are more than slots. Return whether there were any."""
        has_taken = False
        ids = await self._context.message_ids()
        while True:
            wanted = await self._wait_for_slots(target)
            await target.load_signer(destination)
            reserved = await self._capacity.reserve(self._share, wanted)
            try:
                count = min(reserved, self._slots(target))
                taken = await self._take(target, destination, count, ids) if count else 0
            finally:
                self._capacity.release(self._share, reserved, RESERVED_BYTES)
            has_taken |= taken > 0
            if taken < count:
                return has_taken

    async def _take(self, target: Target, destination: Destination, count: int, ids: MessageIds) -> int:
        """Lease up to `count` messages, start their requests, and return their number."""
        record = target.record
        start_by_s = time.monotonic() + START_WITHIN_S
        is_probe = target.breaker.is_in_outage
        receive = Receive(
            *(record.queue, count, record.settings.timeout_ms + LEASE_MARGIN_MS, new_token(), 0, NAME),
            bytes_max=RECEIVE_BYTES,
            one_per_group=True,
            push_version=record.version,
        )
        received, block = await self._submit(receive)
        places = [(delivery, position) for delivery in received.deliveries for position in range(delivery.count)]
        for (delivery, position), stored in zip(places, messages_in(block, len(places)), strict=True):
            # Copy the message, so that a slow request does not keep the whole frame in memory, which also holds the
            # messages of other targets.
            copy = StoredMessage(memoryview(bytes(stored.data)), stored.body_bytes)
            message = Message(delivery, position, copy, ids.of_delivery(record.queue, delivery, position))
            self._capacity.add(self._share, 1, COPIES * len(copy.data))
            request = self._deliver(target, destination, receive.token, message, start_by_s, is_probe)
            self._requests.add(self._tasks.create_task(request))
        self._in_flight[target.url] += len(places)
        return len(places)

    async def _submit(self, receive: Receive) -> tuple[Received, memoryview]:
        outcome, block = await self._context.router.submit(receive, timeout_ms=self._context.timeout_ms)
        if isinstance(outcome, Refused):  # the target has changed, or the cluster is paused
            raise ClusterError("not_done", outcome.code)
        return outcome, block

    # --- delivering ---------------------------------------------------------------------------------------------------

    async def _deliver(
        self, target: Target, destination: Destination, token: int, message: Message, start_by_s: float, is_probe: bool
    ) -> None:
        size = COPIES * len(message.stored.data)
        timeout_s = target.record.settings.timeout_ms / 1000
        deadline_s = time.monotonic()
        try:
            if destination.endpoint.sns and self._is_withheld(target, token, message):
                return
            headers, body = await target.payload(destination, message)
            size += (growth := len(body) - len(message.stored.data))
            self._capacity.add(self._share, 0, growth)
            now_s = time.monotonic()
            next_s = target.breaker.next_request_s
            if next_s is None or not next_s <= now_s <= start_by_s:
                self._settler.nack(token, message.id, 0, "no request was sent", is_attempt=False)
                return
            deadline_s = now_s + timeout_s
            result = await self._sender.post(destination, headers, body, timeout_s)
            self._settle(target, token, message, result, is_probe)
        except asyncio.CancelledError:
            # Delay the next delivery until this request's deadline, because the endpoint may still be working on it.
            delay_ms = max(0, round(1000 * (deadline_s - time.monotonic())))
            with suppress(RuntimeError):  # the task group itself is being cancelled
                self._settler.nack(
                    token, message.id, delay_ms, "the node stopped before the response", is_attempt=False
                )
            raise
        finally:
            self._in_flight[target.url] -= 1
            self._requests.discard(asyncio.current_task())
            self._capacity.release(self._share, 1, size)
            self._request_ended.set()

    def _is_withheld(self, target: Target, token: int, message: Message) -> bool:
        """Settle an obsolete confirmation, or a message that was sent or redriven to a pending subscription's queue."""
        if target.record.is_pending == target.sns.is_confirmation(message):
            return False
        if target.record.is_pending:
            self._settler.nack(
                token, message.id, UNCONFIRMED_DELAY_MS, "the subscription is not confirmed", is_attempt=False
            )
        else:
            self._settler.ack(token, message.id)
        return True

    def _settle(self, target: Target, token: int, message: Message, result: Result, is_probe: bool) -> None:
        is_attempt = target.breaker.record(
            result, message.id, time.monotonic(), is_probe=is_probe, is_retry=message.delivery.attempt > 1
        )
        is_last = 0 < target.info.attempts_max <= message.delivery.attempt
        if result.kind is Kind.DELIVERED:
            self._settler.ack(token, message.id, result.reason if target.info.keeps_history else "")
        elif target.record.is_pending and is_attempt and is_last:
            # Discard a confirmation request after its last attempt, because it must not reach the dead-letter queue.
            self._settler.ack(token, message.id)
        else:
            delay_ms = target.retry_delay_ms(token, message, result)
            self._settler.nack(token, message.id, delay_ms, result.reason, is_attempt=is_attempt)
        self._report_soon()

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _report_soon(self) -> None:
        if not (self._is_reporting or self._is_stopped) and self.target.is_report_due:
            self._is_reporting = True
            self._tasks.create_task(self._report())

    async def _report(self) -> None:
        while self.target.is_report_due and not self._is_stopped:
            with suppress(ClusterError):
                await self.target.report()
            await asyncio.sleep(REPORT_INTERVAL_S)
        self._is_reporting = False
