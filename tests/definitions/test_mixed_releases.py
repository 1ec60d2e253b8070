"""Settings that a client reads from an upgraded node can be sent back to an older one."""

import pytest

from tests.storage.harness import at_level
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import MESSAGE_AGE_LEVEL, WORK_WARNINGS_LEVEL


@pytest.mark.parametrize(
    ("level", "new"),
    [(WORK_WARNINGS_LEVEL, {"lease_warning_ms", "loss_warning"}), (MESSAGE_AGE_LEVEL, {"age_warning_ms"})],
)
async def test_new_settings_are_listed_only_when_every_node_knows_them(operator, level, new):
    assert (await operator.http("PUT", "queues/a", {}))["settings"].keys() >= new
    operator.node.client.store = at_level(MemoryStore(), level - 1)
    queues = [await operator.http(method, "queues/a", {}) for method in ("PUT", "PATCH", "GET")]
    queues += (await operator.http("GET", "queues"))["queues"]
    assert [each["settings"].keys() & new for each in queues] == [set()] * 4
    assert "1 to update" in await operator.diff('[queues.a]\nlease = "1m"', code=5)
