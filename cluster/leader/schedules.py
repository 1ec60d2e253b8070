"""Schedules at the leader: proposes their messages when they are due, and computes the next times.

What it proposes happens only if the schedule still is as it was found (`storage.rules.schedules`), so nothing here has
to be right twice. A time was missed when it comes later than any failover takes, or lay in a pause; what becomes of it
is the plan's `catch_up`.
"""

from __future__ import annotations

from collections import deque
from functools import lru_cache

import msgspec

from trimaran.cluster.leader.cron import Schedule as Timing
from trimaran.cluster.leader.cron import ScheduleError, next_runs, parse_cron, parse_every
from trimaran.cluster.leader.matching import Matching
from trimaran.cluster.leader.router import Router
from trimaran.storage.base.protocols import State
from trimaran.storage.block import encode_block
from trimaran.storage.filters.budget import Resumable
from trimaran.storage.limits import SCHEDULE_CATCH_UP_MAX, SCHEDULE_LATE_MS
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.schedules import FireSchedule
from trimaran.storage.options import Plan
from trimaran.storage.queries.schedules import due_schedules, next_alarm_ms
from trimaran.storage.records import NEVER, Schedule
from trimaran.storage.rules.schedules import publish_of

_STEPS_MAX = 64
"""Times computed for one entry: with a tenth of a millisecond for each, other work hardly waits."""
_BYTES_MAX = 1024 * 1024
"""Bytes of messages sent by one entry, one excepted: others want to be in it, too."""
_ROUTING_MAX = 1000
"""Messages for topics that wait at a time until it is known where they go."""


class Occurrences:
    """Proposes what is due of the schedules in `state`."""

    def __init__(self, state: State, router: Router, matching: Matching) -> None:
        self._state, self._router, self._matching = state, router, matching
        self._is_in_flight = False
        self._routing: set[str] = set()
        """Schedules that publish, of whose messages it is being found out where they go, or just was."""
        self._routed: deque[tuple[str, bytes]] = deque()
        """Items to propose for them."""

    def next_ms(self) -> int | None:
        """Return the cluster time at which something is due; None: never, or not before what is under way is done."""
        return None if self._is_in_flight else next_alarm_ms(self._state)

    def due(self, now_ms: int, trouble: str) -> list[bytes]:
        """Items to propose now. `trouble`: why nothing can be sent, or empty."""
        due_ms = self.next_ms()
        if due_ms is None or due_ms > now_ms:
            return []
        items: list[bytes] = []
        steps_left, bytes_left = _STEPS_MAX, _BYTES_MAX
        routing = set(self._routing)
        while self._routed and bytes_left > 0:
            name, item = self._routed.popleft()
            self._routing.discard(name)
            items.append(item)
            bytes_left -= len(item)
        for schedule in due_schedules(self._state, now_ms, routing):
            if steps_left <= 0 or bytes_left <= 0 or len(self._routing) >= _ROUTING_MAX:
                break
            operation, steps = occurrence(schedule, now_ms, trouble)
            steps_left -= steps
            block = b""
            if operation.occurrence_ms:
                block = encode_block([(schedule.plan.body, schedule.plan.properties)])
                bytes_left -= len(block)
            if operation.occurrence_ms and schedule.plan.topic and not operation.trouble:
                self._routing.add(schedule.name)
                self._matching.add(f"publish {schedule.plan.topic}", self._route(schedule, operation, block))
            else:
                items.append(encode_item(0, 0, operation, block))
        self._is_in_flight = bool(items)
        return items

    def _route(self, schedule: Schedule, operation: FireSchedule, block: bytes) -> Resumable[None]:
        """Find out where a message goes, as for every publish."""
        publish = publish_of(schedule, operation.occurrence_ms)
        found = yield from self._router.with_targets(publish, memoryview(block))
        if isinstance(found, Refused):
            operation = msgspec.structs.replace(operation, trouble=found.code)
        else:
            operation = msgspec.structs.replace(operation, targets=found.targets, topic_version=found.version)
        self._routed.append((schedule.name, encode_item(0, 0, operation, block)))

    def done(self) -> None:
        """Go on: what was proposed is applied, or its fate is unknown."""
        self._is_in_flight = False


def occurrence(schedule: Schedule, now_ms: int, trouble: str = "") -> tuple[FireSchedule, int]:
    """Return the operation to propose for a schedule that is due, and how many times were computed for it."""
    name, version, due_ms = schedule.name, schedule.version, schedule.next_ms
    try:
        timing = timing_of(schedule.plan)
    except ScheduleError as error:  # it was read by another node, whose time zones or rules are not those of this one
        return FireSchedule(
            name, version, due_ms, NEVER, trouble=f"{error}, says the leader: put the schedule again"
        ), 1
    if not due_ms:
        return FireSchedule(name, version, 0, _next(timing, schedule.after_ms)), 1
    missed_ms = max(now_ms - SCHEDULE_LATE_MS, schedule.resumed_ms)
    if due_ms > missed_ms:
        return FireSchedule(name, version, due_ms, _next(timing, due_ms), due_ms, trouble=trouble), 1
    if schedule.plan.catch_up == "none":
        return FireSchedule(name, version, due_ms, _next(timing, missed_ms)), 1
    if schedule.plan.catch_up == "all" and schedule.caught_up < SCHEDULE_CATCH_UP_MAX:
        return FireSchedule(name, version, due_ms, _next(timing, due_ms), due_ms, True, trouble), 1
    last_ms, steps = last_until(timing, due_ms, missed_ms)
    return FireSchedule(name, version, due_ms, _next(timing, missed_ms), last_ms, True, trouble), steps + 1


@lru_cache(maxsize=10_000)
def _timing(cron: str, every_ms: int, time_zone: str) -> Timing:
    return parse_cron(cron, time_zone) if cron else parse_every(every_ms)


def timing_of(plan: Plan) -> Timing:
    """Return the times of a plan. Raises `ScheduleError`."""
    return _timing(*plan.timing)


def next_times(schedule: Schedule, count: int) -> list[int]:
    """The next `count` times of a schedule (cluster milliseconds): none if it is paused or cannot be read here."""
    if schedule.plan.paused or schedule.next_ms == NEVER:
        return []
    try:
        timing = timing_of(schedule.plan)
    except ScheduleError:
        return []
    if not schedule.next_ms:  # the leader finds out the same in a moment
        return next_runs(timing, schedule.after_ms, count)
    return [schedule.next_ms, *next_runs(timing, schedule.next_ms, count - 1)]


def _next(timing: Timing, after_ms: int) -> int:
    found = timing.next_after(after_ms)
    return NEVER if found is None else found


def last_until(timing: Timing, first_ms: int, until_ms: int) -> tuple[int, int]:
    """The last time from `first_ms`, which is one, to `until_ms`, and how many times were computed to find it."""
    found_ms, end_ms, steps = first_ms, until_ms, 0  # no time lies between `end_ms` and `until_ms`
    while found_ms < end_ms:
        middle_ms = (found_ms + end_ms) // 2
        next_ms = timing.next_after(middle_ms)
        steps += 1
        if next_ms is not None and next_ms <= until_ms:
            found_ms = next_ms
        else:
            end_ms = middle_ms
    return found_ms, steps
