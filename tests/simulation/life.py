"""A cluster of three whose nodes are started and stopped by hand."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from tests.simulation.machines import BrokenError
from tests.simulation.run import Run
from tests.simulation.test_simulation import quiet
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings


class Life(Run):
    """One life of a cluster of three, with its transcript."""

    def __init__(self, seed: int, level_max: int = LEVEL_MAX) -> None:
        plan = quiet(clients=0)
        plan.seed, plan.level_max = seed, level_max
        self.said: list[str] = []
        self.violations: list[str] = []
        super().__init__(plan, log=lambda now_s, who, text: self.said.append(f"{who}: {text}"))

    def boot(self, *names: str) -> None:
        for name in names:
            self.world.boot(self.world.machines[name])

    def crash(self, names: Iterable[str] = ("n1", "n2", "n3")) -> None:
        for name in names:
            self.world.crash(self.world.machines[name])

    def serves(self, name: str) -> bool:
        """Whether a write through this node is done within some seconds."""
        done: list[object] = []

        async def ask() -> None:
            with suppress(ClusterError, BrokenError):
                done.append(await self.world.ask(name, PutQueue("q", QueueSettings()), timeout_ms=3000))

        self.world.spawn(ask())
        return self.go_on_until(lambda: bool(done), 5.0)

    def trouble(self, name: str) -> str:
        """What this node's replica has told its gateway to be wrong with it; nothing if it can serve."""
        client = self.world.machines[name].client
        assert client is not None
        report = client._links.own.report
        assert report is not None
        return report.trouble or ""

    def violated(self, check: str, detail: str) -> None:
        """Go on, whatever promise was broken."""
        self.violations.append(check)

    def cluster(self, name: str) -> str:
        replica = self.world.machines[name].replica
        assert replica is not None
        return replica.engine.membership.cluster
