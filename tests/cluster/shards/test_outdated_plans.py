"""A plan or a cancellation applies only to the map for which the operator saw it."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from tests.shards.offline import MAP
from trimaran.cluster.shards import plans, tasks
from trimaran.cluster.shards.errors import ChangeError
from trimaran.storage.records.shards import ShardMap, Task

SPLIT = Task("split", 1, 4, ("a*",), ("n1", "n2", "n3"))
MOVE = Task("move", 1, nodes=("n4",), leaving="n3")
HALFWAY = replace(tasks.after(MAP, [SPLIT]), version=MAP.version + 4, planned=(MOVE,))


def router_with(shard_map: ShardMap) -> SimpleNamespace:
    return SimpleNamespace(read_map=AsyncMock(return_value=shard_map), shard_map=MAP)


async def test_plan_is_not_taken_for_a_running_one_that_only_ends_alike() -> None:
    await plans.start_plan(router_with(HALFWAY), MAP.version, [SPLIT, MOVE], [])
    with pytest.raises(ChangeError, match="Another change"):
        await plans.start_plan(router_with(HALFWAY), MAP.version, [replace(SPLIT, patterns=("b*",)), MOVE], [])


@pytest.mark.parametrize("offset", [-1, 1])
async def test_cancellation_for_another_version_cancels_nothing(monkeypatch: pytest.MonkeyPatch, offset: int) -> None:
    monkeypatch.setattr(plans, "put_map", AsyncMock())
    with pytest.raises(ChangeError, match="Nothing was cancelled"):
        await plans.cancel_plan(router_with(HALFWAY), HALFWAY.version + offset)
    plans.put_map.assert_not_called()
    await plans.cancel_plan(router_with(HALFWAY), HALFWAY.version)
    assert plans.put_map.call_args.args[1].planned == ()


async def test_cancellation_is_refused_if_the_step_ends_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plans, "put_map", AsyncMock(return_value=False))
    with pytest.raises(ChangeError, match="Nothing was cancelled"):
        await plans.cancel_plan(router_with(HALFWAY), HALFWAY.version)
