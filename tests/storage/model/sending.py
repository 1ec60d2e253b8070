"""Sending in the naive model: validation, deduplication and capacity."""

from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING

from tests.storage.model.dead_letters import oldest_ready
from tests.storage.model.state import Body, Message, Queue, rank
from trimaran.storage.limits import DEDUP_MOVES_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.options import Options

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive

UNIQUE_CHECKS_MAX = 2
FIVE_MINUTES_MS = 300_000


class Sending:
    def __init__(self, naive: Naive) -> None:
        self._naive = naive
        self.topic = ""
        """The topic whose messages are being added."""

    def send(
        self, queue: Queue, operation: Send, bodies: list[Body], is_deduplicated: bool = False, is_checked: bool = True
    ) -> Outcome:
        options = [run.options for run in operation.runs for _ in range(run.count)] or [Options()] * operation.count
        counted = operation.counted or [len(body) for body, _ in bodies]
        if not bodies or {len(bodies), len(options), len(counted)} != {operation.count}:
            return Refused(refusals.MALFORMED)
        settings = queue.settings
        for position, size in enumerate(counted) if is_checked else ():
            if size > settings.body_bytes_max:
                return Refused(refusals.BODY_TOO_LARGE, settings.body_bytes_max, position)
        for position, option in enumerate(options) if is_checked else ():
            if settings.fifo and not option.group:
                return Refused(refusals.GROUP_REQUIRED, 0, position)
            if settings.dedup_by == "required_id" and not option.dedup_id:
                return Refused(refusals.DEDUP_ID_REQUIRED, 0, position)
            if settings.groups and option.priority:
                return Refused(refusals.PRIORITY_NOT_ALLOWED, 0, position)
        has_default = self._naive.level >= 13 and not (is_deduplicated and settings.dedup_by == "id")
        queue.lent_window_ms = operation.dedup_window_ms or (FIVE_MINUTES_MS if has_default else 0)
        originals = self.originals(queue, options, bodies)
        new = [content for content, original in zip(bodies, originals, strict=True) if original is None]
        limited = [option for option, original in zip(options, originals, strict=True) if original is None]
        if settings.count_only_ready:
            limited = [option for option in limited if not self.due_ms(queue, option)]
        was_done = queue.is_done
        size = sum(len(body) + len(rest) for body, rest in new)
        if is_checked and (refused := self.ensure_capacity(queue, len(limited), size)) is not None:
            return refused
        if was_done and new and not self._naive.removed:
            queue.begin_batch()
        for option in options:
            self._naive.registrations.saw("producer", option.producer)
        first_id, ids, runs = queue.next_id, [], []
        for option, content, original in zip(options, bodies, originals, strict=True):
            if original is None:
                ids.append(self.add(queue, option, content))
                self.record_successor(queue, ids[-1], option, content)
            else:
                ids.append(ids[-1 - original[0]] if original[0] < 0 else original[0])
            runs.append(
                SentRun(ids[-1], 1, original is not None, self._naive.now_ms if original is None else original[1])
            )
        duplicates = any(run.duplicate for run in runs)
        return Sent(first_id, queue.next_id - first_id, self._naive.now_ms, runs if duplicates else [])

    def dedup(self, queue: Queue, option: Options, content: Body) -> tuple[str, str] | None:
        dedup = dedup_of(queue, option, content) if queue.dedup_window_ms else None
        is_default = self._naive.level >= 13 and not queue.settings.dedup_window_ms and queue.settings.dedup_by == "id"
        return (f"{dedup[0]} of {self.topic}", dedup[1]) if dedup and self.topic and is_default else dedup

    def originals(self, queue: Queue, options: list[Options], bodies: list[Body]) -> list[tuple[int, int] | None]:
        """Return None for each new message, and (original's id, send time) for each duplicate.

        If the original is in the same send, its id is given as -1 minus its position.
        """
        found: list[tuple[int, int] | None] = []
        seen: dict[tuple[str, str], int] = {}
        for position, (option, content) in enumerate(zip(options, bodies, strict=True)):
            dedup = self.dedup(queue, option, content)
            known = queue.dedups.get(dedup) if dedup is not None else None
            if dedup is not None and dedup in seen:
                found.append((-1 - seen[dedup], self._naive.now_ms))
            elif known is not None and known[1] > self._naive.now_ms and not self.is_replaced(queue, option, content):
                found.append((known[0], known[1] - queue.dedup_window_ms))
            else:
                found.append(self.live(queue, option.key, options[:position], found) if option.unique else None)
                if dedup is not None and found[-1] is None:
                    seen[dedup] = position
        return found

    def original_in(self, name: str, option: Options, content: Body) -> int | None:
        """Return the id of the message that has this message's dedup id in the named queue."""
        queue = self._naive.queues.get(name)
        known = None if queue is None else queue.dedups.get(dedup_of(queue, option, content))
        return known[0] if known is not None and known[1] > self._naive.now_ms else None

    def is_replaced(self, queue: Queue, option: Options, content: Body) -> bool:
        """Whether the running transaction has removed this message's original, or one of its successors."""
        start = self._naive.name_of(queue)
        line = [(start, self.original_in(start, option, content))]
        for name, message_id in islice(line, DEDUP_MOVES_MAX):
            if self.original_in(name, option, content) == message_id:
                line += self._naive.queues[name].successors.get(message_id, [])
        return any(each in (self._naive.removed or ()) for each in line)

    def record_successor(self, queue: Queue, message_id: int, option: Options, content: Body) -> None:
        for name, removed_id in self._naive.removed or ():
            if self.original_in(name, option, content) == removed_id:
                successors = self._naive.queues[name].successors.setdefault(removed_id, [])
                successors.append((self._naive.name_of(queue), message_id))
                del successors[DEDUP_MOVES_MAX:]

    def live(
        self, queue: Queue, key: str, before: list[Options], found: list[tuple[int, int] | None]
    ) -> tuple[int, int] | None:
        """Return the last live message with a key, from this send or from the newest few in the queue."""
        mine = [place for place, option in enumerate(before) if option.key == key and found[place] is None]
        if mine:
            return -1 - mine[-1], self._naive.now_ms
        there = [message for message in queue.messages if message.options.key == key][-UNIQUE_CHECKS_MAX:]
        live = [message for message in there if message.state != "dead"]
        return (live[-1].message_id, live[-1].sent_ms) if live else None

    def ensure_capacity(self, queue: Queue, count: int, size: int) -> Refused | None:
        settings = queue.settings
        if settings.messages_max and count > settings.messages_max:
            return Refused(refusals.QUEUE_FULL, settings.messages_max, detail="messages_max")
        if settings.bytes_max and size > settings.bytes_max:
            return Refused(refusals.QUEUE_FULL, settings.bytes_max, detail="bytes_max")
        if queue.has_capacity(count, size):
            return None
        over = queue.excess(count) > 0
        what, limit = ("messages_max", settings.messages_max) if over else ("bytes_max", settings.bytes_max)
        refused = Refused(refusals.QUEUE_FULL, limit, detail=what)
        if settings.overflow == "reject":
            return refused
        excess = queue.excess(count)
        excess_bytes = queue.bytes + size - settings.bytes_max if settings.bytes_max else 0
        leaving = oldest_ready(queue, excess, excess_bytes)
        if len(leaving) < excess or sum(each.bytes for each in leaving) < excess_bytes:
            return refused
        return None if self._naive.dead_letters.evict(queue, leaving) else refused

    def due_ms(self, queue: Queue, option: Options) -> int:
        now_ms = self._naive.now_ms
        delay_ms = queue.settings.delay_ms if option.delay_ms < 0 else option.delay_ms
        due_ms = option.at_ms - self._naive.calendar.offset_ms if option.at_ms else now_ms + delay_ms
        return due_ms if due_ms > now_ms else 0

    def add(self, queue: Queue, option: Options, content: Body) -> int:
        settings, now_ms = queue.settings, self._naive.now_ms
        message = Message(queue.next_id, content, now_ms, option, due_ms=self.due_ms(queue, option))
        message.sender = self._naive.sender
        self._naive.calendar.delayed(message, option.at_ms)
        self._naive.lifetimes.sent(queue, message)
        message.rank = rank(settings, option.priority, now_ms)
        self._naive.arrive(queue, message)
        queue.counts.sent += 1
        dedup = self.dedup(queue, option, content)
        if dedup is not None:
            queue.dedups.pop(dedup, None)
            for _ in range(min(len(queue.dedups) - settings.dedup_max + 1, 2)):
                oldest = min(queue.dedups, key=lambda each: queue.dedups[each][::-1])
                sent_ms = queue.dedups[oldest][1] - queue.dedup_window_ms
                if self._naive.level < 13 or sent_ms + min(FIVE_MINUTES_MS, queue.dedup_window_ms) <= now_ms:
                    del queue.dedups[oldest]
            queue.dedups[dedup] = (message.message_id, now_ms + queue.dedup_window_ms)
        return message.message_id


def dedup_of(queue: Queue, option: Options, content: Body) -> tuple[str, str] | None:
    """Return the scope and the dedup id that a message has in a queue."""
    settings = queue.settings
    if not (option.dedup_id or settings.dedup_by == "content"):
        return None
    return option.group if settings.dedup_scope == "group" else "", option.dedup_id or sha256(content[0]).hexdigest()


def share_of(sent: Sent, first: int, count: int) -> Sent:
    """Return the outcome of the request that gave `count` messages of a send, from position `first` on."""
    before, own = sent.runs[:first], sent.runs[first : first + count]
    duplicates = sum(run.duplicate for run in own)
    next_id = sent.message_id + first - sum(run.duplicate for run in before)
    return Sent(next_id, count - duplicates, sent.at_ms, own if duplicates else [])
