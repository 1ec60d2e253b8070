"""Redrive in the naive model.

The leader chooses the ids of a step. `look` checks them at the time of the scan, and `step` applies them.
"""

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from tests.storage.model.state import Bucket, Message, Queue
from trimaran.storage import limits
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    RedriveTask,
    Retried,
    RetryDeadLetter,
    StartRedrive,
    StepRedrive,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records import DEAD, Redrive, RedriveFilter
from trimaran.storage.settings import Rate

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive

REDRIVES_MAX = 3
FILTERS: dict[RedriveFilter, Callable[[Message], bool]] = {
    RedriveFilter(): lambda message: True,
    RedriveFilter(dead='{"reason": ["why"]}'): lambda message: reported(message) == ("why", message.dead),
    RedriveFilter(dead='{"queue": [{"exists": false}]}'): lambda message: reported(message) == ("", None),
    RedriveFilter(body='{"k": [1]}'): lambda message: message.content[0] == b'{"k":1}',
    RedriveFilter(attributes='{"k": [{"exists": false}]}', dead='{"attempts": [1]}'): lambda message: (
        message.dead is not None and not message.redriven and message.dead.attempts == 1
    ),
}
"""The test filters, each with an equivalent Python predicate."""


def reported(message: Message) -> tuple[str, object]:
    dead = None if message.redriven else message.dead
    return (dead.reason if dead is not None else ""), dead


def may(operation: StartRedrive, name: str) -> bool:
    return not operation.patterns or any(fnmatchcase(name, pattern) for pattern in operation.patterns)


@dataclass
class Task:
    operation: StartRedrive
    started_ms: int
    messages: int
    until_id: int
    number: int
    bucket: Bucket
    state: str = "running"
    cause: str = ""
    detail: str = ""
    ended_ms: int = 0
    steps: int = 0
    after: int = 0
    target: int = 0
    moved: list[tuple[str, int, int]] = field(default_factory=list)
    """Name and number of the queue, and the id there, of each message moved."""
    back: int = 0
    held: int = 0
    skipped: int = 0
    moves_ready: bool = False

    def end(self, state: str, now_ms: int, cause: str = "", detail: str = "") -> None:
        self.state, self.ended_ms, self.cause, self.detail = state, now_ms, cause, detail

    def reported(self) -> tuple[object, ...]:
        undo = self.operation.undo
        moved = self.back if undo else len(self.moved)
        return undo, self.started_ms, self.messages, self.state, self.cause, self.detail, self.ended_ms, moved


def summary_of(redrive: Redrive) -> tuple[object, ...]:
    """Return the comparable fields of a task record."""
    one = redrive
    return one.undoes, one.started_ms, one.messages, one.state, one.cause, one.detail, one.ended_ms, one.moved


class Redrives:
    """The tasks of all queues, by the queues' numbers."""

    def __init__(self, naive: Naive) -> None:
        self._naive = naive
        self._count = 0
        self.tasks: dict[int, dict[int, Task]] = {}

    def of(self, queue: Queue) -> dict[int, Task]:
        return self.tasks.setdefault(queue.number, {})

    def start(self, queue: Queue, operation: StartRedrive, actual: Outcome) -> Outcome:

        known, messages, undone = self.of(queue), len(queue.messages), list[tuple[str, int, int]]()
        running = [number for number, task in known.items() if task.state == "running"]
        if running:
            return Refused(refusals.REDRIVE_RUNNING, detail=str(running[0]))
        if operation.undo:
            if operation.undo not in known:
                return Refused(refusals.REDRIVE_NOT_FOUND)
            if known[operation.undo].operation.undo:
                return Refused(refusals.REDRIVE_IS_UNDO)
            undone = list(known[operation.undo].moved)  # the task to undo may itself be deleted as the oldest
            messages = len(undone)
        elif operation.to:
            target = self._naive.queues.get(operation.to)
            if target is None:
                return Refused(refusals.REDRIVE_TO_NOT_FOUND, detail=operation.to)
            if target.settings.fifo != queue.settings.fifo:
                return Refused(refusals.REDRIVE_TO_KIND, detail=operation.to)
        while len(known) >= REDRIVES_MAX:
            del known[min(known)]
        self._count += 1
        number = self._count
        until_id = queue.next_id if operation.last_id is None else min(queue.next_id, operation.last_id + 1)
        known[number] = Task(operation, self._naive.now_ms, messages, until_id, number, Bucket())
        target = self._naive.queues.get(operation.to)
        is_return = target is not None and self._naive.queues.get(target.settings.dead_letter_queue or "") is queue
        known[number].moves_ready = operation.selection == "with_ready" or is_return
        if operation.undo:  # copy the moves now, in case that task is deleted
            known[number].moved = [each for each in undone if may(operation, each[0])]
        assert isinstance(actual, RedriveTask)
        assert actual.redrive.task == number
        return actual

    def cancel(self, queue: Queue, operation: CancelRedrive, actual: Outcome) -> Outcome:
        task = self.of(queue).get(operation.task)
        if task is None:
            return Refused(refusals.REDRIVE_NOT_FOUND)
        if task.state == "running":
            task.end("cancelled", self._naive.now_ms)
        return actual

    def retry(self, queue: Queue, operation: RetryDeadLetter) -> Outcome:

        message = self._naive.found(queue, operation.message_id)
        if message is None:
            return Refused(refusals.MESSAGE_NOT_FOUND)
        dead = None if message.redriven else message.dead
        if dead is None or (dead.queue == operation.queue and message.state != "dead"):
            return Refused(refusals.NOT_A_DEAD_LETTER)
        if message.token:
            return Refused(refusals.MESSAGE_LEASED)
        start = StartRedrive(operation.queue, patterns=operation.patterns)
        if not may(start, dead.queue):
            return Refused(refusals.RETRY_FORBIDDEN)
        task = Task(start, self._naive.now_ms, 1, queue.next_id, self._count + 1, Bucket())
        self._on(queue, task, operation.message_id)
        if task.cause:
            return Refused(task.cause, detail=task.detail)
        self._count += 1
        return Retried(dead.queue, task.moved[0][2])

    def purged(self, queue: Queue, fresh: Queue) -> None:
        tasks = self.tasks[fresh.number] = self.tasks.pop(queue.number, {})
        for task in tasks.values():
            if task.state == "running":
                task.end("stopped", self._naive.now_ms, refusals.REDRIVE_PURGED)

    # --- steps ---

    def found(self, number: int) -> tuple[Queue, Task]:
        """The task of this number, and its queue."""
        return next(
            (queue, self.of(queue)[number]) for queue in self._naive.queues.values() if number in self.of(queue)
        )

    def look(self, step: StepRedrive) -> None:
        """Check the result of the leader's scan."""
        queue, task = self.found(step.task)
        assert (task.state, task.steps) == ("running", step.step)
        ids = [message_id + more for message_id, count in step.runs for more in range(count)]
        assert len(set(ids)) == len(ids)
        rate, bucket = task.operation.rate, copy(task.bucket)
        for _ in ids:
            assert bucket.allows(rate, self._naive.now_ms), "no faster than the rate"
            bucket.use(rate, self._naive.now_ms)
        if task.operation.undo:
            self._look_back(task, step, ids)
            return
        assert step.upto > task.after or step.upto >= task.until_id - 1, "it gets on"
        assert step.upto < max(task.until_id, task.after + 1)
        wanted = FILTERS[task.operation.filter]
        scanned = [m for m in queue.messages if task.after < m.message_id <= step.upto]
        previewed = [m for m in scanned if not self.is_later(task, queue, m)]
        requested = [m for m in previewed if self.where(task, queue, m)]
        assert ids == [m.message_id for m in requested if wanted(m) and not m.token]
        assert step.held == sum(wanted(m) for m in requested if m.token)
        assert step.looked == len(scanned)
        if task.operation.selection != "all":
            assert step.skipped == sum(wanted(m) for m in previewed if not self.where(task, queue, m))

    def is_later(self, task: Task, queue: Queue, message: Message) -> bool:
        """Whether a message has arrived, died or become ready after the task's boundary."""
        as_of_ms = task.started_ms if task.operation.as_of_ms is None else min(task.started_ms, task.operation.as_of_ms)
        since_ms = message.dead.at_ms if self.is_dead_letter(queue, message) else message.ready_ms
        return task.operation.selection != "all" and max(message.sent_ms, since_ms) > as_of_ms

    def is_dead_letter(self, queue: Queue, message: Message) -> bool:
        dead = None if message.redriven else message.dead
        return dead is not None and (self._naive.queues.get(dead.queue) is not queue or message.state == "dead")

    def _look_back(self, task: Task, step: StepRedrive, ids: list[int]) -> None:
        places = list(dict.fromkeys((name, number) for name, number, _ in task.moved))
        assert (step.target, step.upto) > (task.target, task.after), "it gets on"
        if task.target >= len(places):
            assert not ids
            return
        name, number = places[task.target]
        source = self._naive.queues.get(name)
        upto = step.upto if step.target == task.target else limits.ID_END
        there = {message_id for *place, message_id in task.moved if place == [name, number]}
        found = [] if source is None or source.number != number else source.messages
        assert ids == [
            m.message_id
            for m in found
            if task.after < m.message_id <= upto and m.message_id in there and self.is_as_it_came(m, task)
        ]

    def is_as_it_came(self, message: Message, task: Task) -> bool:
        return message.redriven == task.operation.undo and message.state != "dead" and not message.attempts

    def where(self, task: Task, queue: Queue, message: Message) -> str:
        """Return a message's destination, if it has one."""
        name = task.operation.to
        if not name and message.dead is not None and not message.redriven:
            name = message.dead.queue if may(task.operation, message.dead.queue) else ""
        here = next(known for known, each in self._naive.queues.items() if each is queue)
        if task.operation.selection != "all" and not self.is_dead_letter(queue, message):
            name = name if task.moves_ready and message.state != "delayed" else ""
        return "" if name == here and message.state != "dead" else name

    def step(self, step: StepRedrive) -> Outcome:
        queue, task = self.found(step.task)
        if (task.state, task.steps) != ("running", step.step):
            return Done()
        task.steps += 1
        queue.activity.use(self._naive.now_ms)
        ids = [message_id + more for message_id, count in step.runs for more in range(count)]
        if task.operation.undo:
            places = list(dict.fromkeys((name, number) for name, number, _ in task.moved))
            for message_id in ids:
                self._back(queue, task, places[task.target], message_id)
            is_done = step.target >= len(places)
        else:
            for message_id in ids:
                self._on(queue, task, message_id)
            is_done = step.upto >= task.until_id - 1
        if task.state == "running":
            task.after, task.target = step.upto, step.target
            task.held, task.skipped = task.held + step.held, task.skipped + step.skipped
            if is_done and self.is_futile(queue, task):
                task.end("stopped", self._naive.now_ms, refusals.REDRIVE_NOTHING_MOVED)
            elif is_done:
                task.end("done", self._naive.now_ms)
        return Done()

    def _on(self, queue: Queue, task: Task, message_id: int) -> None:
        naive, message = self._naive, self._naive.found(queue, message_id)
        if task.state != "running" or message is None or message.token:
            return
        name = self.where(task, queue, message)
        if not name:
            return
        target = naive.queues.get(name)
        if target is None or not self.fits_kind(queue, message, target):
            code = refusals.REDRIVE_TO_NOT_FOUND if target is None else refusals.REDRIVE_TO_KIND
            task.end("stopped", naive.now_ms, code, name)
            return
        if target is queue:
            naive.lifetimes.redriven(queue, message)
            message.receipt = message.due_ms = message.attempts = message.first_ms = message.last_ms = 0
            message.consumer, message.ready_ms = "", naive.now_ms
            moved = message
            naive.touched(queue, message)
        elif target.has_capacity(1, message.bytes):
            why = message.dead.reason if message.dead is not None else ""
            moved = naive.dead_letters.transfer(queue, message, target, message.dead, why=why)
            naive.lifetimes.redriven(target, moved)
        else:
            task.end("stopped", naive.now_ms, refusals.REDRIVE_TO_FULL, name)
            return
        moved.redriven = task.number
        task.moved.append((name, target.number, moved.message_id))
        task.bucket.use(task.operation.rate, naive.now_ms)

    def fits_kind(self, queue: Queue, message: Message, target: Queue) -> bool:
        if self._naive.level < 14:
            return target.settings.fifo == queue.settings.fifo
        return bool(message.options.group) or not target.settings.fifo

    def is_futile(self, queue: Queue, task: Task) -> bool:
        if self._naive.level < 14:
            return False
        if task.operation.undo:
            return task.messages > 0 and not task.back
        found = task.held or (task.skipped and not (queue.counts.sent and queue.counts.acked))
        return task.operation.selection != "all" and bool(found) and not task.moved

    def _back(self, queue: Queue, task: Task, place: tuple[str, int], message_id: int) -> None:
        naive, source = self._naive, self._naive.queues.get(place[0])
        if task.state != "running" or source is None or source.number != place[1]:
            return
        message = naive.found(source, message_id)
        if message is None or not self.is_as_it_came(message, task):
            return
        here = next(known for known, each in naive.queues.items() if each is queue)
        if source is queue:
            message.due_ms, message.redriven = DEAD, 0
            naive.lifetimes.restart(message, naive.now_ms)
            naive.touched(queue, message)
        elif queue.has_capacity(1, message.bytes):
            dead = message.dead
            due_ms = DEAD if dead is not None and dead.queue == here else 0
            naive.dead_letters.transfer(source, message, queue, dead, due_ms)
        else:
            task.end("stopped", naive.now_ms, refusals.REDRIVE_TO_FULL, here)
            return
        task.back += 1
        task.bucket.use(task.operation.rate, naive.now_ms)


RATES = (None, None, None, Rate(2, 1000), Rate(30, 1000, 3))
