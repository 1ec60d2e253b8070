"""Receiving in the naive model: checks that the rules delivered the right messages, and leases them."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.storage.model.filter_indexes import FilterIndex
from tests.storage.model.limits import Limit
from tests.storage.model.state import Message, Queue
from trimaran.storage import limits
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.rules.backlog import ATTEMPTS_LOWERED
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work.groups import FAIR_QUANTUM

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive


class Receiving:
    def __init__(self, naive: Naive) -> None:
        self._naive = naive

    def receive(self, queue: Queue, operation: Receive, actual: Outcome) -> Outcome:
        settings, now_ms = queue.settings, self._naive.now_ms
        until_ms = now_ms + (operation.lease_ms or settings.lease_ms)
        if operation.push_version not in (0, self._naive.push.version_of(operation.queue)):
            return Refused(refusals.PUSH_TARGET_CHANGED)
        if operation.only_wait:
            return Received(operation.token, until_ms, [], backlog=True)
        if settings.paused:
            return Received(operation.token, until_ms, [])
        asks = bool(operation.filter or operation.filter_index)
        filter_index = self._naive.indexing.filter_index(queue, operation) if asks else None
        if isinstance(filter_index, Refused):
            return filter_index
        if asks and filter_index is None:
            return Received(operation.token, until_ms, [])
        if settings.single_active:
            if not operation.consumer:
                return Refused(refusals.CONSUMER_REQUIRED)
            if queue.active != operation.consumer and (queue.count("leased") or queue.active_until_ms > now_ms):
                return Received(operation.token, until_ms, [])
            queue.active, queue.active_until_ms = operation.consumer, max(queue.active_until_ms, until_ms)
        if queue.throttle is not None:
            return Received(operation.token, until_ms, [])
        assert isinstance(actual, Received)
        ids = [each.message_id + position for each in actual.deliveries for position in range(each.count)]
        count = len(ids)
        is_plain = not (
            settings.groups or settings.concurrency_max or settings.single_active or settings.rate or settings.delay_ms
        )
        tokens = [operation.token, *operation.others]
        messages_max = 1 if operation.others and not is_plain else operation.messages_max
        bytes_max = min(operation.bytes_max or self._naive.receive_bytes_max, self._naive.receive_bytes_max)
        taken: list[Message] = []
        while len(taken) < count:
            turn = self.turn(queue, messages_max - len(taken), filter_index, ids[len(taken) :])
            assert turn, "more was delivered than could be"
            turn = turn[: 1 if settings.fifo and operation.one_per_group else count - len(taken)]
            for number, message in enumerate(turn, len(taken)):
                self.lease(queue, message, operation, until_ms, tokens[number if operation.others else 0])
            if filter_index is None:
                self.served(queue, turn[0])
            else:
                self._naive.touched(queue, turn[0])
            taken += turn
        left = self.turn(queue, messages_max - len(taken), filter_index)
        taken_bytes = sum(m.bytes for m in taken)
        assert taken_bytes <= bytes_max or count == 1
        if left and taken_bytes < bytes_max:  # the receive may stop early only if the next message is too large
            requeued = [
                message.message_id for message in queue.messages if message.requeued and message.state == "ready"
            ]
            nexts = [self.turn(queue, messages_max - count, filter_index, [each])[0] for each in requeued]
            assert any(taken_bytes + message.bytes > bytes_max for message in [left[0], *nexts])
        delivered = [
            (delivery.message_id + position, delivery.attempt, delivery.sent_ms)
            for delivery in actual.deliveries
            for position in range(delivery.count)
        ]
        assert delivered == [(message.message_id, message.attempts, message.sent_ms) for message in taken]
        if taken:
            self._naive.registrations.saw("consumer", operation.consumer)
        backlog = is_plain and queue.count("ready") >= limits.BACKLOG_MESSAGES
        delivered_tokens = tokens[:count] if operation.others else []
        return Received(operation.token, until_ms, actual.deliveries, tokens=delivered_tokens, backlog=backlog)

    def turn(
        self, queue: Queue, messages_max: int, filter_index: FilterIndex | None, delivered: Sequence[int] = ()
    ) -> list[Message]:
        """Return the messages of the next turn that all limits allow."""
        settings = queue.settings
        if settings.concurrency_max:
            messages_max = min(messages_max, settings.concurrency_max - queue.count("leased"))
        messages_max = min(messages_max, queue.limit.allowed(settings.rate, self._naive.now_ms))
        if messages_max <= 0:
            return []
        found = (
            queue.next(self._naive.now_ms, list(delivered))
            if filter_index is None
            else self._naive.indexing.next(queue, filter_index, delivered)
        )
        if settings.fair:
            found = found[:FAIR_QUANTUM]
        return found[:messages_max]

    def lease(self, queue: Queue, message: Message, operation: Receive, until_ms: int, token: int) -> None:
        message.attempts += 1
        message.token = message.receipt = token
        message.due_ms, message.ready_ms = until_ms, 0
        queue.counts.delivered += 1
        message.first_ms, message.last_ms = message.first_ms or self._naive.now_ms, self._naive.now_ms
        message.consumer = operation.consumer
        queue.limit.use(queue.settings.rate, self._naive.now_ms, self._naive.level)
        if message.grouped:
            limit = queue.group_limits.setdefault(message.group, Limit())
            limit.use(queue.settings.group_rate, self._naive.now_ms, self._naive.level)

    def refund(self, queue: Queue, message: Message) -> None:
        queue.limit.refund(queue.settings.rate, self._naive.now_ms, message.last_ms)
        if message.group in queue.group_limits:
            queue.group_limits[message.group].refund(queue.settings.group_rate, self._naive.now_ms, message.last_ms)

    def change_limits(self, queue: Queue, old: QueueSettings) -> None:
        """Apply the queue's new settings to its rate limits, and from level 13 on to its messages."""
        naive, new = self._naive, queue.settings
        queue.limit.change(old.rate, new.rate, naive.now_ms, naive.level)
        for limit in queue.group_limits.values():
            limit.change(old.group_rate, new.group_rate, naive.now_ms, naive.level)
        if naive.level < 13:
            return
        name = next(name for name, each in naive.queues.items() if each is queue)
        for message in list(queue.messages):
            is_revived = message.dead is not None and not message.redriven and message.dead.queue == name
            if message.state in ("ready", "delayed") and 0 < new.attempts_max <= message.attempts and not is_revived:
                naive.release(queue, message, 0, ATTEMPTS_LOWERED, traceback=message.traceback)
        for message in queue.messages:
            message.grouped = new.groups and bool(message.options.group)
        for group in {*queue.marks, *(message.group for message in queue.messages if message.grouped)}:
            queue.touch(group, naive.now_ms)

    def served(self, queue: Queue, message: Message) -> None:
        if message.grouped:
            rank = queue.marks.pop(message.group)
            if queue.settings.takes_turns:
                queue.round = max(queue.round, rank)
            queue.touch(message.group, self._naive.now_ms)
        elif queue.settings.fair and queue.marks:
            queue.round = max(queue.round, queue.ungrouped_round)
            queue.ungrouped_round = queue.next_round
