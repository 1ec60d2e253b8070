"""The audit log records changes and refusals from every API, and no message traffic."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.api.fake_client import Gateway, gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, send
from tests.aws.callers import Caller
from tests.console.visitor import Visitor
from trimaran.api.access.audit import NAME_CHARACTERS_MAX, REFUSED_MAX
from trimaran.cli.main import run

ADMIN, SHOP = "TRIADMINADMINADMIN01", "TRISHOPSHOPSHOPSHOP1"


async def changes(node: Gateway, **headers: str) -> list[tuple[Any, ...]]:
    """Return the key, action, resource and refusal of each record, oldest first."""
    reported = (await ask(node, "GET", "/v1/audit", **headers))["changes"]
    return [(each["key"], each["what"], each["on"], each["refusal"]) for each in reversed(reported)]


async def test_audit_records_changes_but_not_message_traffic() -> None:
    async with gateway() as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await send(node, "jobs", "a", "b")
        await ask(node, "POST", "/v1/queues/jobs/receive", {"max": 1})
        await ask(node, "GET", "/v1/queues")
        await ask(node, "POST", "/v1/queues/jobs/redrive", {"dry_run": True})
        await ask(node, "DELETE", "/v1/queues/jobs/messages/2")
        await ask(node, "DELETE", "/v1/queues/none")
        assert await changes(node) == [
            ("", "put queue", "jobs", ""),
            ("", "cancel message", "jobs/2", ""),
            ("", "delete queue", "none", "queue-not-found"),
        ]
        (first, *_) = (await ask(node, "GET", "/v1/audit?limit=1"))["changes"]
        assert (first["address"], first["status"], first["node"]) == ("127.0.0.1", 404, "n1")


async def test_audit_records_the_key_and_the_refusal_and_needs_admin() -> None:
    async with keyed_gateway() as node:
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, SHOP, "secret", "producer")
        admin, shop = basic(ADMIN, "secret"), basic(SHOP, "secret")
        await ask(node, "PUT", "/v1/queues/jobs", {}, Authorization=admin)
        await ask(node, "POST", "/v1/queues/jobs/purge", Authorization=shop)
        await ask(node, "DELETE", f"/v1/keys/{SHOP}", Authorization=shop)
        assert await changes(node, Authorization=admin) == [
            (ADMIN, "put queue", "jobs", ""),
            (SHOP, "purge queue", "jobs", "forbidden"),
            (SHOP, "revoke key", SHOP, "forbidden"),
        ]
        assert (await ask(node, "GET", "/v1/audit", Authorization=shop)).status == 403


async def test_audit_covers_sqs_and_the_console() -> None:
    async with gateway() as node:
        call = Caller(node, in_json=True)
        url = (await call("CreateQueue", QueueName="jobs"))["QueueUrl"]
        await call("SendMessage", QueueUrl=url, MessageBody="x")
        visitor = Visitor(node)
        page = await visitor.get("/queues/jobs/settings")
        await visitor.send("/queues/jobs/settings", page.form(do="purge") | {"name": "jobs"})
        assert await changes(node) == [("", "SQS CreateQueue", "jobs", ""), ("", "purge queue", "jobs", "")]


async def test_audit_merges_identical_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.access.audit.time.time", lambda: 1_700_000_000.0)
    async with gateway() as node:
        for number in range(1, 6):
            await ask(node, "DELETE", f"/v1/queues/jobs/messages/{number}")
        (reported,) = (await ask(node, "GET", "/v1/audit"))["changes"]
        assert (reported["on"], reported["times"]) == ("jobs", 5)


async def test_audit_command_and_page_show_records_and_missing_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    async with gateway() as node:
        url = f"http://127.0.0.1:{node.port}"
        assert await asyncio.to_thread(run, ["audit", "--url", url]) == 0
        assert "The audit log is empty" in capsys.readouterr().out
        await ask(node, "PUT", "/v1/queues/jobs", {})
        node.client.silent = ["n3"]
        assert await asyncio.to_thread(run, ["audit", "--url", url]) == 0
        output = capsys.readouterr()
        assert "put queue" in output.out
        assert "n3 did not respond" in output.err
        page = (await Visitor(node).get("/changes")).text
        assert "put queue jobs" in page
        assert "n3 did not respond" in page


async def test_audit_limits_refusals_with_invented_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.access.audit.time.time", lambda: 1_700_000_000.0)
    monkeypatch.setattr("trimaran.api.access.audit.FLUSH_INTERVAL_S", 60)
    async with keyed_gateway() as node:
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, SHOP, "secret", "producer")
        admin, shop = basic(ADMIN, "secret"), basic(SHOP, "secret")
        await asyncio.gather(
            *[ask(node, "DELETE", f"/v1/queues/{number}{'x' * 4000}", Authorization=shop) for number in range(100)]
        )
        for number in range(30):
            await ask(node, "PUT", f"/v1/queues/jobs-{number}", {}, Authorization=admin)
        reported = (await ask(node, "GET", "/v1/audit", Authorization=admin))["changes"]
        assert len([each for each in reported if each["key"] == ADMIN]) == 30, "what was done is told one by one"
        refused = [each for each in reported if each["key"] == SHOP]
        assert len(refused) == REFUSED_MAX + 1
        assert sum(each["times"] for each in refused) == 100
        assert max(len(each["on"]) for each in refused) == NAME_CHARACTERS_MAX
