"""Queries about dead letters: redrive previews, the next step of a task, and counts by reason.

Each scan is limited in segments and bytes, because it runs within a tick of the leader. Only the leader computes a
task's next step and then proposes it, so filters are matched once, on one replica.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import accumulate, takewhile
from math import inf
from typing import NamedTuple

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage
from trimaran.storage.dates import Calendar, read_calendar
from trimaran.storage.filters.budget import READ_BYTES, Budget
from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.filters.conditions import FilterError
from trimaran.storage.filters.filter import Filter, FilterScope
from trimaran.storage.levels import TYPE_GROUPS_LEVEL, read_level
from trimaran.storage.limits import BATCH_MESSAGES_MAX, ID_END, REDRIVE_LOOK_BYTES_MAX, REDRIVE_LOOK_SEGMENTS_MAX
from trimaran.storage.lookup import find_queue, read_messages, segments_after
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.redrive import (
    TASK_KEY,
    DeadLetterGroup,
    DeadLetterGroups,
    GetRedrive,
    GroupByTask,
    GroupDeadLetters,
    ListRedrives,
    PreviewRedrive,
    RedrivePreview,
    RedriveQuery,
    RedriveTasks,
    SelectiveRedrivePreview,
    StepRedrive,
    TaskGroups,
    task_of,
)
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, REDRIVE_FILTER, REDRIVE_NOT_FOUND, Refused
from trimaran.storage.queries.reason_types import READ_CHARACTERS, exception_type, reason_type
from trimaran.storage.queries.scan_cache import ScanCache
from trimaran.storage.queries.task_counts import TaskCount, count_tasks
from trimaran.storage.queries.task_names import task_name
from trimaran.storage.records import Chunk, DeadLetterInfo, Queue, Redrive, RedriveFilter, Segment
from trimaran.storage.records.tasks import SelectiveRedrive
from trimaran.storage.rules.redrive import destination, is_dead_letter, is_undoable, selection_of, widened
from trimaran.storage.work import rates, tracebacks
from trimaran.storage.work.deliveries import fitting
from trimaran.storage.work.segments import message_sizes

BYTES_PER_SEGMENT = 2048
"""A scan may visit only a limited number of segments (runs of messages with the same state). A scan that groups by task
also reads message bodies. Reading this many bytes of bodies counts as visiting one segment.
"""
CHARACTERS_PER_SEGMENT = 128
"""Masking the ids in this much of a reason counts as visiting one segment too."""
RANGE_BYTES_MAX = 256 * 1024
CACHED_GROUPS_MAX = 20
_IdRange = tuple[int, Chunk, DeadLetterInfo | None, range]


class _Counts(NamedTuple):
    """The part of a `_Scan` that a preview needs."""

    looked: int
    held: int
    skipped: int
    destinations: Counter[str]
    upto: int
    complete: bool
    latest_ms: int


class _Groups(NamedTuple):
    """The groups of one scan, by task, reason and source queue."""

    groups: dict[tuple[str, str, str], DeadLetterGroup]
    upto: int
    complete: bool


_PREVIEWS = ScanCache[_Counts]()
_GROUPS = ScanCache[_Groups]()


def answer(state: State, query: RedriveQuery, budget: Budget | None = None) -> Outcome:
    """Answer a query. A scan of messages ends when the budget is spent."""
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    if isinstance(query, PreviewRedrive | GroupDeadLetters | GroupByTask) and not 0 <= query.after < ID_END:
        return Refused(MALFORMED)
    match query:
        case GetRedrive():
            found = state.get(keys.redrive_key(queue.number, query.task)) if 0 <= query.task < ID_END else None
            if found is None:
                return Refused(REDRIVE_NOT_FOUND)
            return task_of(queue.name, records.decode_redrive(found))
        case ListRedrives():
            known = [records.decode_redrive(value) for _, value in state.scan(keys.redrive_prefix(queue.number))]
            return RedriveTasks([task_of(queue.name, each) for each in reversed(known)])
        case PreviewRedrive():
            return _preview(state, queue, query, budget or Budget())
        case GroupDeadLetters() | GroupByTask():
            return _group(state, queue, query)


# --- filters ----------------------------------------------------------------------------------------------------------


class DeadLetterFilter:
    """A compiled filter for dead letters. Raises `FilterError` if it is invalid."""

    def __init__(self, chosen: RedriveFilter, level: int) -> None:
        self._level = level
        self._dead = _compiled(chosen.dead, "attributes")
        parts = _compiled(chosen.attributes, "attributes"), _compiled(chosen.body, "body")
        self._parts = [each for each in parts if each]
        self._needs_task = TASK_KEY.search(chosen.dead) is not None
        self.reads = self._needs_task or bool(self._parts)
        """Whether the filter needs to read the messages' attributes or bodies."""

    def matches_details(self, segment: Segment, calendar: Calendar, budget: Budget, task: str | None = None) -> bool:
        """Whether the dead-letter details of a segment's messages, such as reason and source queue, match the filter.

        The filter may also test the task name, which is known only after a message's body has been read. If such a
        filter gets None as `task`, the result is provisionally True. `matches_content` later reads the body, and calls
        this method again with the task name.
        """
        dead = None if segment.redriven else segment.dead
        if self._dead is None or (self._needs_task and task is None and dead is not None):
            return True
        fields = {} if dead is None else {**dead_fields(calendar.convert(dead), self._level), "task": task}
        verdict = self._dead.evaluate(fields)
        budget.spend(verdict.steps)
        return verdict.matched

    def matches_content(self, part: StoredMessage, segment: Segment, calendar: Calendar, budget: Budget) -> bool | None:
        """Whether a message matches the parts of the filter that need its content: task, attributes and body.

        None means that the message is too complex for the filter to decide.
        """
        if self._needs_task:
            budget.spend(len(part.data) // READ_BYTES)
            if not self.matches_details(segment, calendar, budget, task_name(part.body)):
                return False
        for each in self._parts:
            verdict = each.evaluate(each.fields(part))
            budget.spend(verdict.steps + len(part.data) // READ_BYTES)
            if not verdict.matched:
                return None if verdict.timed_out else False
        return True


def dead_fields(dead: DeadLetterInfo, level: int) -> dict[str, str | int]:
    """Return the dead-letter details as fields for a filter."""
    return {
        "queue": dead.queue,
        "reason": dead.reason,
        "reason_type": reason_type(dead.reason, level),
        "attempts": dead.attempts,
        "consumer": dead.consumer,
        "sent_ms": dead.sent_ms,
        "given_up_ms": dead.at_ms,
    }


def _compiled(text: str, on: FilterScope) -> Filter | None:
    return compile_filter(text, on) if text else None


compiled_filter = lru_cache(maxsize=64)(DeadLetterFilter)
"""Compiles a filter, with a cache, because every step of a task needs it."""


# --- scanning ---------------------------------------------------------------------------------------------------------


class _Scan:
    """One bounded scan of a queue's messages with ids above `after` and below `until_id`, in order.

    `choose` returns the destination of a segment's messages, or an empty string to skip them. Afterwards, `runs` and
    `destinations` describe up to `messages_max` messages to move. With `counts_skipped`, `skipped` is the
    number of messages without a destination that match the filter, and of those that the filter cannot decide.
    Messages that have arrived, or become dead letters or ready, after `as_of_ms` are neither moved nor counted.
    """

    def __init__(
        self,
        state: State,
        queue: Queue,
        after: int,
        until_id: int,
        wanted: DeadLetterFilter,
        choose: Callable[[Segment], str],
        messages_max: int,
        budget: Budget,
        *,
        counts_skipped: bool = False,
        as_of_ms: int | None = None,
    ) -> None:
        self._as_of_ms = as_of_ms
        self._counts_skipped = counts_skipped
        self._state = state
        self._calendar = read_calendar(state)
        self._wanted = wanted
        self._left = messages_max
        self._budget = budget
        self._bytes_left = REDRIVE_LOOK_BYTES_MAX
        self.runs: list[tuple[int, int]] = []
        self.destinations: Counter[str] = Counter()
        self.upto = after
        self.looked = 0
        self.held = 0
        self.skipped = 0
        self.latest_ms = 0
        """The latest time since which a visited message could be moved."""
        self.complete = self._scan_segments(queue, until_id, choose)
        if self.complete:
            self.upto = max(after, until_id - 1)

    def _scan_segments(self, queue: Queue, until_id: int, choose: Callable[[Segment], str]) -> bool:
        """Scan the segments in order. Returns whether the scan is complete."""
        segments_left = REDRIVE_LOOK_SEGMENTS_MAX
        for chunk_id, chunk, segment in segments_after(self._state, queue, self.upto):
            first = max(segment.first, self.upto + 1 - chunk_id)
            end = min(segment.first + segment.count, until_id - chunk_id)
            if first >= end:
                return True
            if not segments_left or not self._left or (self._budget.is_spent and self.looked):
                return False
            segments_left -= 1
            name = choose(segment)
            since_ms = _movable_since_ms(queue, chunk, segment)
            self.latest_ms = max(self.latest_ms, since_ms)
            is_later = self._as_of_ms is not None and since_ms > self._as_of_ms
            if (
                is_later
                or not (name or self._counts_skipped)
                or not self._wanted.matches_details(segment, self._calendar, self._budget)
            ):
                self._advance(chunk_id + end - 1, end - first)
            elif not self._inspect(chunk_id, chunk, segment, first, end, name):
                return False
        return True

    def _advance(self, upto: int, count: int) -> None:
        self.upto = upto
        self.looked += count

    def _inspect(self, chunk_id: int, chunk: Chunk, segment: Segment, first: int, end: int, name: str) -> bool:
        """Match the attributes and bodies of a selected segment. Returns whether it was scanned to its end."""
        if not self._wanted.reads:
            taken = end - first if segment.token > 0 or not name else min(end - first, self._left)
            self._found(chunk_id + first, taken, segment, name)
            self._advance(chunk_id + first + taken - 1, taken)
            return taken == end - first
        sizes = message_sizes(chunk, first, end - first)
        # `read_messages` reads the whole range from the log at once. To avoid reading too much, shorten the range to
        # the messages that fit into `_bytes_left`, plus one more message.
        end = min(end, first + sum(total <= self._bytes_left for total in accumulate(sizes)) + 1)
        for position, part in enumerate(read_messages(self._state, chunk, first, end)):
            is_enough = self._bytes_left < sizes[position] or self._budget.is_spent
            if not self._left or (is_enough and self.looked):
                return False
            self._bytes_left -= sizes[position]
            matches = self._wanted.matches_content(part, segment, self._calendar, self._budget)
            if matches:
                self._found(chunk_id + first + position, 1, segment, name)
            elif matches is None and self._counts_skipped:
                self.skipped += 1
            self._advance(chunk_id + first + position, 1)
        return end - first == len(sizes)

    def _found(self, message_id: int, count: int, segment: Segment, name: str) -> None:
        if not name:
            self.skipped += count
            return
        if segment.token > 0:
            self.held += count
            return
        self._left -= count
        self.destinations[name] += count
        if self.runs and sum(self.runs[-1]) == message_id:
            message_id = self.runs[-1][0]
            count = self.runs.pop()[1] + count
        self.runs.append((message_id, count))


def _movable_since_ms(queue: Queue, chunk: Chunk, segment: Segment) -> int:
    """Return when messages became dead letters of this queue, or when other messages became ready."""
    if segment.dead is not None and is_dead_letter(queue, segment):
        return max(chunk.sent_ms, segment.dead.at_ms)
    return max(chunk.sent_ms, segment.ready_ms)


def _preview(state: State, queue: Queue, query: PreviewRedrive, budget: Budget) -> Outcome:
    try:
        wanted = compiled_filter(query.filter, read_level(state))
    except FilterError:
        return Refused(REDRIVE_FILTER)
    selection = widened(query.selection, queue, find_queue(state, query.to) if query.to else None)
    choose = partial(destination, queue, to=query.to, patterns=query.patterns, selection=selection)
    is_selective = selection != "all"
    question = query.filter, query.to, tuple(query.patterns), selection
    as_of_ms = inf if query.as_of_ms is None else query.as_of_ms
    parts = list(
        takewhile(lambda part: part.latest_ms <= as_of_ms, _PREVIEWS.find(state, queue, query.after, question))
    )
    if not parts:
        scan = _Scan(
            state,
            queue,
            query.after,
            queue.next_id,
            wanted,
            choose,
            ID_END,
            budget,
            counts_skipped=is_selective,
            as_of_ms=query.as_of_ms,
        )
        parts = [
            _Counts(scan.looked, scan.held, scan.skipped, scan.destinations, scan.upto, scan.complete, scan.latest_ms)
        ]
        if not (scan.complete or budget.is_spent) and query.filter == RedriveFilter() and scan.latest_ms <= as_of_ms:
            _PREVIEWS.keep(state, queue, query.after, question, scan.upto, parts[0])
    looked, held, skipped = map(sum, zip(*(part[:3] for part in parts), strict=True))
    destinations = sum((part.destinations for part in parts), Counter[str]())
    found = looked, held, dict(sorted(destinations.items())), parts[-1].upto, parts[-1].complete
    return SelectiveRedrivePreview(*found, skipped) if is_selective else RedrivePreview(*found)


# --- steps that the leader proposes -----------------------------------------------------------------------------------


def next_step_ms(state: State) -> int | None:
    """Return the cluster time at which the next step of any task is due."""
    found = state.first(keys.REDRIVES_DUE)
    return None if found is None else keys.read_redrive_due(found[0])[0]


def next_step(state: State, now_ms: int, budget: Budget) -> StepRedrive | None:
    """Compute the step that is due now, scanning as far as the budget allows."""
    found = state.first(keys.REDRIVES_DUE)
    if found is None:
        return None
    due_ms, number, task = keys.read_redrive_due(found[0])
    if due_ms > now_ms:
        return None
    redrive = records.decode_redrive(state.get(keys.redrive_key(number, task)) or b"")
    queue = records.decode_queue(state.get(keys.queue_key(number)) or b"")
    messages_max = min(BATCH_MESSAGES_MAX, max(1, rates.allowed(redrive.rate, redrive.served_us, now_ms)))
    if redrive.undoes:
        return _next_undo(state, number, redrive, messages_max, budget)
    try:
        wanted = compiled_filter(redrive.filter, read_level(state))
    except FilterError:
        # A gateway has accepted this filter, so that gateway must run another release.
        return StepRedrive(number, task, redrive.step, [], redrive.after, cause=REDRIVE_FILTER)
    selection = selection_of(redrive)
    choose = partial(destination, queue, to=redrive.to, patterns=redrive.patterns, selection=selection)
    messages_max = tracebacks.movable(state, number, messages_max)
    scan = _Scan(
        state,
        queue,
        redrive.after,
        redrive.until_id,
        wanted,
        choose,
        messages_max,
        budget,
        counts_skipped=selection != "all",
        as_of_ms=redrive.as_of_ms if isinstance(redrive, SelectiveRedrive) else None,
    )
    return StepRedrive(
        number, task, redrive.step, scan.runs, scan.upto, 0, scan.looked, scan.held, skipped=scan.skipped
    )


def _next_undo(state: State, number: int, redrive: Redrive, messages_max: int, budget: Budget) -> StepRedrive:
    """Compute the next step of an undo: scan the id range that the undone task filled in each destination in turn."""
    step = StepRedrive(number, redrive.task, redrive.step, [], 0, redrive.target + 1)
    if redrive.target >= len(redrive.targets):
        return step
    moved = redrive.targets[redrive.target]
    queue = find_queue(state, moved.queue)
    if queue is None or queue.number != moved.number:
        return step
    after = max(redrive.after, moved.first_id - 1)
    messages_max = tracebacks.movable(state, queue.number, messages_max)
    wanted = compiled_filter(RedriveFilter(), read_level(state))

    def choose(segment: Segment) -> str:
        return moved.queue if is_undoable(segment, redrive.undoes) else ""

    scan = _Scan(state, queue, after, moved.last_id + 1, wanted, choose, messages_max, budget)
    target, upto = (redrive.target + 1, 0) if scan.complete else (redrive.target, scan.upto)
    return StepRedrive(number, redrive.task, redrive.step, scan.runs, upto, target, scan.looked)


# --- grouped ----------------------------------------------------------------------------------------------------------


def _group(state: State, queue: Queue, query: GroupDeadLetters | GroupByTask) -> DeadLetterGroups:
    level = read_level(state)
    by_type = level >= TYPE_GROUPS_LEVEL if isinstance(query, GroupByTask) else query.by_type
    question = type(query), by_type, level
    parts = list(_GROUPS.find(state, queue, query.after, question))
    if not parts:
        part, is_shortened = _scan_groups(state, queue, query, level if by_type else None)
        if not (part.complete or is_shortened) and len(part.groups) <= CACHED_GROUPS_MAX:
            _GROUPS.keep(state, queue, query.after, question, part.upto, part)
        parts = [part]
    found = [*part.groups.values() for part in parts], parts[-1].upto, parts[-1].complete
    if isinstance(query, GroupByTask):
        return TaskGroups(*found, [task for part in parts for task, _, _ in part.groups])
    return DeadLetterGroups(*found)


def _scan_groups(
    state: State, queue: Queue, query: GroupDeadLetters | GroupByTask, level: int | None
) -> tuple[_Groups, bool]:
    """Group by reason, or by its type at a `level`. Also returns whether reading bodies has shortened the scan."""
    groups: dict[tuple[str, str, str], DeadLetterGroup] = {}
    types: dict[str, str] = {}
    is_shortened = False
    left = REDRIVE_LOOK_SEGMENTS_MAX
    after = query.after
    complete = True
    for chunk_id, chunk, dead, ids in _id_ranges(state, queue, query):
        if left <= 0:
            complete = False
            break
        left -= 1
        after = ids[-1]
        if dead is None:
            continue
        counts = [TaskCount("", len(ids), 0, len(ids) - 1)]
        if isinstance(query, GroupByTask):
            counts, has_read = count_tasks(state, chunk, ids[0] - chunk_id, len(ids))
            read_bytes = sum(message_sizes(chunk, ids[0] - chunk_id, len(ids))) if has_read else 0
            cost = len(ids if has_read else counts) - 1 + read_bytes // BYTES_PER_SEGMENT
            is_shortened |= has_read and cost > 0
            left -= cost
        if level is not None and dead.reason not in types:
            types[dead.reason] = reason_type(dead.reason, level)
            cost = min(len(dead.reason), READ_CHARACTERS) // CHARACTERS_PER_SEGMENT
            left -= cost if cost and not exception_type(dead.reason) else 0
        for task, count, first, last in counts:
            one = DeadLetterGroup(dead.reason, dead.queue, count, ids[first], ids[last], dead.at_ms, dead.at_ms)
            key = (task, types.get(dead.reason, dead.reason), dead.queue)
            groups[key] = joined(groups[key], one) if key in groups else one
    return _Groups(groups, after, complete), is_shortened


def _id_ranges(state: State, queue: Queue, query: GroupDeadLetters | GroupByTask) -> Iterator[_IdRange]:
    """Yield ranges of message ids whose messages share their dead-letter details.

    A range is normally a whole segment. `GroupByTask` reads the bodies of a range at once, so its ranges are limited to
    `RANGE_BYTES_MAX`, or to one message.
    """
    for chunk_id, chunk, segment in segments_after(state, queue, query.after):
        ids = range(max(chunk_id + segment.first, query.after + 1), chunk_id + segment.first + segment.count)
        dead = segment.dead if is_dead_letter(queue, segment) else None
        while ids:
            count = len(ids)
            if count > 1 and dead is not None and isinstance(query, GroupByTask):
                count, _ = fitting(message_sizes(chunk, ids[0] - chunk_id, count), RANGE_BYTES_MAX, at_least=1)
            yield chunk_id, chunk, dead, ids[:count]
            ids = ids[count:]


def joined(one: DeadLetterGroup, other: DeadLetterGroup) -> DeadLetterGroup:
    """Merge two partial results for one group of dead letters. The merged `reason` is that of the newest message."""
    return DeadLetterGroup(
        one.reason if one.last_id > other.last_id else other.reason,
        one.queue,
        one.count + other.count,
        min(one.first_id, other.first_id),
        max(one.last_id, other.last_id),
        min(one.first_ms, other.first_ms),
        max(one.last_ms, other.last_ms),
    )
