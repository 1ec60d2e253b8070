"""One run at production size, in a sandbox: `python -m tests.lifetime.production.run PLAN DIRECTORY`."""

import asyncio
import random
import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from math import inf
from pathlib import Path

import msgspec

from tests.chaos.run import print_progress
from tests.lifetime.checks import LogWatcher, doctor_is_silent
from tests.lifetime.machine import Size
from tests.lifetime.procedures.upgrades import FINISH
from tests.lifetime.production import old_data, state
from tests.lifetime.production.client import Client
from tests.lifetime.production.history import TRAFFIC_QUEUES, History
from tests.lifetime.production.outcome import Outcome
from tests.lifetime.production.procedures import PAUSING_TRAFFIC, PROCEDURES, Production, scrub
from tests.lifetime.production.traffic import Traffic
from tests.lifetime.site import Site
from tests.lifetime.violation import POLL_S, Violation
from tests.releases.checkout import LAST_RELEASE, WORKING_TREE, checkout
from tests.waiting import eventually


class Plan(msgspec.Struct, frozen=True):
    state_folder: str
    scale: float
    rate: float
    procedures: list[str]


def _describe(error: BaseException) -> str:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return str(error) if isinstance(error, Violation) else "".join(traceback.format_exception(error))


class Run:
    def __init__(self, plan: Plan, directory: Path) -> None:
        self._plan, self._began_s, self._history = plan, time.monotonic(), History(plan.scale)
        self._site = Site(
            directory, random.Random(0), WORKING_TREE, self._report, https=True, ca=True, size=Size.PRODUCTION
        )
        first = checkout(LAST_RELEASE.name) if "upgrade" in plan.procedures else WORKING_TREE
        self._client = Client(self._site, state.load(self._site, first, Path(plan.state_folder)))
        self._traffic = Traffic(self._client, plan.rate)
        self._life = Production(self._site, self._traffic)
        self.outcomes: list[Outcome] = []
        self._watcher = LogWatcher(self._site, on_event=lambda event: self.outcomes[-1].events.append(event))

    def _report(self, text: str) -> None:
        print_progress(f"{time.monotonic() - self._began_s:5.0f} s: {text}")

    async def execute(self) -> None:
        """Run until the end, or until the cluster or the traffic cannot continue."""
        work = (self._live(), self._watcher.run(), self._client.watch_readiness(), self._traffic.run())
        tasks = list(map(asyncio.create_task, work))
        (ended, *_), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        if (error := ended.exception()) is not None:
            self.outcomes[-1].violations.append(f"the run cannot continue: {_describe(error)}")
            self._print(self.outcomes[-1])
        await self._site.close()

    def _print(self, outcome: Outcome) -> None:
        for line in outcome.describe():
            self._report(line)

    async def _live(self) -> None:
        await self._perform(Outcome("start", 0, starts_cluster=True), self._start)
        for name in self._plan.procedures:
            outcome = Outcome(name, 0 if name in PAUSING_TRAFFIC else self._plan.rate, starts_cluster=name == "restore")
            outcome.keys = old_data.count_keys(self._site)
            self._report(f"{name} begins with at least {outcome.keys:,} idempotency keys in each replica")
            if outcome.keys < self._history.keys:
                outcome.violations.append(f"only {outcome.keys:,} idempotency keys were live")
            await self._perform(outcome, lambda name=name: self._operate(name))
        await self._perform(Outcome("final checks", 0), self._check_everything, ends_run=True)

    async def _start(self) -> None:
        await self._site.start(*self._site.members)
        await self._site.ready(*self._site.members, query="?for=rollout")
        if "upgrade" not in self._plan.procedures:
            await self._site.run(FINISH)

    async def _operate(self, name: str) -> None:
        """Run a procedure until every replica has caught up."""
        relief = asyncio.create_task(self._pause_traffic_after_repeated_snapshot(self.outcomes[-1]))
        try:
            await PROCEDURES[name](self._life)
            await self._site.ready(*self._site.members, query="?for=rollout")
        finally:
            relief.cancel()
            await asyncio.wait([relief])

    async def _pause_traffic_after_repeated_snapshot(self, outcome: Outcome) -> None:
        """The procedure has then failed, and might never end under load. This lets the run reach the next one."""
        await eventually(lambda: max(outcome.snapshots.values(), default=0) > 1, timeout_s=inf, poll_s=POLL_S)
        self._report("  a replica has installed its second snapshot: the traffic pauses until the procedure ends")
        outcome.rate = 0
        async with self._traffic.paused():
            await asyncio.Event().wait()

    async def _perform(self, outcome: Outcome, work: Callable[[], Awaitable[None]], *, ends_run: bool = False) -> None:
        """Do the work, and the checks that follow every procedure. Raises `Violation` if the cluster is unusable."""
        self.outcomes.append(outcome)
        self._client.tally = outcome.tally
        began_s = time.monotonic()
        try:
            await work()
        except Violation as error:
            outcome.violations.append(str(error))
        finally:
            outcome.seconds = outcome.traffic_s = time.monotonic() - began_s
        if not ends_run:
            await self._traffic.progress()
            await doctor_is_silent(self._site)
            try:
                await old_data.check_retries(self._client, self._history)
                await old_data.check_backlogs(self._site, self._history.backlogs())
            except Violation as error:
                outcome.violations.append(str(error))
        self._watcher.check()
        outcome.traffic_s = time.monotonic() - began_s
        self._print(outcome)

    async def _check_everything(self) -> None:
        async with self._traffic.paused():
            await asyncio.gather(*(flow.consume() for flow in self._traffic.flows))
            await old_data.check_backlogs(self._site, dict.fromkeys(TRAFFIC_QUEUES, 0))
            await old_data.receive_backlog(self._client, self._history)
            # Keys keep expiring, so replicas never rest at one entry. A scrub compares them at marks in the log.
            await scrub(self._life)


async def main(plan: Plan, directory: Path) -> int:
    run = Run(plan, directory)
    await run.execute()
    for each in run.outcomes:
        sys.stdout.write(f"{each.name:<20} {each.seconds:5.0f} s  {'FAILED' if each.failures() else 'passed'}\n")
    return 1 if any(each.failures() for each in run.outcomes) else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(msgspec.json.decode(sys.argv[1], type=Plan), Path(sys.argv[2]))))
