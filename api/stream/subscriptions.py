"""Subscriptions, and the pools that turn their credit into ordinary receives.

The cluster knows nothing of subscriptions. A pool keeps up to `RECEIVES_MAX` receives waiting at the leader, for no
more messages than its members have credit, and deals the messages to the members in turn. Equal subscriptions of one
caller share a pool, unless the messages have groups: a receive may lease several messages of one group, which must go
to one consumer.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import OrderedDict
from typing import Any, NamedTuple

import msgspec

from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.encoder import encode_document
from trimaran.api.http.memory_budget import Reservation, check_capacity
from trimaran.api.http.problem import Problem
from trimaran.api.native.message_format import unquote_json
from trimaran.api.native.receipts import new_token
from trimaran.api.native.receive import delivered
from trimaran.api.stream.callers import Caller, retry_after_s
from trimaran.api.stream.channel import Channel
from trimaran.api.stream.frames import CREDIT_MAX
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.limits import WAIT_MS_MAX
from trimaran.storage.operations.receive import Delivery, Receive, Received

ROUTE = "STREAM receive"
RECEIVES_MAX = 2
"""Receives in flight per pool: one travels to the leader while the other is being written."""
RECEIVE_MESSAGES_MAX = 256
RENEWAL_S = 180
"""From level 8 on, an idle pool renews its receives this rarely, unless the leader ends them sooner. Each pool does so
at a whole second of its own: the renewals are spread out, and yet many share a frame.
"""
PAUSING_PROBLEMS = frozenset({"too-many-requests", "busy"})
"""The problems after which a pool waits and tries again. All others end its subscriptions."""


class Source(NamedTuple):
    """The messages that a subscription wants, and their format. `receive` has no count, token or wait yet."""

    receive: Receive
    raw: bool
    body_json: bool

    def key(self) -> object:
        """Return a value that is equal for subscriptions that may share receives."""
        receive = self.receive
        return receive.queue, receive.lease_ms, receive.consumer, receive.filter_id, self.raw, self.body_json


class Subscription:
    """One subscription of a stream. It has no `pool` until its queue has been found."""

    __slots__ = ("_registry", "channel", "credit", "id", "offered", "pool")

    def __init__(self, channel: Channel, registry: dict[int, Subscription], frame_id: int, credit: int) -> None:
        """`registry` has the stream's subscriptions by id."""
        self.channel, self._registry, self.id, self.credit = channel, registry, frame_id, min(credit, CREDIT_MAX)
        self.pool: Pool | None = None
        self.offered = 0
        """The credit that the pool may use: all of it, or none while the client is not reading."""
        registry[frame_id] = self

    @property
    def is_active(self) -> bool:
        """Whether the subscription has not ended."""
        return self._registry.get(self.id) is self

    def change_credit(self, change: int) -> None:
        """Add `change` to the credit, within its bounds, and update the pool."""
        self.credit = max(0, min(self.credit + change, CREDIT_MAX))
        if self.pool is not None:
            self.pool.offer(self, 0 if self.channel.is_stalled else self.credit)

    def end(self) -> None:
        """Stop deliveries. The messages that were delivered stay leased."""
        if self.is_active:
            del self._registry[self.id]
        if self.pool is not None:
            self.pool.remove(self)


def join_pool(caller: Caller, subscription: Subscription, source: Source, *, may_share: bool) -> None:
    """Start the deliveries to a subscription."""
    key = source.key() if may_share else subscription
    pool = caller.pools.get(key)
    if pool is None:
        pool = caller.pools[key] = Pool(caller, key, source)
    pool.add(subscription)


class Pool:
    """Receives messages for its members."""

    __slots__ = (
        *("_caller", "_key", "_source", "_members", "_turns", "_offered", "_requested"),
        *("_running", "_waiting", "_is_starting", "_delivery_lock", "_renewal_phase_s"),
    )

    def __init__(self, caller: Caller, key: object, source: Source) -> None:
        self._caller, self._key, self._source = caller, key, source
        self._members: set[Subscription] = set()
        self._turns: OrderedDict[Subscription, None] = OrderedDict()
        """The members that offer credit, in the order in which they get messages."""
        self._offered = self._requested = self._running = 0
        self._waiting: dict[asyncio.Task[Any], int] = {}
        """The receives that have no reply yet, and so can be cancelled, with the number of messages requested."""
        self._is_starting = False
        self._delivery_lock = asyncio.Lock()
        self._renewal_phase_s = random.randrange(RENEWAL_S) if caller.client.status().level >= 8 else None

    def add(self, subscription: Subscription) -> None:
        """Add a member."""
        self._members.add(subscription)
        self._caller.subscriptions += 1
        self._caller.meter.subscriptions += 1
        subscription.pool = self
        subscription.change_credit(0)

    def remove(self, subscription: Subscription) -> None:
        """Remove a member. The pool ends with its last one."""
        self.offer(subscription, 0)
        self._members.remove(subscription)
        self._caller.subscriptions -= 1
        self._caller.meter.subscriptions -= 1
        subscription.pool = None
        if not self._members:
            del self._caller.pools[self._key]

    def offer(self, subscription: Subscription, credit: int) -> None:
        """Set the credit that a member offers, and start or cancel receives to match."""
        change, subscription.offered = credit - subscription.offered, credit
        self._offered += change
        if credit:
            self._turns[subscription] = None
        else:
            self._turns.pop(subscription, None)
        while change < 0 and self._waiting and self._requested > self._offered:
            task, count = self._waiting.popitem()
            self._requested -= count
            task.cancel()  # the cluster client releases any messages that it has leased
        self._wake()

    def _wake(self) -> None:
        if self._offered > self._requested and self._running < RECEIVES_MAX and not self._is_starting:
            self._is_starting = True
            self._running += 1
            self._caller.start(self._run())

    async def _run(self) -> None:
        """Make one receive, for the credit that has accumulated by the time that this task starts."""
        self._is_starting, started_s = False, time.monotonic()
        caller, reservation = self._caller, self._caller.reservation.sibling()
        try:
            if (count := min(self._offered - self._requested, RECEIVE_MESSAGES_MAX)) > 0:
                await self._receive(count, reservation)
                caller.meter.record_request(ROUTE, 200, time.monotonic() - started_s)
        except asyncio.CancelledError:
            pass  # a task that stored the error would form a reference cycle with it
        except Exception as error:
            document = caller.refuse(ROUTE, error, started_s)
            if isinstance(error, Problem) and error.slug in PAUSING_PROBLEMS:
                asyncio.get_running_loop().call_later(retry_after_s(error), self._end_pause)
                self._running += 1  # the pause takes this receive's place
            elif isinstance(error, Problem) and error.status == 401:
                caller.close_streams(error)
            else:
                for member in list(self._members):
                    member.end()
                    member.channel.write("unsubscribed", member.id, document)
        finally:
            reservation.end()
            self._running -= 1
            self._wake()

    def _end_pause(self) -> None:
        self._running -= 1
        self._wake()

    async def _receive(self, count: int, reservation: Reservation) -> None:
        caller, task = self._caller, asyncio.current_task()
        assert task is not None
        operation = msgspec.structs.replace(
            self._source.receive, messages_max=count, token=new_token(), wait_ms=self._wait_ms()
        )
        self._waiting[task] = count
        self._requested += count
        self._wake()
        try:
            if not caller.is_current():
                await caller.refresh()
            check_capacity(reservation)
            outcome, block = await caller.traced(ROUTE, caller.submitter.submit(reservation, None, operation))
        finally:
            self._requested -= self._waiting.pop(task, 0)
        if not outcome.deliveries:
            return
        self._requested += count
        dealt = 0
        try:
            async with self._delivery_lock:  # keeps the order of the receives if formatting yields
                messages = await self._format(outcome, block)
                if not caller.is_current() and caller.client.access_index() is not None:
                    await caller.refresh()
                if len(self._members) > 1 and any(each.about and each.about.group for each in outcome.deliveries):
                    self._dissolve()
                dealt = self._deal(messages, is_large=len(block) > INLINE_BYTES)
        finally:
            self._requested -= count
            caller.client.release_messages(operation, _without_first(outcome, dealt))

    def _wait_ms(self) -> int:
        if self._renewal_phase_s is None:  # an older leader would let an auto-deleting queue expire during a long wait
            return WAIT_MS_MAX
        wait_ms = 1000 * RENEWAL_S - int(1000 * (time.monotonic() + self._renewal_phase_s)) % (1000 * RENEWAL_S)
        # A renewed receive loses its place among the waiting ones, so it must not wait less than a long poll.
        return wait_ms if wait_ms >= WAIT_MS_MAX else wait_ms + 1000 * RENEWAL_S

    async def _format(self, outcome: Received, block: memoryview) -> list[Any]:
        _, raw, body_json = self._source
        messages = delivered(outcome, block, raw=raw)
        if body_json and not raw:
            await unquote_json(messages)
        if raw or len(block) <= INLINE_BYTES:
            return messages
        encoded = []
        for message in messages:
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            encoded.append(msgspec.Raw(await encode_document(message)))
        return encoded

    def _deal(self, messages: list[Any], *, is_large: bool) -> int:
        """Give the members equal shares of the messages, in turn, and return how many were delivered."""
        turns, dealt, share, left_in_round = self._turns, 0, 0, 0
        while turns and dealt < len(messages):
            if not left_in_round:
                share, left_in_round = max(1, (len(messages) - dealt) // len(turns)), len(turns)
            left_in_round -= 1
            member, _ = turns.popitem(last=False)
            own = messages[dealt : dealt + min(share, member.offered)]
            dealt += len(own)
            member.credit -= len(own)
            member.offered -= len(own)
            self._offered -= len(own)
            if member.offered:
                turns[member] = None
            member.channel.write("messages", member.id, {"messages": own})
            if is_large:  # from here on the channel's reservation counts these bytes, if the client does not read them
                member.channel.write_now()
        self._caller.meter.stream_deliveries += dealt
        return dealt

    def _dissolve(self) -> None:
        """Give each member a pool of its own."""
        for member in list(self._members):
            self.remove(member)
            join_pool(self._caller, member, self._source, may_share=False)


def _without_first(received: Received, count: int) -> Received:
    """Return the outcome without its first `count` messages."""
    rest = []
    for each in received.deliveries:
        if count < each.count:
            rest.append(Delivery(each.message_id + count, each.count - count, each.attempt, each.sent_ms))
        count = max(0, count - each.count)
    return Received(received.token, received.until_ms, rest)
