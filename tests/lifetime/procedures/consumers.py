"""A consumer that comes back at the worst moment."""

from collections.abc import Callable
from contextlib import suppress

from tests.lifetime.consumers import Returning
from tests.lifetime.machine import SWEEP
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.safeguards import KEPT_LEASES
from tests.lifetime.violation import POLL_S, until_none
from tests.waiting import WaitTimeout, eventually


async def _briefly_until(condition: Callable[[], object], timeout_s: float) -> None:
    with suppress(WaitTimeout):
        await eventually(condition, timeout_s=timeout_s, poll_s=POLL_S)


@procedure(weight=0.5, triggers=KEPT_LEASES)
async def come_back_during_sweep(life: Life) -> None:
    """The gateway stalls after it has found the consumer's leases, until the consumer has extended them."""
    application, kept = life.traffic.application(Returning), life.watcher.triggered[KEPT_LEASES]

    def has_kept() -> bool:
        life.watcher.check()
        return life.watcher.triggered[KEPT_LEASES] > kept

    async def resume_sweep() -> None:
        SWEEP.unlink()
        await _briefly_until(has_kept, 0.5)

    async def is_missed() -> bool:  # an election cancels a sweep
        SWEEP.write_text("")
        await application.come_back(lambda: _briefly_until(SWEEP.read_text, 5), resume_sweep)
        return not has_kept()

    async with life.traffic.paused():
        await until_none(is_missed, "a sweep keeps the leases that were extended")
