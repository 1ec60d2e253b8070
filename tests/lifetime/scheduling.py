"""The application that depends on the calendar. It has a schedule, and sends messages with `at`."""

from datetime import UTC, datetime
from math import inf

from tests.lifetime.applications import Application
from tests.lifetime.clocks import DAY_S, Clocks
from tests.lifetime.model import CLOCK_TOLERANCE_S, OCCURRENCE_INTERVAL_S, ScheduleModel
from tests.lifetime.queues import HOUR_S, KEPT_MAX, Queue
from tests.lifetime.violation import Violation, until_none

TICKS, SCHEDULE = "/v1/queues/calendar-ticks", "/v1/schedules/calendar-ticks"
TICKS_MAX = 100


def timestamp(time_s: float) -> str:
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds")


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


class Scheduling(Application):
    """The schedule sends even while the applications are paused, so its queue has no model of its contents."""

    needs_recent_release = True

    @property
    def _clocks(self) -> Clocks:
        return self.client.site.clocks

    async def step(self) -> None:
        (queue,), clocks = self.queues, self._clocks
        if queue.model.schedule is None:
            await self._create_schedule(queue)
        await self._receive_occurrences(queue.model.schedule)
        distances_s = (2, 20, self.rng.choice((1200, 2 * DAY_S)))
        await queue.send([{"at": timestamp(clocks.wall_s() + each)} for each in distances_s])
        received = await queue.receive(may_subscribe=False, count=KEPT_MAX)
        for each in received:
            message = queue.model.messages[each]
            if (early_s := message.at_s - clocks.calendar_max_s(message.sent_s)) > CLOCK_TOLERANCE_S:
                raise Violation(f"queue {queue.name}: early: message {each} came {early_s:.0f} s before its `at`")
        await queue.ack(received)
        for each in self.rng.sample(sorted(queue.model.messages), max(len(queue.model.messages) - KEPT_MAX, 0)):
            await queue.cancel(each)

    async def _create_schedule(self, queue: Queue) -> None:
        queue.model.schedule = ScheduleModel(self._clocks.now_s(), self._clocks.steps_back)
        await self.client.request("PUT", TICKS, {})
        schedule = {"every_ms": OCCURRENCE_INTERVAL_S * 1000, "queue": "calendar-ticks", "catch_up": "none"}
        await self.client.request("PUT", SCHEDULE, schedule | {"message": {"body": "tick"}})

    async def _receive_occurrences(self, model: ScheduleModel) -> None:
        clocks, began_s = self._clocks, self._clocks.now_s()
        request = {"max": TICKS_MAX, "lease_ms": HOUR_S * 1000}
        ticks = (await self.client.request("POST", f"{TICKS}/receive", request))["messages"]
        if self.client.site.are_disks_full:
            model.may_fail_until_s = inf
        elif model.may_fail_until_s == inf:
            model.may_fail_until_s = clocks.wall_s()
        for each in ticks:
            model.occurred(_seconds(each["occurrence"]), clocks.calendar_max_s(model.emptied_s), clocks.steps_back)
        if ticks:
            await self.client.request("POST", f"{TICKS}/ack", {"receipts": [each["receipt"] for each in ticks]})
        if len(ticks) < TICKS_MAX:
            model.emptied_s = began_s

    async def follows_wall_clocks(self) -> None:
        """Wait until the schedule is planned by the wall clocks and has fired, and no `at` is overdue."""
        (queue,), clocks = self.queues, self._clocks

        async def other_plan() -> str:
            earliest_s = clocks.wall_s() - CLOCK_TOLERANCE_S
            next_s = _seconds((await self.client.request("GET", SCHEDULE))["next"][0])
            is_right = earliest_s <= next_s <= clocks.wall_s() + OCCURRENCE_INTERVAL_S + CLOCK_TOLERANCE_S
            return "" if is_right else f"the next occurrence is {next_s - clocks.wall_s():+.0f} s from now"

        await until_none(other_plan, "the calendar follows the wall clocks")
        followed_s = clocks.wall_s() - CLOCK_TOLERANCE_S

        async def overdue() -> object:
            if not followed_s <= queue.model.schedule.last_s <= clocks.wall_s() + CLOCK_TOLERANCE_S:
                return f"the last occurrence is {queue.model.schedule.last_s - clocks.wall_s():+.0f} s from now"
            return [number for number, message in queue.model.messages.items() if message.at_s < followed_s]

        await until_none(overdue, "the schedule fires, and messages are delivered at their `at`")

    async def finish(self) -> str:
        for path in (SCHEDULE, TICKS):
            await self.client.request("DELETE", path, allowed=(404,))
        for message in self.queues[0].model.messages.values():
            message.due_s = inf  # so that draining makes it ready
        return ""
