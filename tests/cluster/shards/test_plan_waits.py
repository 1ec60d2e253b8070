"""A plan that is made just after a node was added waits for that node."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

from trimaran.cluster.shards import plans


async def test_plan_waits_for_a_node_that_has_not_been_dialled_yet() -> None:
    router = SimpleNamespace(resources=AsyncMock(side_effect=[{"n1": 1}, {"n1": 1, "n2": 2}]))
    assert await plans._node_resources(router, {"n1", "n2"}) == {"n1": 1, "n2": 2}


async def test_plan_goes_on_without_a_node_that_stays_silent(monkeypatch) -> None:
    monkeypatch.setattr(plans, "REDIAL_S", (0.0, 0.0))
    router = SimpleNamespace(resources=AsyncMock(side_effect=[{"n1": 1}]))
    assert await plans._node_resources(router, {"n1", "n2"}) == {"n1": 1}
