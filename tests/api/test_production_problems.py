"""`/v1/problems` reports a quota that refuses messages, and a production cluster without backups."""

import time

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask
from trimaran.storage.operations.backup import RecordBackup
from trimaran.storage.settings import DAY_MS

ADMIN_ID, SHOP_ID, OTHER_ID = "TRIADMINADMINADMIN01", "TRISHOPSHOPSHOPSHOP1", "TRIOTHEROTHEROTHER01"
ADMIN, SHOP, OTHER = ({"Authorization": basic(each, "secret")} for each in (ADMIN_ID, SHOP_ID, OTHER_ID))


@pytest.fixture(autouse=True)
def _without_cache(monkeypatch):
    monkeypatch.setattr("trimaran.api.native.overview.queue_table.REUSE_FACTOR", 0)
    monkeypatch.setattr("trimaran.api.native.overview.queue_table.SLOW_S", 60)


async def failures(node, key=ADMIN):
    problems = (await ask(node, "GET", "/v1/problems", **key))["problems"]
    return {each["code"]: each["severity"] for each in problems if each["severity"] != "note" and "queue" not in each}


@pytest.mark.parametrize("pattern", ["shop-*", SHOP_ID])
async def test_quota_is_critical_exactly_while_it_refuses_messages(pattern):
    async with keyed_gateway() as node:
        make_key(node, ADMIN_ID, "secret", "admin")
        make_key(node, SHOP_ID, "secret", "manager", "shop-*")
        make_key(node, OTHER_ID, "secret", "manager", "other")
        await ask(node, "PUT", f"/v1/quotas/{pattern}", {"stored_bytes": 20_000}, **ADMIN)
        await ask(node, "PUT", "/v1/queues/shop-a", {}, **SHOP)
        await ask(node, "PUT", "/v1/queues/other", {}, **OTHER)
        await ask(node, "POST", "/v1/queues/other/messages", {"messages": [{"body": "x"}] * 50}, **OTHER)
        for status in (201, 201, 201, 201, 507):
            assert await failures(node) == ({"quota-full": "critical"} if status == 507 else {})
            sent = await ask(node, "POST", "/v1/queues/shop-a/messages", {"body": "x" * 4000}, **SHOP)
            assert sent.status == status
        assert (await failures(node, SHOP), await failures(node, OTHER)) == ({"quota-full": "critical"}, {})
        await ask(node, "PUT", f"/v1/quotas/{pattern}", {"stored_bytes": 25_000}, **ADMIN)
        assert await failures(node) == {}


@pytest.mark.parametrize(
    ("is_production", "age_days", "is_reported"),
    [(True, None, True), (True, 7, False), (True, 9, True), (False, None, False)],
)
async def test_production_cluster_without_backups_is_reported_until_they_are_declined(
    is_production, age_days, is_reported
):
    async with keyed_gateway(is_production=is_production) as node:
        make_key(node, ADMIN_ID, "secret", "admin")
        await ask(node, "PUT", "/v1/queues/q", {}, **ADMIN)
        assert await failures(node) == {}
        await ask(node, "POST", "/v1/queues/q/messages", {"body": "x"}, **ADMIN)
        if age_days:
            await node.client.submit(RecordBackup(round(time.time() * 1000) - age_days * DAY_MS), timeout_ms=1000)
        assert await failures(node) == ({"no-backups": "warning"} if is_reported else {})
        await ask(node, "DELETE", "/v1/cluster/backup", **ADMIN)
        assert await failures(node) == {}
        async with node.http.get("/metrics", headers=ADMIN) as response:
            assert "\ntrimaran_backup_seconds " not in await response.text()
