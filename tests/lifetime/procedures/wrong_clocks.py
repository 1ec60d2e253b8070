"""Wall clocks that step or are wrong, and downtime that the cluster cannot confirm."""

import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.chaos.fault import wait_for
from tests.lifetime.checks import doctor_finds
from tests.lifetime.clocks import DAY_S
from tests.lifetime.procedures.backups import stop_backups
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.queues import HOUR_S, Queue
from tests.lifetime.safeguards import CALENDAR_STEP, UNCOUNTED_DOWNTIME

STEPS_S = (5, 50 * 60, 61 * 60, 10 * HOUR_S, 5 * DAY_S, 9 * DAY_S, 40 * DAY_S)
TIMER_S = 20 * 60


@asynccontextmanager
async def _timers(life: Life) -> AsyncIterator[None]:
    """Start a lease, a delay and a lifetime, which must outlast the block. No downtime in it may be counted."""
    queue = Queue(life.traffic.client, life.rng, "timers", 1)
    queue.now_s = time.time
    await queue.create()
    await queue.send([{}])
    await queue.extend(await queue.receive(may_subscribe=False), TIMER_S)
    await queue.send([{"delay_ms": TIMER_S * 1000}, {"ttl_ms": TIMER_S * 1000}])
    yield
    await life.traffic.progress()
    await queue.receive(may_subscribe=False, count=3)
    await queue.audit()
    await queue.client.request("DELETE", queue.path)


def _step(life: Life, sizes_s: list[int]) -> None:
    site = life.site
    step_s = life.rng.choice([each for each in sizes_s if site.clocks.allows(each)])
    site.report(f"  the clocks step by {step_s:+} s")
    site.clocks.step(step_s)
    site.set_wall_clocks()
    life.backups.clear()  # a restore would take the step for downtime


async def _shut_down(life: Life) -> None:
    await stop_backups(life.site)
    await life.site.stop(*life.site.members)


async def _step_and_reboot(life: Life, sign: int) -> None:
    """All wall clocks step for good, by hand or by NTP. Once the calendar has followed, the machines are rebooted."""
    site = life.site
    async with _timers(life):
        is_synchronized = life.rng.random() < 0.5
        for machine in site.machines:
            machine.set_synchronized(is_synchronized)
        _step(life, [sign * each for each in STEPS_S])
        await life.settle_clocks()
        await _shut_down(life)
        for machine in site.members:
            machine.boot()
        await site.start(*site.shuffled())


@procedure(weight=0.5, triggers=CALENDAR_STEP)
async def step_clocks_forward(life: Life) -> None:
    await _step_and_reboot(life, 1)


@procedure(weight=0.25, triggers=CALENDAR_STEP)
async def step_clocks_back(life: Life) -> None:
    await _step_and_reboot(life, -1)


@procedure(weight=0.25, applies=lambda life: life.site.clocks.allows(-9 * DAY_S), triggers=UNCOUNTED_DOWNTIME)
async def repair_clocks(life: Life) -> None:
    """The machines boot once with clocks that are days behind, and then with the right time."""
    site = life.site
    async with _timers(life):
        for step_s in (-9 * DAY_S, 9 * DAY_S):
            async with life.traffic.paused():
                await _shut_down(life)
                _step(life, [step_s])
                for machine in site.members:
                    machine.boot(HOUR_S)
                await site.start(*site.shuffled())
            await life.settle_clocks()


@procedure(weight=0.5, triggers=CALENDAR_STEP)
async def pause_machines(life: Life) -> None:
    """The virtual machines are paused, which only their wall clocks notice. Their nodes are restarted soon after."""
    site = life.site
    for machine in site.members:
        machine.set_synchronized(False)
        machine.signal(signal.SIGSTOP)
    await wait_for(1)
    _step(life, [50 * 60, 10 * HOUR_S])
    for machine in site.members:
        machine.signal(signal.SIGCONT)
    async with _timers(life):
        await _shut_down(life)
        await site.start(*site.shuffled())


@procedure(weight=0.5, applies=lambda life: life.site.clocks.allows(5 * DAY_S), triggers=UNCOUNTED_DOWNTIME)
async def start_with_unconfirmed_clocks(life: Life) -> None:
    """After more than three days the machines have just booted, and no time service vouches for their clocks."""
    site = life.site
    async with _timers(life), life.traffic.paused():
        await _shut_down(life)
        site.pass_days(life.rng.choice((5, 9)), is_confirmed=False)
        await site.start(*site.shuffled())


@procedure(weight=0.5, applies=lambda life: len(life.site.members) == 3)
async def start_with_one_wrong_clock(life: Life) -> None:
    """After a day, two machines return, one with a clock that has stood still or is ahead. The third is late."""
    site = life.site
    wrong, right, late = site.shuffled()
    error_s = life.rng.choice((-DAY_S, -DAY_S, 2 * DAY_S))
    async with life.traffic.paused():
        await _shut_down(life)
        site.pass_days(1, is_confirmed=False, may_be_uncounted=True)
        site.report(f"  the clock of {wrong.name} is off by {error_s:+} s")
        site.set_wall_clocks({wrong: error_s})
        await site.start(wrong, right)
    async with _timers(life):
        await site.start(late)
        await site.ready(late)
    await doctor_finds(site, right, "clock-mismatch", about=wrong)
    site.set_wall_clocks()
