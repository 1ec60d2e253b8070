"""Submits a gateway's operations to a shard's leader, and resends them after a leader change.

Operations that are submitted in the same event-loop iteration are sent in one frame, and similar ones are merged into
one operation (`cluster.client.merging`). An operation keeps its id (session, seq) when it is resent, so it takes effect
at most once. The client reports up to which seq it has received all outcomes, and the replicas then forget those.
`cluster.client.links` finds the leader. `cluster.client.control` sends the requests that are not operations.

A refusal guarantees that the operation had no effect, but for a resent operation it applies to only one copy:

- A refusal of an earlier copy is ignored, because the latest copy may succeed.
- A refusal that does not come from the log (`UNLOGGED_REFUSALS`) is reported as an unknown outcome, because an earlier
  copy may have succeeded.
- A refusal from the log is final, because an earlier success would have been remembered. The refusal is remembered too,
  so a copy that was delayed in the network cannot succeed after it.
"""

import asyncio
import secrets
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Literal, Protocol, cast

import msgspec
from msgspec.structs import replace

from trimaran.cluster.client.control import ControlClient, Observer
from trimaran.cluster.client.deadlines import Deadlines
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.links import Leader
from trimaran.cluster.client.merging import MergeKey, Merging, Request, Waiter, merge, split
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.diagnosis.full_stores import describe_full_stores
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import CANCEL, CANCEL_PAYLOAD, FRAME_BYTES_MAX, OPERATIONS
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import WAIT_MS_MAX
from trimaran.storage.operations.command import Returns, level_of
from trimaran.storage.operations.entry import (
    ITEM_HEADER,
    Forget,
    Operation,
    Outcome,
    decode_outcome,
    encode_item,
    is_query,
)
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import (
    DAMAGED,
    MATCHING_OVERLOAD,
    MATCHING_TOO_LONG,
    MEMBERS_NOT_READY,
    UPGRADE_NOT_FINISHED,
    Refused,
)
from trimaran.storage.operations.settle import Claim, Nack
from trimaran.storage.operations.waiting import wait_ms_of

TIMED_OUT = "the cluster did not answer in time"
REFUSED_WHEN_RESENT = "the leader changed, and the new one refused the repeated request without knowing its outcome"
OVERLOADED = "the leader is too busy to match these messages to subscriptions in time"
UNLOGGED_REFUSALS = frozenset({STORE_FULL, DAMAGED, MATCHING_TOO_LONG, UPGRADE_NOT_FINISHED, MEMBERS_NOT_READY})
"""Refusals that a leader or a gateway decides without the log, and therefore without checking remembered outcomes."""

NACK_TIMEOUT_MS = 5000
"""The timeout and the retry interval for cleaning up after a receive whose caller has stopped waiting.

The client asks for the outcome of such a receive at this interval. If the receive has leased messages, the client
releases them with a nack, which has this timeout. A failed nack is retried after the same time.
"""
OUTCOME_PROBE = Nack("", [])
"""An operation without any effect, used to learn the outcome of a receive whose caller has stopped waiting.

The client sends this probe with the request id of the receive. If the receive took effect, the shard treats the probe
as a retry of the receive, and returns the stored outcome. If the receive did not take effect, the shard refuses the
probe.
"""

FORGET_AFTER = 16
"""Number of outcomes that are forgotten in one batch. A `Forget` costs each replica a third as much as a send."""


class Submit(Protocol):
    """The type of `ShardClient.submit`, for operations without a block."""

    def __call__(self, operation: Operation, *, timeout_ms: int) -> Awaitable[Reply[Any]]:
        """Submit an operation."""


class _Call(msgspec.Struct, eq=False):
    """An operation in flight, for one request or several merged ones. `sent_to` is the leader it was last sent to."""

    seq: int
    operation: Operation
    item: bytes
    requests: list[Request]
    merge_key: MergeKey | None
    """The merge queue in which it counts as in flight, if any."""
    sent_to: Leader | None = None
    is_resent: bool = False
    is_abandoned: bool = False
    """Whether this is a receive whose callers have stopped waiting, and whose outcome is still unknown."""


class ShardClient(ControlClient):
    """Connects one gateway to a shard."""

    def __init__(
        self,
        node: str,
        own: str,
        tls: Tls | None = None,
        observe: Observer = lambda name, report: None,
        route: Submit | None = None,
    ) -> None:
        """See `ControlClient`. `route` submits the release of messages, whose queue may have moved to another shard."""
        super().__init__(node, own, tls, observe)
        self.announcer = self.links.announcer
        self._session = secrets.randbits(63) | 1
        self._seq = 0
        self._answered_below = 1
        self._forgotten_below = 1
        self._calls: dict[int, _Call] = {}
        self._unsent: list[_Call] = []
        self._flushing = False
        self._last_leader: Leader | None = None
        self._merging = Merging()
        self._deadlines = Deadlines(self._time_out)
        self._latest: tuple[int, dict[Request, None]] | None = None
        """The timeout and the deadline of the latest request, until the flush that follows it."""
        self._release_tasks: set[asyncio.Task[None]] = set()
        self._route_release = route

    def start(self) -> None:
        """Start connecting to the replicas."""
        self.links.start()

    async def close(self) -> None:
        """Close every connection. Requests in flight fail with `ClusterError`."""
        tasks = list(self._release_tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self.links.close(), return_exceptions=True)
        self._fail_all("this gateway is stopping")
        self._calls.clear()

    @property
    def in_flight(self) -> int:
        """Number of requests that are waiting for a response."""
        return sum([len(call.requests) for call in self._calls.values()]) + len(self._merging.waiting)

    @property
    def submitted(self) -> int:
        """Total number of operations submitted so far."""
        return self._seq

    @property
    def has_old_idempotency_keys(self) -> bool:
        """Whether idempotency records from before a store migration may still exist."""
        return self.links.has_old_idempotency_keys

    # --- operations ---------------------------------------------------------------------------------------------------

    async def submit[OutcomeT: Outcome](
        self, operation: Returns[OutcomeT], block: bytes = b"", *, timeout_ms: int
    ) -> Reply[OutcomeT | Refused]:
        """Like `begin`, but wait for the reply. Cancelling the task cancels the request. Raises `ClusterError`."""
        future: asyncio.Future[Reply[Any]] = asyncio.get_running_loop().create_future()
        request = self.begin(operation, block, future, timeout_ms)
        try:
            reply = await future
            if time_slice.is_used_up():  # many requests may have been woken together
                await time_slice.wait_for_next()
            return reply
        except asyncio.CancelledError:
            if future.done() and not future.cancelled() and future.exception() is None:
                self._release_lost(request, future.result())
            self.cancel(request)
            raise
        finally:
            del future, request  # break the cycle future → error → traceback → this frame, which holds the body

    def begin(self, operation: Operation, block: bytes, waiter: Waiter, timeout_ms: int) -> Request:
        """Submit `operation` to the leader. Raises `ClusterError` if the leader is known to be out of reach.

        The operation is sent with the others of this event-loop iteration, and resent with the same id after a leader
        change. `waiter` later gets the reply, or a `ClusterError` if there is none within `timeout_ms`, plus the
        `wait_ms` of a long poll.
        """
        latest = self._latest
        if latest is None or latest[0] != timeout_ms:
            self._raise_if_unavailable()
            latest = self._latest = timeout_ms, self._deadlines.bucket(timeout_ms / 1000)
            self._schedule_flush()
        request = Request(operation, block, waiter, self.links.shard, latest[1])
        if not self._merging.add(request):
            if block:  # a large send does not overtake the small ones of this iteration
                self._begin_merged()
            self._begin([request], operation, block)
        request.deadline[request] = None
        return request

    def cancel(self, request: Request) -> None:
        """Give up a request. It may still take effect if it has been sent. Requests merged with it are not affected.

        If a receive has leased messages, they are released, unless it has an idempotency key.
        """
        if self._end(request) is not None:
            self._abandon_if_last(request, was_cancelled=True)

    def _end(self, request: Request) -> Waiter | None:
        """Detach a request from its deadline and its waiter. Return the waiter, unless the request has ended before."""
        waiter, request.waiter = request.waiter, None
        if waiter is not None:
            del request.deadline[request]
        return waiter

    def _time_out(self, request: Request) -> None:
        if request.waiter is None:  # the failure of an earlier request has ended it
            return
        wait_ms = 0 if request.merge_key or request.is_in_wait else wait_ms_of(request.operation)
        if wait_ms:  # if the queue's default applies, assume the longest allowed wait
            request.is_in_wait = True
            request.deadline = self._deadlines.bucket((wait_ms if wait_ms > 0 else WAIT_MS_MAX) / 1000)
            request.deadline[request] = None
        else:
            self._fail_request(request, TIMED_OUT)
            self._abandon_if_last(request, was_cancelled=False)

    def _begin(self, requests: list[Request], operation: Operation, block: bytes) -> None:
        """Assign an id to the operation that carries `requests`, and queue it for the next flush."""
        seq = self._seq + 1
        call = _Call(seq, operation, encode_item(self._session, seq, operation, block), requests, requests[0].merge_key)
        self._seq = seq
        self._calls[seq] = call
        self._unsent.append(call)
        for request in requests:
            request.seq = seq

    def _begin_merged(self) -> None:
        for requests in self._merging.take():
            self._begin(requests, *merge(requests))

    def _fail_request(self, request: Request, detail: str) -> None:
        call = self._calls.get(request.seq)
        outcome: Literal["not_done", "unknown"] = "unknown" if call and call.sent_to is not None else "not_done"
        if (waiter := self._end(request)) is not None:
            with suppress(asyncio.InvalidStateError):  # the future was cancelled, and its task has not run yet
                waiter.set_exception(ClusterError(outcome, detail))

    def _fail(self, call: _Call, detail: str) -> None:
        for request in call.requests:
            self._fail_request(request, detail)
        self._abandon(call, was_cancelled=False)

    def _abandon_if_last(self, request: Request, *, was_cancelled: bool) -> None:
        call = self._calls.get(request.seq)
        if call is not None and all(each.waiter is None for each in call.requests):
            self._abandon(call, was_cancelled=was_cancelled and request.merge_key is None)

    def _abandon(self, call: _Call, *, was_cancelled: bool) -> None:
        """Stop waiting for an operation whose requests were all cancelled, or have failed.

        A receive that was already sent stays in flight until its outcome arrives, unless it has an idempotency key. The
        receive may still take effect, and lease messages that no consumer gets. `_complete` then releases the messages.
        """
        if call.is_abandoned:
            return
        if call.sent_to is None or not call.operation.inner.traits.waits:
            self._finish(call)
            return
        # The operation may be a long poll that is still waiting on the leader, so tell the leader to drop it.
        call.sent_to.connection.send(CANCEL, CANCEL_PAYLOAD.pack(self._session, call.seq))
        if type(call.operation) is not Receive:
            self._finish(call)
            return
        self._leave_merge_queue(call)
        # A call in flight is resent after a reconnection, and a resent receive could lease messages. So replace the
        # receive with `OUTCOME_PROBE`, which only asks for the outcome of the receive.
        call.is_abandoned = True
        call.operation = OUTCOME_PROBE
        call.item = encode_item(self._session, call.seq, OUTCOME_PROBE)
        self._ask_for_outcome_later(call, was_cancelled)

    def _ask_for_outcome_later(self, call: _Call, was_cancelled: bool) -> None:
        asyncio.get_running_loop().call_later(NACK_TIMEOUT_MS / 1000, self._ask_for_outcome, call, was_cancelled)

    def _ask_for_outcome(self, call: _Call, was_cancelled: bool) -> None:
        """Send `OUTCOME_PROBE` repeatedly to learn the outcome of a receive whose caller has stopped waiting.

        The attempts have no deadline. If the shard has lost its quorum, the receive can still commit when the quorum
        returns, however late that is.
        """
        if call.seq not in self._calls:
            return  # the outcome has arrived
        has_same_leader = not call.is_resent and call.sent_to == self.links.leader
        if was_cancelled and has_same_leader:
            # The receive has leased nothing. The leader has not changed, so it would have sent the outcome by now if
            # the receive had leased messages. No response will come, because a leader drops a cancelled long poll
            # silently.
            self._finish(call)
            return
        if self.links.leader is not None:
            self._unsent.append(call)
            self._schedule_flush()
        self._ask_for_outcome_later(call, was_cancelled)

    def _leave_merge_queue(self, call: _Call) -> None:
        key, call.merge_key = call.merge_key, None
        if key is not None and self._merging.on_finished(key):
            self._schedule_flush()

    def _finish(self, call: _Call) -> None:
        self._calls.pop(call.seq, None)
        self._leave_merge_queue(call)
        while self._answered_below <= self._seq and self._answered_below not in self._calls:
            self._answered_below += 1

    def _on_isolated(self) -> None:
        self._fail_all(self._no_majority)

    def _fail_all(self, detail: str) -> None:
        self._latest = None
        for call in list(self._calls.values()):
            self._fail(call, detail)
        unsent = self._merging.waiting
        self._merging.clear()
        for request in unsent:
            self._fail_request(request, detail)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Send the queued operations, in one frame if they fit. Without a leader they stay queued."""
        self._flushing = False
        self._latest = None
        leader = self.links.leader
        if leader is not None:
            self._begin_merged()
            calls, self._unsent = self._unsent, []
            self._send(calls, leader)

    def _send(self, calls: list[_Call], leader: Leader) -> None:
        connection = leader.connection
        parts: list[bytes] = []
        size = 0
        if calls and self._answered_below >= self._forgotten_below + FORGET_AFTER:
            self._forgotten_below = self._answered_below
            parts.append(encode_item(self._session, 0, Forget(self._answered_below)))
        for call in calls:
            if call.seq not in self._calls:
                continue
            call.is_resent = call.sent_to is not None
            if leader.level_max < LEVEL_MAX and (level := level_of(call.operation)) > leader.level_max:
                # The leader's release does not know this level. It would drop the connection, or ignore a field.
                self._refuse(call, Refused(UPGRADE_NOT_FINISHED, level))
                continue
            if parts and size + len(call.item) > FRAME_BYTES_MAX // 2:
                connection.send(OPERATIONS, *parts)
                parts = []
                size = 0
            call.sent_to = leader
            parts.append(call.item)
            size += len(call.item)
        if size:
            connection.send(OPERATIONS, *parts)

    def _on_leader(self, leader: Leader) -> None:
        super()._on_leader(leader)
        # Scan the calls only when the leader changes: reports are frequent, and thousands of receives may be waiting.
        if leader != self._last_leader:
            self._last_leader = leader
            queued = {call.seq for call in self._unsent}
            resend = [c for c in self._calls.values() if c.sent_to not in (None, leader) and c.seq not in queued]
            self._unsent = resend + self._unsent
        self._schedule_flush()

    # --- responses ----------------------------------------------------------------------------------------------------

    def _on_outcomes(self, payload: memoryview, source: Connection) -> None:
        position = 0
        while position < len(payload):
            _, seq, outcome_bytes, block_bytes = ITEM_HEADER.unpack_from(payload, position)
            start = position + ITEM_HEADER.size
            position = start + outcome_bytes + block_bytes
            call = self._calls.get(seq)
            if call is None:
                continue
            outcome = decode_outcome(payload[start : start + outcome_bytes])
            if type(outcome) is not Refused:
                self._complete(call, Reply(outcome, payload[start + outcome_bytes : position]))
            elif call.sent_to is not None and call.sent_to.connection is source:
                self._refuse(call, outcome)

    def _refuse(self, call: _Call, refusal: Refused) -> None:
        """Pass on the refusal of an operation's latest copy, unless an earlier copy may have taken effect."""
        if call.is_resent and refusal.code in UNLOGGED_REFUSALS and not is_query(call.operation):
            self._fail(call, REFUSED_WHEN_RESENT)
        elif refusal == MATCHING_OVERLOAD:
            call.sent_to = None  # no copy is left that could take effect
            self._fail(call, OVERLOADED)
        else:
            if refusal.code == STORE_FULL:
                refusal = replace(refusal, detail=describe_full_stores(self.reports_by_node().values()))
            self._complete(call, Reply(refusal, memoryview(b"")))

    def _complete(self, call: _Call, reply: Reply) -> None:
        """Pass a reply to the requests that are waiting for it."""
        outcome = reply.outcome
        requests = call.requests
        self._finish(call)
        first = requests[0]
        if type(outcome) is Received and type(first.inner) is Receive:
            self._merging.update_backlog(first.inner.queue, outcome)
        elif type(first.inner) is Publish:
            self._merging.fan_outs.learn(cast(Publish, call.operation.inner), outcome)
        for request, own in zip(requests, split(requests, reply) if first.merge_key else (reply,), strict=False):
            if own is None:
                if request.waiter is not None:
                    request.merge_key = None
                    self._begin([request], request.operation, request.block)
                    self._schedule_flush()
            elif (waiter := self._end(request)) is None:
                self._release_lost(request, own)
            else:
                try:
                    waiter.set_result(own)
                except asyncio.InvalidStateError:  # the future was cancelled, and its task has not run yet
                    self._release_lost(request, own)

    def _release_lost(self, request: Request, reply: Reply) -> None:
        """Release the messages of a reply that no caller reads.

        The messages of a receive with an idempotency key are not released. The caller may retry with the same key,
        possibly on another node, and the retry must return the same lease.
        """
        if type(request.operation) is Receive:
            self.release_messages(request.operation, reply.outcome)

    def release_messages(self, receive: Receive, outcome: Outcome) -> None:
        """Release messages that did not reach their consumer.

        They become available without waiting for the lease to expire, and the delivery does not count as an attempt.
        """
        if not (isinstance(outcome, Received) and outcome.deliveries):
            return
        claims = [Claim(outcome.token, delivery.message_id, delivery.count) for delivery in outcome.deliveries]
        nack = Nack(receive.queue, claims, 0, "the consumer disconnected before the response", unseen=True)

        submit = self._route_release or self.submit

        async def send_until_answered() -> None:
            while True:
                with suppress(ClusterError):
                    await submit(nack, timeout_ms=NACK_TIMEOUT_MS)
                    return
                await asyncio.sleep(NACK_TIMEOUT_MS / 1000)

        task = asyncio.create_task(send_until_answered())
        self._release_tasks.add(task)
        task.add_done_callback(self._release_tasks.discard)
