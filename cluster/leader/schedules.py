"""Fires schedules on the leader: proposes their messages when they are due, and computes their next fire times.

A proposal takes effect only if the schedule has not changed since it was read (`storage.rules.schedules`), so a stale
or repeated proposal is harmless. A fire time counts as *missed* if it is later than any failover takes, or fell within
a pause. The plan's `catch_up` setting decides what happens to missed times.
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
from trimaran.storage.dates import read_calendar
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
"""Fire times computed per entry. Each takes about 0.1 ms, so other work is barely delayed."""
_BYTES_MAX = 1024 * 1024
"""Bytes of scheduled messages per entry, which leaves space for other requests. The last message may exceed it."""
_ROUTING_MAX = 1000
"""Maximum number of scheduled publishes that are being routed at a time."""


class Occurrences:
    """Proposes the due occurrences of the schedules in `state`."""

    def __init__(self, state: State, router: Router, matching: Matching) -> None:
        self._state = state
        self._router = router
        self._matching = matching
        self._is_in_flight = False
        self._routing: set[str] = set()
        """Names of the schedules whose publish is being routed, or is routed and not yet proposed."""
        self._routed: deque[tuple[str, bytes]] = deque()
        """The routed items that are ready to be proposed, with their schedules' names."""

    def next_ms(self) -> int | None:
        """Return the cluster time at which a schedule is next due, or None if none is or a proposal is in flight."""
        date_ms = None if self._is_in_flight else next_alarm_ms(self._state)
        return date_ms and read_calendar(self._state).instant_of(date_ms)

    def due(self, now_ms: int, cause: str) -> list[bytes]:
        """Return the items to propose now. `cause` is the reason why messages cannot be sent, or empty."""
        due_ms = self.next_ms()
        if due_ms is None or due_ms > now_ms:
            return []
        items: list[bytes] = []
        date_ms = now_ms + read_calendar(self._state).offset_ms
        steps_left = _STEPS_MAX
        bytes_left = _BYTES_MAX
        routing = set(self._routing)
        while self._routed and bytes_left > 0:
            name, item = self._routed.popleft()
            self._routing.discard(name)
            items.append(item)
            bytes_left -= len(item)
        for schedule in due_schedules(self._state, date_ms, routing):
            if steps_left <= 0 or bytes_left <= 0 or len(self._routing) >= _ROUTING_MAX:
                break
            operation, steps = occurrence(schedule, date_ms, cause)
            steps_left -= steps
            block = b""
            if operation.occurrence_ms:
                block = encode_block([(schedule.plan.body, schedule.plan.properties)])
                bytes_left -= len(block)
            if operation.occurrence_ms and schedule.plan.topic and not operation.error:
                self._routing.add(schedule.name)
                self._matching.add(f"publish {schedule.plan.topic}", self._route(schedule, operation, block))
            else:
                items.append(encode_item(0, 0, operation, block))
        self._is_in_flight = bool(items)
        return items

    def _route(self, schedule: Schedule, operation: FireSchedule, block: bytes) -> Resumable[None]:
        """Route a scheduled message like any other publish."""
        publish = publish_of(schedule, operation.occurrence_ms)
        found = yield from self._router.with_targets(publish, memoryview(block))
        if isinstance(found, Refused):
            operation = msgspec.structs.replace(operation, error=found.code)
        else:
            operation = msgspec.structs.replace(operation, targets=found.targets, topic_version=found.version)
        self._routed.append((schedule.name, encode_item(0, 0, operation, block)))

    def done(self) -> None:
        """Record that the proposal is no longer in flight."""
        self._is_in_flight = False


def occurrence(schedule: Schedule, now_ms: int, cause: str = "") -> tuple[FireSchedule, int]:
    """Return the operation for a schedule that is due at the date `now_ms`, and the number of computed fire times."""
    name = schedule.name
    version = schedule.version
    due_ms = schedule.next_ms
    try:
        timing = timing_of(schedule.plan)
    except ScheduleError as error:
        # The node that accepted the schedule may have other time zones or another parser.
        return FireSchedule(
            name, version, due_ms, NEVER, error=f"the leader cannot parse this schedule ({error}): save it again"
        ), 1
    if not due_ms:
        first_ms = _next(timing, schedule.after_ms)
        # That run was already sent before the calendar stepped back, so skip it.
        if first_ms == schedule.last_ms:
            first_ms = _next(timing, first_ms)
        return FireSchedule(name, version, 0, first_ms), 1
    missed_ms = max(now_ms - SCHEDULE_LATE_MS, schedule.resumed_ms)
    if due_ms > missed_ms:
        return FireSchedule(name, version, due_ms, _next(timing, due_ms), due_ms, error=cause), 1
    if schedule.plan.catch_up == "none":
        return FireSchedule(name, version, due_ms, _next(timing, missed_ms)), 1
    if schedule.plan.catch_up == "all" and schedule.caught_up < SCHEDULE_CATCH_UP_MAX:
        return FireSchedule(name, version, due_ms, _next(timing, due_ms), due_ms, True, cause), 1
    last_ms, steps = last_until(timing, due_ms, missed_ms)
    return FireSchedule(name, version, due_ms, _next(timing, missed_ms), last_ms, True, cause), steps + 1


@lru_cache(maxsize=10_000)
def _timing(cron: str, every_ms: int, time_zone: str) -> Timing:
    return parse_cron(cron, time_zone) if cron else parse_every(every_ms)


def timing_of(plan: Plan) -> Timing:
    """Parse the timing of a plan. Raises `ScheduleError`."""
    return _timing(*plan.timing)


def next_times(schedule: Schedule, count: int) -> list[int]:
    """Return a schedule's next `count` fire times in calendar milliseconds; none if it is paused or does not parse."""
    if schedule.plan.paused or schedule.next_ms == NEVER:
        return []
    try:
        timing = timing_of(schedule.plan)
    except ScheduleError:
        return []
    if not schedule.next_ms:  # the leader is about to compute the same times
        return next_runs(timing, schedule.after_ms, count)
    return [schedule.next_ms, *next_runs(timing, schedule.next_ms, count - 1)]


def _next(timing: Timing, after_ms: int) -> int:
    found = timing.next_after(after_ms)
    return NEVER if found is None else found


def last_until(timing: Timing, first_ms: int, until_ms: int) -> tuple[int, int]:
    """Find the last fire time in [`first_ms`, `until_ms`] by bisection. Return it with the number of steps.

    `first_ms` must itself be a fire time.
    """
    found_ms = first_ms
    # Invariant: there is no fire time in (`end_ms`, `until_ms`].
    end_ms = until_ms
    steps = 0
    while found_ms < end_ms:
        middle_ms = (found_ms + end_ms) // 2
        next_ms = timing.next_after(middle_ms)
        steps += 1
        if next_ms is not None and next_ms <= until_ms:
            found_ms = next_ms
        else:
            end_ms = middle_ms
    return found_ms, steps
