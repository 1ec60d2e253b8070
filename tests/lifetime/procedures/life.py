"""The state that procedures share, and their registry."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.lifetime.checks import LogWatcher
from tests.lifetime.model import QueueModel
from tests.lifetime.scheduling import Scheduling
from tests.lifetime.site import Site
from tests.lifetime.traffic import Traffic


class Backup(NamedTuple):
    """A destination, and the models, the admin key and the use of shards at its restore point."""

    destination: str
    models: list[QueueModel]
    key: str
    has_shards: bool
    check_journal: Callable[[], Awaitable[None]]
    """Checks the restored queue of the application that was writing during the backup."""


@dataclass
class Life:
    site: Site
    traffic: Traffic
    watcher: LogWatcher
    has_shards: bool = False
    backups: list[Backup] = field(default_factory=list)
    """The single backups that the current or a retired seal key can restore, oldest first."""

    def __post_init__(self) -> None:
        self.rng = self.site.rng

    def days_of_downtime(self) -> int:
        """Draw a downtime: shorter than a weekend, longer than the shortest retention, or longer than most."""
        return self.rng.choice((1, 2, 5, 5, 9, 40))

    async def settle_clocks(self) -> None:
        """Wait until the calendar has followed the last change of the wall clocks, if it had to."""
        if self.site.clocks.settled_s == inf and not self.site.is_outdated:
            await self.traffic.application(Scheduling).follows_wall_clocks()
            self.site.clocks.settle()


class Procedure(NamedTuple):
    run: Callable[[Life], Awaitable[None]]
    weight: float
    applies: Callable[[Life], bool]
    triggers: str
    """The safeguard that it must trigger, if any."""


PROCEDURES: dict[str, Procedure] = {}


def procedure(weight: float = 1.0, applies: Callable[[Life], bool] = lambda life: True, triggers: str = ""):
    """Register a function as a procedure, which a run chooses with this weight whenever it applies."""

    def register(function):
        PROCEDURES[function.__name__] = Procedure(function, weight, applies, triggers)
        return function

    return register
