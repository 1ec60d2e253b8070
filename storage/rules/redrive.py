"""Redrive: tasks that move dead letters back into queues, or that undo such a move.

A task is a record. Each step is an operation in which the leader lists the messages to move
(`storage.queries.redrive`). Filters are matched there, once, so the rules do not depend on how a body is parsed. A step
is applied only if it is the task's next one, so each step happens once, even across leader changes. Listed messages
that have been removed or leased in the meantime are skipped. If a destination cannot accept a message, the task stops,
and the remaining messages stay where they are.
"""

from collections.abc import Sequence

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.authorities import interruption_of, of_redrive
from trimaran.storage.keys import PRESENT
from trimaran.storage.levels import DEAD_COPIES_LEVEL, FUTILE_REDRIVES_LEVEL, LIFETIMES_LEVEL
from trimaran.storage.limits import REDRIVE_STEP_MS, REDRIVE_TARGETS_MAX, REDRIVES_MAX
from trimaran.storage.lookup import state_of
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.redrive import (
    EVERY_LETTER,
    CancelRedrive,
    RedriveOperation,
    Retried,
    RetryDeadLetter,
    StartRedrive,
    StepRedrive,
    task_of,
)
from trimaran.storage.operations.refusals import (
    MESSAGE_LEASED,
    MESSAGE_NOT_FOUND,
    NOT_A_DEAD_LETTER,
    QUEUE_NOT_FOUND,
    REDRIVE_IS_UNDO,
    REDRIVE_NOT_FOUND,
    REDRIVE_NOTHING_MOVED,
    REDRIVE_PURGED,
    REDRIVE_RUNNING,
    REDRIVE_TARGETS,
    REDRIVE_TO_FULL,
    REDRIVE_TO_KIND,
    REDRIVE_TO_NOT_FOUND,
    RETRY_FORBIDDEN,
    RIGHT_ENDED,
    Refused,
)
from trimaran.storage.records import DEAD, NO_EXTRAS, Chunk, Moved, Queue, Redrive, Segment
from trimaran.storage.records.tasks import Selection, SelectiveRedrive
from trimaran.storage.roles import admits
from trimaran.storage.rules.links import reachable_queue
from trimaran.storage.rules.messages import find_message
from trimaran.storage.rules.moves import fitting_count, move
from trimaran.storage.settings import Rate
from trimaran.storage.work import activity, authorities, history, lifetimes, rates
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.segments import isolate, message_sizes
from trimaran.storage.work.splits import Run, split_out
from trimaran.storage.work.unit_of_work import UnitOfWork

RUNNING = "running"
FINISHED = "done"
CANCELLED = "cancelled"
STOPPED = "stopped"


# --- tasks ------------------------------------------------------------------------------------------------------------


def apply(work: UnitOfWork, operation: RedriveOperation) -> Outcome:
    """Start or cancel a redrive task, or retry one dead letter."""
    match operation:
        case RetryDeadLetter():
            return retry_dead_letter(work, operation)
        case StartRedrive():
            return start_redrive(work, operation)
        case CancelRedrive():
            return cancel_redrive(work, operation)


def start_redrive(work: UnitOfWork, operation: StartRedrive) -> Outcome:
    """Start a task. A queue runs one at a time, and its oldest finished tasks are deleted."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    known = _tasks(work, queue.number)
    for each in known:
        if each.state == RUNNING:
            return Refused(REDRIVE_RUNNING, detail=str(each.task))
    to = operation.to
    wanted = operation.filter
    messages = queue.messages
    targets: list[Moved] = []
    if operation.undo:
        undone = next((each for each in known if each.task == operation.undo), None)
        if undone is None:
            return Refused(REDRIVE_NOT_FOUND)
        if undone.undoes:
            return Refused(REDRIVE_IS_UNDO)
        to = queue.name
        wanted = EVERY_LETTER
        messages = undone.moved
        targets = [each for each in undone.targets if admits(operation.patterns, each.queue)]
    elif to:
        target = work.queue(to)
        if target is None:
            return Refused(REDRIVE_TO_NOT_FOUND, detail=to)
        if target.settings.fifo != queue.settings.fifo:
            return Refused(REDRIVE_TO_KIND, detail=to)
    for each in known[: max(0, len(known) - REDRIVES_MAX + 1)]:
        work.state.delete(keys.redrive_key(queue.number, each.task))
    work.shard.redrives += 1
    redrive = Redrive(
        work.shard.redrives,
        to,
        wanted,
        operation.rate,
        operation.undo,
        work.now_ms,
        messages,
        queue.next_id if operation.last_id is None else min(queue.next_id, operation.last_id + 1),
        targets=targets,
        patterns=operation.patterns,
    )
    if operation.selection != "all":
        selection = widened(operation.selection, queue, work.queue(to) if to else None)
        as_of_ms = work.now_ms if operation.as_of_ms is None else min(operation.as_of_ms, work.now_ms)
        redrive = SelectiveRedrive(**msgspec.structs.asdict(redrive), selection=selection, as_of_ms=as_of_ms)
    authorities.declare(work.state, of_redrive(queue.name, []), operation.actor, is_changed=True)
    _schedule_step(work, queue.number, redrive, work.now_ms)
    return task_of(queue.name, redrive)


def cancel_redrive(work: UnitOfWork, operation: CancelRedrive) -> Outcome:
    """Stop a task, leaving moved messages where they are."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    found = work.state.get(keys.redrive_key(queue.number, operation.task))
    if found is None:
        return Refused(REDRIVE_NOT_FOUND)
    redrive = records.decode_redrive(found)
    if redrive.state == RUNNING:
        _end(work, queue.number, redrive, CANCELLED)
    return task_of(queue.name, redrive)


def retry_dead_letter(work: UnitOfWork, operation: RetryDeadLetter) -> Outcome:
    """Move one dead letter as a task would. The move takes a task number, but no task is stored."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    found = find_message(work, queue, operation.message_id)
    if found is None:
        return Refused(MESSAGE_NOT_FOUND)
    chunk, segment = found
    if not is_dead_letter(queue, segment):
        return Refused(NOT_A_DEAD_LETTER)
    if segment.token > 0:
        return Refused(MESSAGE_LEASED)
    name = destination(queue, segment, "", operation.patterns, "all")
    if not name:
        return Refused(RETRY_FORBIDDEN)
    target = reachable_queue(work, queue, name)
    if target is None or not _fits_kind(chunk, target):
        return Refused(REDRIVE_TO_NOT_FOUND if target is None else REDRIVE_TO_KIND, detail=name)
    size = sum(message_sizes(chunk.record, operation.message_id - chunk.id, 1))
    if target is not queue and not target.has_capacity(1, size):
        return Refused(REDRIVE_TO_FULL, detail=name)
    activity.touch(work, queue)
    work.shard.redrives += 1
    redrive = Redrive(work.shard.redrives, "", EVERY_LETTER, None, 0, work.now_ms, 1, queue.next_id)
    _Step(work, queue, redrive).take(StepRedrive(queue.number, redrive.task, 0, [(operation.message_id, 1)], 0))
    return Retried(name, redrive.targets[0].first_id)


def queue_emptied(work: UnitOfWork, number: int, next_number: int | None) -> None:
    """Delete the tasks of a deleted queue. After a purge, move them to `next_number` and stop the running one."""
    for redrive in _tasks(work, number):
        _unset_due(work, number, redrive)
        work.state.delete(keys.redrive_key(number, redrive.task))
        if next_number is None:
            continue
        if redrive.state == RUNNING:
            redrive.cause = REDRIVE_PURGED
            _end(work, next_number, redrive, STOPPED)
        else:
            work.state.put(keys.redrive_key(next_number, redrive.task), records.encode(redrive))


def _tasks(work: UnitOfWork, number: int) -> list[Redrive]:
    """Return a queue's tasks, oldest first."""
    return [records.decode_redrive(value) for _, value in work.state.scan(keys.redrive_prefix(number))]


def _schedule_step(work: UnitOfWork, number: int, redrive: Redrive, due_ms: int) -> None:
    """Store a task, with its next step due at `due_ms`."""
    _unset_due(work, number, redrive)
    redrive.due_ms = due_ms
    work.state.put(keys.redrive_due_key(due_ms, number, redrive.task), PRESENT)
    work.state.put(keys.redrive_key(number, redrive.task), records.encode(redrive))


def _end(work: UnitOfWork, number: int, redrive: Redrive, state: str) -> None:
    _unset_due(work, number, redrive)
    redrive.state = state
    redrive.ended_ms = work.now_ms
    work.state.put(keys.redrive_key(number, redrive.task), records.encode(redrive))


def _unset_due(work: UnitOfWork, number: int, redrive: Redrive) -> None:
    if redrive.due_ms:
        work.state.delete(keys.redrive_due_key(redrive.due_ms, number, redrive.task))
        redrive.due_ms = 0


# --- a step -----------------------------------------------------------------------------------------------------------


def destinations(redrive: Redrive) -> list[str]:
    """Return the queues that a task is known to fill."""
    return [redrive.to] if redrive.to else [each.queue for each in redrive.targets]


def step_redrive(work: UnitOfWork, operation: StepRedrive) -> Outcome:
    """Apply a task's next step."""
    number = operation.number
    found = work.state.get(keys.redrive_key(number, operation.task))
    redrive = None if found is None else records.decode_redrive(found)
    if redrive is None or redrive.state != RUNNING or redrive.step != operation.step:
        return Done()  # the step was already applied, or the task was cancelled or deleted
    queue = work.queue_by_number(number)
    assert queue is not None, "tasks are deleted with their queue"
    activity.touch(work, queue)
    step = _Step(work, queue, redrive)
    before = redrive.moved
    if operation.cause:
        redrive.cause = operation.cause
    elif interruption_of(work.state, of_redrive(queue.name, destinations(redrive))) is not None:
        redrive.cause = RIGHT_ENDED
    else:
        step.take(operation)
    redrive.step += 1
    redrive.looked += operation.looked
    redrive.held += operation.held
    if isinstance(redrive, SelectiveRedrive):
        redrive.skipped += operation.skipped
    if redrive.rate is not None:
        redrive.served_us = rates.served(redrive.rate, redrive.served_us, work.now_ms, redrive.moved - before)
    if redrive.cause:
        _end(work, number, redrive, STOPPED)
        return Done()
    redrive.target = operation.target
    redrive.after = operation.upto
    is_done = redrive.target >= len(redrive.targets) if redrive.undoes else redrive.after >= redrive.until_id - 1
    if is_done and work.level >= FUTILE_REDRIVES_LEVEL and _is_futile(queue, redrive):
        redrive.cause = REDRIVE_NOTHING_MOVED
        _end(work, number, redrive, STOPPED)
    elif is_done:
        _end(work, number, redrive, FINISHED)
    else:
        _schedule_step(work, number, redrive, _next_ms(redrive.rate, redrive.served_us, work.now_ms))
    return Done()


def _is_futile(queue: Queue, redrive: Redrive) -> bool:
    """Whether a task has found messages, but moved none. The work that a queue has for its consumers does not count."""
    if redrive.moved:
        return False
    if redrive.undoes:
        return redrive.messages > 0
    has_own_work = queue.counts.sent and queue.counts.acked
    return isinstance(redrive, SelectiveRedrive) and bool(redrive.held or (redrive.skipped and not has_own_work))


def _fits_kind(chunk: OpenChunk, target: Queue) -> bool:
    """Whether messages may move to a queue. A subscription's dead-letter queue can be of the other kind."""
    if chunk.work.level < DEAD_COPIES_LEVEL:
        return target.settings.fifo == chunk.queue.settings.fifo
    return not target.settings.fifo or bool((chunk.record.extras or NO_EXTRAS).group)


def _next_ms(rate: Rate | None, served_us: int, now_ms: int) -> int:
    """Return when the next step is due: now, or once the rate limit allows `REDRIVE_STEP_MS` worth of messages."""
    if rate is None:
        return now_ms
    gathered = max(1, min(rate.messages * REDRIVE_STEP_MS // rate.per_ms, rate.burst or rate.messages))
    return max(now_ms, rates.next_ms(rate, served_us, gathered))


class _Step:
    """One step of a task of `queue`. It stops as soon as the task's `cause` is set."""

    def __init__(self, work: UnitOfWork, queue: Queue, redrive: Redrive) -> None:
        self._work = work
        self._queue = queue
        self._redrive = redrive
        self._revived: dict[Run, int] = {}
        """The time to live of each run of the open chunk that has one and was redriven in place."""

    def take(self, operation: StepRedrive) -> None:
        """Move the messages that the operation lists."""
        source: Queue | None = self._queue
        if self._redrive.undoes and operation.runs:
            source = reachable_queue(self._work, self._queue, self._redrive.targets[self._redrive.target].queue)
        if source is None:
            return
        for first, count in operation.runs:
            self._move_run(source, first, count)

    def _move_run(self, source: Queue, first: int, count: int) -> None:
        for chunk, start, end in self._work.chunks_between(source, first, count):
            if chunk is None:
                continue
            with chunk:
                for segment in isolate(chunk.segments, start - chunk.id, end - chunk.id):
                    if self._redrive.cause:
                        break
                    if segment.token > 0:
                        continue
                    if self._redrive.undoes:
                        self._move_back(chunk, segment)
                    else:
                        self._move_on(chunk, segment)
            if self._revived:
                self._restart_ttl(chunk)
            if self._redrive.cause:
                return

    def _restart_ttl(self, chunk: OpenChunk) -> None:
        """Restart the time to live of messages that were redriven in place.

        An expiry time belongs to a chunk, so each run of them moves to a separate chunk.
        """
        work = self._work
        number = chunk.queue.number
        revived = self._revived
        self._revived = {}

        def change(chunk_id: int, piece: Chunk) -> bool:
            lifetime = lifetimes.read(work, number, chunk_id)
            lifetime.ttl_ms = revived[chunk_id - chunk.id, piece.count]
            lifetimes.write(work, number, chunk_id, lifetime)
            piece.extras = msgspec.structs.replace(piece.extras or NO_EXTRAS, expires_ms=work.now_ms + lifetime.ttl_ms)
            return False

        split_out(chunk, list(revived), change)

    def _move_on(self, chunk: OpenChunk, segment: Segment) -> None:
        work = self._work
        queue = self._queue
        redrive = self._redrive
        name = destination(queue, segment, redrive.to, redrive.patterns, selection_of(redrive))
        target = self._target(chunk, name) if name else None
        if target is None:
            return
        moved = next((each for each in redrive.targets if each.number == target.number), None)
        if moved is None:
            if len(redrive.targets) == REDRIVE_TARGETS_MAX:
                redrive.cause = REDRIVE_TARGETS
                redrive.detail = name
                return
            moved = Moved(name, target.number, 0, 0, 0)
        if target is queue:
            first_id = chunk.id + segment.first
            count = segment.count
            lifetimes.restart(chunk, [segment], work.now_ms)
            if work.level >= LIFETIMES_LEVEL and (ttl_ms := lifetimes.own_ttl_ms(chunk, segment)):
                self._revived[segment.first, count] = ttl_ms
            segment.token = 0
            segment.due_ms = 0
            segment.attempts = 0
            segment.first_ms = 0
            segment.last_ms = 0
            segment.consumer = ""
            segment.redriven = redrive.task
            segment.ready_ms = work.now_ms
            history.note(chunk, segment.first, count, history.REDRIVEN, queue.name)
        else:
            taken = self._fitting(target, chunk, segment)
            if taken is None:
                return
            dead = None if segment.dead is None else segment.dead.behind(segment.first)
            why = "" if dead is None else dead.reason
            count = taken.count
            first_id = move(chunk, taken, target, dead, redriven=redrive.task, what=history.REDRIVEN, why=why)
        if not moved.count:
            moved.first_id = first_id
            redrive.targets.append(moved)
        moved.first_id = min(moved.first_id, first_id)
        moved.last_id = max(moved.last_id, first_id + count - 1)
        moved.count += count
        redrive.moved += count

    def _move_back(self, chunk: OpenChunk, segment: Segment) -> None:
        queue = self._queue
        redrive = self._redrive
        if not is_undoable(segment, redrive.undoes):
            return
        was_dead = segment.dead is not None and segment.dead.queue == queue.name
        count = segment.count
        if chunk.queue is queue:
            segment.due_ms = DEAD
            segment.redriven = 0
            lifetimes.restart(chunk, [segment], self._work.now_ms)
            history.note(chunk, segment.first, count, history.UNDONE, queue.name)
        else:
            taken = self._fitting(queue, chunk, segment)
            if taken is None:
                return
            dead = None if segment.dead is None else segment.dead.behind(segment.first)
            count = taken.count
            move(chunk, taken, queue, dead, due_ms=DEAD if was_dead else 0, what=history.UNDONE)
        redrive.moved += count

    def _target(self, chunk: OpenChunk, name: str) -> Queue | None:
        """Return the destination queue. If it is missing or of the wrong kind, set the task's `cause` instead."""
        target = reachable_queue(self._work, self._queue, name)
        if target is not None and _fits_kind(chunk, target):
            return target
        self._redrive.cause = REDRIVE_TO_NOT_FOUND if target is None else REDRIVE_TO_KIND
        self._redrive.detail = name
        return None

    def _fitting(self, target: Queue, chunk: OpenChunk, segment: Segment) -> Segment | None:
        """Return the part of a segment that fits into `target`. If not all of it fits, set the task's `cause`."""
        count = fitting_count(target, message_sizes(chunk.record, segment.first, segment.count))
        if count < segment.count:
            self._redrive.cause = REDRIVE_TO_FULL
            self._redrive.detail = target.name
            isolate(chunk.segments, segment.first, segment.first + count)
        return segment if count else None


def selection_of(redrive: Redrive) -> Selection:
    """Return the messages that a task may move."""
    return redrive.selection if isinstance(redrive, SelectiveRedrive) else "all"


def widened(selection: Selection, queue: Queue, target: Queue | None) -> Selection:
    """Select the ready messages too if `queue` is the dead-letter queue of the destination.

    They have failed elsewhere. For example, a migration from another broker has sent them there.
    """
    is_return = target is not None and target.settings.dead_letter_queue == queue.name
    return "with_ready" if is_return and selection == "dead_letters" else selection


def destination(queue: Queue, segment: Segment, to: str, patterns: Sequence[str], selection: Selection) -> str:
    """Return where a redrive moves messages of `queue`: to `to`, or else to their source queue. Empty if they stay."""
    name = to
    if not to and segment.dead is not None and not segment.redriven and admits(patterns, segment.dead.queue):
        name = segment.dead.queue
    if name == queue.name and segment.due_ms != DEAD:
        return ""  # they are already in the destination queue
    if selection == "all" or is_dead_letter(queue, segment):
        return name
    return name if selection == "with_ready" and state_of(segment) != "delayed" else ""


def is_dead_letter(queue: Queue, segment: Segment) -> bool:
    """Whether the messages were dead-lettered, in this queue or in another one, and have not been redriven since."""
    if segment.dead is None or segment.redriven:
        return False
    return segment.due_ms == DEAD or segment.dead.queue != queue.name


def is_undoable(segment: Segment, task: int) -> bool:
    """Whether messages were moved by `task` and are still waiting, without having been received since."""
    return segment.redriven == task and not (segment.token or segment.attempts or segment.due_ms == DEAD)
