"""Settings that a client reads from an upgraded node can be sent back to an older one."""

from tests.storage.harness import at_level
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import WORK_WARNINGS_LEVEL

NEW = {"lease_warning_ms", "loss_warning"}


async def test_new_settings_are_listed_only_when_every_node_knows_them(operator):
    assert (await operator.http("PUT", "queues/a", {}))["settings"].keys() >= NEW
    operator.node.client.store = at_level(MemoryStore(), WORK_WARNINGS_LEVEL - 1)
    queues = [await operator.http(method, "queues/a", {}) for method in ("PUT", "PATCH", "GET")]
    queues += (await operator.http("GET", "queues"))["queues"]
    assert [each["settings"].keys() & NEW for each in queues] == [set()] * 4
    assert "1 to update" in await operator.diff('[queues.a]\nlease = "1m"', code=5)
