"""The messages that one consumer has leased: their requests, their leases, and how their results are settled.

A job holds its slot until the response has ended or the timeout has passed. Its lease is short, and is extended
meanwhile, so the messages of a dead node move on soon. In a FIFO queue the lease outlasts the timeout instead, because
the endpoint may still be handling the request of a node that has died.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress

import msgspec

from trimaran.api.gateway.context import GatewayContext
from trimaran.api.push.capacity import COPIES, Capacity, Share
from trimaran.api.push.failed_responses import seal_response
from trimaran.api.push.payloads import Message
from trimaran.api.push.responses import OVERLOAD_STATUSES, Kind, Result
from trimaran.api.push.retries import Retries
from trimaran.api.push.sender import Destination, Sender
from trimaran.api.push.set_aside import SetAside
from trimaran.api.push.settler import Settler
from trimaran.api.push.target import Target

START_WITHIN_S = 7.0
"""A request must start this soon after its receive was submitted, so that it ends before a FIFO lease does."""
EXTEND_AFTER_S = 2.0
"""The age at which a short lease is extended."""
PREFETCH_WAIT_S = 1.0
"""A message that has found no slot within this time is returned to its queue."""
TICK_S = 1.0
UNCONFIRMED_DELAY_MS = 60_000
SET_ASIDE_MAX = 100_000
"""The number of messages that a node remembers as set aside, divided among its targets in an outage."""
NOT_SENT = "no request was sent"


class Job(msgspec.Struct, eq=False):
    """One leased message."""

    target: Target
    destination: Destination
    message: Message
    token: int
    leased_s: float
    """When its receive or its latest extension was submitted."""
    size: int = 0
    is_repeat: bool = False
    is_judged: bool = False
    started_s: float = 0.0
    task: asyncio.Task[None] | None = None

    @property
    def key(self) -> tuple[str, int, str]:
        """Equal for all deliveries of one message to one URL."""
        return self.destination.endpoint.url, self.message.id, self.message.uuid


class Jobs:
    """The jobs of one queue."""

    def __init__(
        self,
        context: GatewayContext,
        sender: Sender,
        capacity: Capacity,
        settler: Settler,
        tasks: asyncio.TaskGroup,
        on_end: Callable[[], None],
    ) -> None:
        self._context = context
        self._sender = sender
        self._capacity = capacity
        self._settler = settler
        self._tasks = tasks
        self._on_end = on_end
        self.share = Share()
        self.set_aside = SetAside()
        self._retries = Retries()
        self.postponed = 0
        """The number of retries that were postponed since the last new message."""
        self.request_s = PREFETCH_WAIT_S
        """The duration of recent requests. It follows a rise at once, and a fall slowly."""
        self._running: dict[tuple[str, int, str], Job] = {}
        self._waiting = deque[Job]()
        self._in_flight = Counter[str]()
        """By URL, so that the hanging requests to a replaced one do not delay its successor."""
        self._ticking: asyncio.Task[None] | None = None
        self._brought_forward_s = 0.0
        self._target: Target | None = None
        """The current version; None once the consumer has stopped."""

    def held(self, target: Target) -> int:
        """Return the number of jobs that have one of the target's slots, or wait for one."""
        return self._in_flight[target.url] + len(self._waiting)

    def serve(self, target: Target) -> None:
        """Continue with a version of the target. If it was resumed or repaired, the messages set aside are retried."""
        self._target = target
        self._return_waiting()
        if not target.window.is_in_outage:
            self.set_aside.allow_early_retries()

    def add(self, jobs: list[Job]) -> None:
        """Start jobs, as far as there are free slots. The others wait for one."""
        for job in jobs:
            if (running := self._running.get(job.key)) is not None:
                # Its lease has ended while the cluster was unavailable. The request continues under the new one.
                running.token = job.token
                continue
            message = job.message
            job.is_repeat = message.delivery.attempt > 1 or message.id in self.set_aside or message.id in self._retries
            delay_ms = self._retries.wait_ms(job.target, self.held(job.target)) if job.is_repeat else 0
            self.postponed = self.postponed + bool(delay_ms) if job.is_repeat else 0
            if delay_ms or self._target is None:
                self._settler.nack(job.token, message.id, delay_ms, NOT_SENT, is_attempt=False)
                continue
            job.size = COPIES * len(job.message.stored.data)
            self._capacity.add(self.share, 1, job.size)
            window = job.target.window  # its rate may have fallen since the receive
            if (
                not self._waiting
                and self._has_slot(job)
                and (not window.pace.gap_s or window.allowed(time.monotonic()))
            ):
                self._start(job)
            else:
                self._waiting.append(job)
        self._start_waiting()
        if self._running and self._ticking is None:
            self._ticking = self._tasks.create_task(self._keep_ticking())

    def stop(self) -> None:
        """Let only the requests in flight finish."""
        self._target = None
        self._return_waiting()
        self._end_ticking_if_done()

    def abort(self) -> None:
        """Close the requests in flight, and return their messages."""
        for job in self._running.values():
            assert job.task is not None
            job.task.cancel()

    # --- slots --------------------------------------------------------------------------------------------------------

    def _has_slot(self, job: Job) -> bool:
        return self._in_flight[job.target.url] < job.target.record.settings.concurrency

    def _start(self, job: Job) -> None:
        job.started_s = time.monotonic()
        is_suspect = job.is_repeat and self._retries.success_share <= 0.5
        job.is_judged = job.target.window.start(job.started_s, is_suspect=is_suspect)
        self._in_flight[job.target.url] += 1
        self._running[job.key] = job
        job.task = self._tasks.create_task(self._deliver(job))

    def _start_waiting(self) -> None:
        while self._waiting:
            job = self._waiting[0]
            if job.target.window.gap_s:
                self._return_waiting()
            elif self._has_slot(job):
                self._start(self._waiting.popleft())
            else:
                return

    def _return_waiting(self) -> None:
        while self._waiting:
            job = self._waiting.popleft()
            self._settler.nack(job.token, job.message.id, 0, NOT_SENT, is_attempt=False)
            self._capacity.release(self.share, 1, job.size)

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _deliver(self, job: Job) -> None:
        target = job.target
        message = job.message
        timeout_s = target.record.settings.timeout_ms / 1000
        start_by_s = job.leased_s + START_WITHIN_S
        deadline_s = time.monotonic()
        try:
            if job.destination.endpoint.sns and self._is_withheld(job):
                return
            headers, body = await target.payload(job.destination, message)
            job.size += (growth := len(body) - len(message.stored.data))
            self._capacity.add(self.share, 0, growth)
            started_s = time.monotonic()
            if started_s > start_by_s or target.window.is_closed(started_s):
                self._settler.nack(job.token, message.id, 0, NOT_SENT, is_attempt=False)
                return
            deadline_s = started_s + timeout_s
            self._settle(job, await self._sender.post(job.destination, headers, body, timeout_s), started_s)
        except asyncio.CancelledError:
            # The endpoint may still be working on the request, so a FIFO group waits until its deadline.
            delay_ms = max(0, round(1000 * (deadline_s - time.monotonic()))) if target.is_fifo else 0
            with suppress(RuntimeError):  # the task group itself is being cancelled
                reason = "the node stopped before the response"
                self._settler.nack(job.token, message.id, delay_ms, reason, is_attempt=False)
            raise
        finally:
            self._in_flight[target.url] -= 1
            if self._running.get(job.key) is job:
                del self._running[job.key]
            self._capacity.release(self.share, 1, job.size)
            self._start_waiting()
            self._end_ticking_if_done()
            self._on_end()

    def _is_withheld(self, job: Job) -> bool:
        """Settle an obsolete confirmation, or a message that was sent or redriven to a pending subscription's queue."""
        is_pending = job.target.record.is_pending
        if is_pending == job.target.sns.is_confirmation(job.message):
            return False
        if is_pending:
            reason = "the subscription is not confirmed"
            self._settler.nack(job.token, job.message.id, UNCONFIRMED_DELAY_MS, reason, is_attempt=False)
        else:
            self._settler.ack(job.token, job.message.id)
        return True

    def _settle(self, job: Job, result: Result, started_s: float) -> None:
        target = job.target
        message = job.message
        now_s = time.monotonic()
        self.request_s = max(now_s - started_s, 0.9 * self.request_s, 1e-4)
        if job.is_judged:
            target.window.pace.record(job.started_s, now_s, is_refused=result.status in OVERLOAD_STATUSES)
        self._retries.record(message.id, result, now_s - started_s, is_repeat=job.is_repeat)
        is_attempt = target.window.record(result, message.id, now_s, is_repeat=job.is_repeat)
        is_last = is_attempt and 0 < target.info.attempts_max <= message.delivery.attempt
        is_in_outage = target.window.is_in_outage and result.kind is not Kind.REJECTED
        if is_last or not is_in_outage:
            self.set_aside.remove(message.id, has_succeeded=result.kind is Kind.DELIVERED)
        if result.kind is Kind.DELIVERED:
            self._settler.ack(job.token, message.id, result.reason if target.info.keeps_history else "")
        elif target.record.is_pending and is_last:
            # Discard a confirmation request after its last attempt, because it must not reach the dead-letter queue.
            self._settler.ack(job.token, message.id)
        else:
            delay_ms = target.retry_delay_ms(job.token, message, result, is_repeat=job.is_repeat)
            if is_in_outage and result.kind.has_reached_endpoint and not (is_last or result.pause_ms):
                about = message.delivery.about
                has_group = bool(about and about.group)
                delay_ms = self.set_aside.add(message.id, started_s, now_s, delay_ms, has_group=has_group)
            note = seal_response(self._context.seal_file, target.record.queue, message.id, result)
            self._settler.nack(job.token, message.id, delay_ms, result.reason, is_attempt=is_attempt, note=note)

    # --- periodic work ------------------------------------------------------------------------------------------------

    def _end_ticking_if_done(self) -> None:
        if self._target is None and not self._running and self._ticking is not None:
            self._ticking.cancel()

    async def _keep_ticking(self) -> None:
        while self._running or self.set_aside:
            await asyncio.sleep(TICK_S)
            now_s = time.monotonic()
            if self._waiting and now_s - self._waiting[0].leased_s > PREFETCH_WAIT_S:
                self.request_s = max(self.request_s, PREFETCH_WAIT_S)
                self._return_waiting()
                self._on_end()
            await self._extend_leases(now_s)
            if self.set_aside and self._target is not None:
                await self._bring_forward(self._target, now_s)
        self._ticking = None

    async def _extend_leases(self, now_s: float) -> None:
        due = [job for job in self._running.values() if now_s - job.leased_s > EXTEND_AFTER_S]
        due = [job for job in due if not job.target.is_fifo]
        if due and await self._settler.extend([(job.message.id, job.token) for job in due]):
            for job in due:
                job.leased_s = now_s

    async def _bring_forward(self, target: Target, now_s: float) -> None:
        self.set_aside.prune(now_s, SET_ASIDE_MAX // max(20, len(target.outages)))
        for job in self._running.values():
            if job.message.id in self.set_aside:
                self.set_aside.note_running(job.message.id, now_s - job.started_s)
        # A message that is tried early must not take the slot of one that has not been tried.
        is_full = target.window.is_in_outage and self.held(target) >= target.record.settings.concurrency
        is_trying = any(job.message.id in self.set_aside for job in self._running.values())
        may_try = not (is_full or is_trying) and now_s >= self._brought_forward_s + target.window.gap_s
        message_ids = self.set_aside.to_bring_forward(now_s, may_try=may_try)
        if message_ids and await self._settler.retry_now(message_ids):
            self._brought_forward_s = now_s
            self.set_aside.brought_forward(message_ids, now_s)
