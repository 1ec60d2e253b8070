"""Workflows, consumers, audit records and the tutorial are readable and distinguishable."""

import json

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, receipts
from tests.console.test_workflows import LIST, STEP, start, start_failing
from tests.console.visitor import Visitor, visited
from trimaran.storage.operations.receive import Receive

ADMIN, KEY = "TRIADMINADMINADMIN01", "TRISHOPSHOPSHOPSHOP1"


async def test_workflow_list_counts_those_that_the_key_may_not_see():
    async with keyed_gateway() as node:
        await start_failing(node)
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, KEY, "secret", "manager", "images")
        text = (await Visitor(node, Authorization=basic(KEY, "secret")).get(LIST)).text
    assert ("may not see 1 workflow" in text, "belong to" in text) == (True, False)


async def test_step_that_is_retried_shows_its_last_error():
    async with visited() as visitor:
        await start(visitor.node, "w", STEP)
        assert "retrying" not in (await visitor.get("/queues/jobs/workflows/w")).text
        nack = {"receipts": await receipts(visitor.node, "jobs", 1), "reason": "KeyError: 7"}
        await ask(visitor.node, "POST", "/v1/queues/jobs/nack", nack)
        assert "KeyError: 7 retrying" in (await visitor.get("/queues/jobs/workflows/w")).text


async def test_consumers_name_a_push_target_and_an_idle_worker_and_link_to_the_rest():
    async with visited() as visitor:
        node = visitor.node
        await ask(node, "POST", "/v1/queues/jobs/receive", {"consumer": "resting"})
        await ask(node, "POST", "/v1/queues/jobs/messages", {"messages": [{"body": "x"}] * 9})
        await ask(node, "POST", "/v1/queues/jobs/receive", {"consumer": "busy", "max": 8})
        await node.client.submit(Receive("jobs", 1, 30_000, 7, consumer="push"), timeout_ms=1000)
        page = await visitor.get("/consumers")
        assert ("Push target" in page.text, "unknown" in page.text) == (True, False)
        assert "resting jobs idle –" in page.text
        assert '<a href="?worker=busy">and 3 more</a>' in page.source
        page = await visitor.get("/consumers?worker=busy")
        assert (page.text.count("Release this message"), "resting" in page.text) == (8, False)


@pytest.mark.parametrize(("patterns", "name"), [(["orders"], "orders"), (["orders", "shop-*"], "shop-hello")])
async def test_first_steps_use_a_name_that_the_key_covers(patterns, name):
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/orders", {})
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, KEY, "secret", "manager", *patterns)
        text = (await Visitor(node, Authorization=basic(KEY, "secret")).get("/first-steps")).text
    assert f"/v1/queues/{name}/messages" in text
    assert ("real messages" in text) == (name == "orders")


async def test_audit_page_finds_words_in_any_order_and_shows_details_in_words():
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/payroll", {"lease_ms": 5000})
        await ask(node, "POST", "/v1/queues/payroll/purge", {})
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, KEY, "secret", "viewer", "a")
        admin = Visitor(node, Authorization=basic(ADMIN, "secret"))
        edit = {"grants": [{"roles": ["viewer"], "queues": ["b"]}]}
        async with node.http.patch(f"/v1/keys/{KEY}", json=edit, headers=admin.headers) as response:
            assert response.status == 200, await response.text()
        text = (await admin.get("/changes")).text
        assert ("added viewer:b" in text, "removed viewer:a" in text, "lease 5" in text) == (True, True, True)
        text = (await admin.get("/changes?containing=payroll+purge")).text
        assert ("purge queue payroll" in text, "lease 5" in text) == (True, False)


async def test_tasks_and_workflows_are_distinguishable_on_a_phone(chromium):
    prefix = "billing.tasks.invoices.monthly.statements."
    async with visited() as visitor, chromium.tab() as tab:
        body = json.dumps({"task": f"{prefix}send", "arguments": {}})
        await start(visitor.node, "0123456789abcdef" * 2, {"message": {"body": body}, "name": f"{prefix}send"})
        for path in ("", "/workflows"):
            await tab.go(f"http://127.0.0.1:{visitor.node.port}/console/queues/jobs{path}", width=390)
            shown = "[...document.querySelectorAll('td a, td .name')].filter((each) => each.checkVisibility())"
            link = f"{shown}.find((each) => each.innerText === '{prefix}send')"
            cell = f"{link}.closest('td')"
            assert await tab.run(f"{link}.getBoundingClientRect().right <= {cell}.getBoundingClientRect().right")
        assert await tab.run(f"{cell}.querySelector('time').checkVisibility()")


async def test_note_of_a_key_is_apart_from_its_trust_on_a_phone(chromium):
    headers = {"Authorization": basic(ADMIN, "secret")}
    async with keyed_gateway() as node, chromium.tab() as tab:
        make_key(node, ADMIN, "secret", "admin")
        key = {"note": "Desk", "roles": ["viewer"], "trusts": [{"issuer": "corp", "claim": "groups", "value": "a"}]}
        assert (await node.http.post("/v1/keys", json=key, headers=headers)).status == 201
        await tab.command("Network.enable")
        await tab.command("Network.setExtraHTTPHeaders", headers=headers)
        await tab.go(f"http://127.0.0.1:{node.port}/console/access", width=390)
        trust = "document.querySelector('[data-stacked] td.name div .quiet')"
        await tab.run(f"note = new Range(); note.selectNode({trust}.closest('td').firstChild)")
        gap = f"{trust}.getBoundingClientRect().left - note.getBoundingClientRect().right"
        assert abs(await tab.run(gap)) > 2
