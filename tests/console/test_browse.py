"""Listing messages by state, and grouping dead letters by the type of their reason."""

import random
from typing import Any

import pytest

from tests.api.fake_client import FakeClient, Gateway, gateway
from tests.api.validated_requests import ask, receipts, send
from tests.console.visitor import visited
from tests.storage.counted import Counted
from tests.storage.harness import at_level
from trimaran.api.native.messages import browse as route
from trimaran.storage.block import encode_block
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX, STATUS_REASONS_LEVEL
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.search import BrowseByState, Browsed
from trimaran.storage.operations.send import Send
from trimaran.storage.queries import browse
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

JOBS = "/v1/queues/jobs"


async def listed(node: Gateway, query: str, queue: str = "jobs") -> list[int]:
    """Return the ids of all pages of a listing."""
    ids, cursor = [], "0-0"
    for _ in range(1000):
        page = await ask(node, "GET", f"/v1/queues/{queue}/browse?{query}&cursor={cursor}")
        ids += [each["message_id"] for each in page["messages"]]
        if (cursor := page["cursor"]) is None:
            return ids
    raise AssertionError("the listing does not end")


async def fail(node: Gateway, *reasons: str, queue: str = "jobs") -> None:
    """Send a message for each reason, receive it, and nack it with that reason."""
    for reason in reasons:
        await send(node, queue, "the body")
        nack = {"receipts": await receipts(node, queue, 1), "reason": reason}
        await ask(node, "POST", f"/v1/queues/{queue}/nack", nack)


async def churn(node: Gateway, rng: random.Random) -> None:
    for _ in range(12):
        path = rng.choice((JOBS, JOBS, "/v1/queues/other"))
        delay = rng.choice(({}, {}, {"delay_ms": rng.choice((50_000, 70_000))}))
        await ask(node, "POST", f"{path}/messages", {"messages": [{"body": "x", **delay}] * rng.randint(1, 6)})
        receive = {"max": rng.randint(1, 3), "lease_ms": rng.choice((50_000, 60_000))}
        taken = [each["receipt"] for each in (await ask(node, "POST", f"{path}/receive", receive))["messages"]]
        if taken and rng.random() < 0.5:
            await ask(node, "POST", f"{path}/nack", {"receipts": taken[:1]})


@pytest.mark.parametrize(("scan_cost", "limit"), [(1, 50), (3, 2), (500, 7)])
async def test_browse_lists_each_message_once_across_an_upgrade(
    scan_cost: int, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(browse, "SCAN_COST_MAX", scan_cost)
    monkeypatch.setattr(route, "QUERIES_MAX", 4)
    client, rng = FakeClient(), random.Random(limit)
    client.store = at_level(MemoryStore(), 7)
    async with gateway(client) as node:
        for name in ("before", "jobs", "other"):
            client._apply(PutQueue(name, QueueSettings(attempts_max=1)))
        await ask(node, "POST", "/v1/queues/before/messages", {"body": "x", "delay_ms": 50_000})
        await churn(node, rng)
        client._apply(RaiseLevel(8))
        await churn(node, rng)
        messages: list[Any] = (await ask(node, "GET", f"{JOBS}/messages?limit=1000"))["messages"]
        for state in ("all", "ready", "leased", "delayed", "dead"):
            chosen = [each for each in messages if state in ("all", each["state"])]
            assert chosen, state
            if state in ("leased", "delayed"):
                newest = oldest = [each["message_id"] for each in sorted(chosen, key=lambda each: each["due"])]
            else:
                oldest = [each["message_id"] for each in chosen]
                newest = oldest[::-1]
            assert await listed(node, f"state={state}&limit={limit}") == newest, state
            assert await listed(node, f"state={state}&limit={limit}&order=oldest") == oldest, state


async def test_browse_cost_does_not_grow_with_the_backlog() -> None:
    client = FakeClient()
    client.store = store = at_level(Counted())
    async with gateway(client) as node:
        await ask(node, "PUT", JOBS, {"attempts_max": 1})
        await fail(node, "dead")
        await send(node, "jobs", "leased")
        await receipts(node, "jobs", 1)
        await ask(node, "POST", f"{JOBS}/messages", {"body": "delayed", "delay_ms": 60_000})
        costs = []
        for _ in range(2):
            for _ in range(browse.SCAN_COST_MAX + 10):
                client._apply(Send("jobs", 1), encode_block([(b"ready", b"")]))
            store.reads.clear()
            for state, first_id in (("dead", 1), ("leased", 2), ("delayed", 3)):
                found, _ = answer(store, BrowseByState("jobs", state))
                assert isinstance(found, Browsed)
                assert ([each.info.message_id for each in found.messages], found.resume) == ([first_id], None)
            answer(store, BrowseByState("jobs", "ready"))
            answer(store, BrowseByState("jobs", reason_type="absent"))
            costs.append(store.reads.total())
        assert costs[0] == costs[1]


async def test_browse_returns_excerpts_of_large_and_binary_bodies() -> None:
    async with gateway() as node:
        await ask(node, "PUT", JOBS, {})
        for _ in range(3):
            await send(node, "jobs", "x" + "é" * 300_000)
        await ask(node, "POST", f"{JOBS}/messages", {"body_base64": "AP8="})
        binary, *large = (await ask(node, "GET", f"{JOBS}/browse"))["messages"]
        assert ("excerpt" in binary, binary["body_bytes"]) == (False, 2)
        assert [(each["excerpt"], each["body_bytes"]) for each in large] == [("x" + "é" * 199, 600_001)] * 3
        for bad in ("state=gone", "cursor=7", "cursor=1-99999999999999999999", "source=a/b", "limit=0"):
            async with node.http.get(f"{JOBS}/browse?{bad}") as response:
                assert response.status == 400, bad


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        ("TimeoutError: order 7 took 10.2 s", "TimeoutError"),
        ("requests.exceptions.HTTPError: 503\r\n<html>", "requests.exceptions.HTTPError"),
        ("psycopg2.errors.DeadlockDetected", "psycopg2.errors.DeadlockDetected"),
        ("KeyError('user-17')", "KeyError"),
        ("Net::ReadTimeout: with #<TCPSocket>", "Net::ReadTimeout"),
        ("S3UploadError: a", "S3UploadError"),
        ('Traceback (most recent call last):\n  File "a.py", line 7\nValueError: 3\n', "ValueError"),
        ("Order17: not paid", "#: not paid"),
        ("ERROR: disk full", "ERROR: disk full"),
        ("order 550e8400-e29b-41d4-a716-446655440000 of ada@example.org failed.", "order # of # failed."),
        ("no route to 10.0.0.7:443 (id=4f2a)\nmore", "no route to # (id=#)"),
        ("The card has expired", "The card has expired"),
        (" \n", ""),
        ("HTTP 500 from api for order 404.", "HTTP 500 from api for order #."),
        ("failed with status code 404.", "failed with status code 404."),
        ("HTTP/1.1 503 after 200 ms, status=4041", "HTTP/1.1 503 after # ms, status=#"),
    ],
)
def test_reason_type_ignores_ids_and_numbers(reason: str, kind: str) -> None:
    assert reason_type(reason, LEVEL_MAX) == kind


def test_reason_type_agrees_with_the_last_release_until_the_upgrade_is_finished() -> None:
    assert reason_type("HTTP 500 from api", STATUS_REASONS_LEVEL - 1) == "HTTP # from api"


async def test_reason_type_selects_the_same_letters_in_groups_listings_and_redrives() -> None:
    async with gateway() as node:
        await ask(node, "PUT", "/v1/queues/dead", {})
        await ask(node, "PUT", JOBS, {"attempts_max": 1, "dead_letter_queue": "dead"})
        await fail(node, "order 1 failed", "KeyError: 1", "order 22 failed", "order by phone failed", "404")
        groups = (await ask(node, "GET", "/v1/queues/dead/dead-letters?group_by=reason_type"))["groups"]
        assert [(each["reason"], each["count"], each["example"]) for each in groups] == [
            ("order # failed", 2, "order 22 failed"),
            ("KeyError", 1, "KeyError: 1"),
            ("order by phone failed", 1, "order by phone failed"),
            ("#", 1, "404"),
        ]
        assert await listed(node, "reason_type=order+%23+failed&source=jobs", "dead") == [3, 1]
        assert await listed(node, "reason_type=KeyError&source=other", "dead") == []
        await ask(node, "POST", "/v1/queues/dead/redrive", {"filter": {"dead": {"reason_type": ["order # failed"]}}})
        node.client.lead()
        assert await listed(node, "", "dead") == [5, 4, 2]


async def test_group_of_a_message_leads_to_its_list_and_limits_a_deletion() -> None:
    async with visited() as visitor:
        for group in ("a&b", "other", "a&b"):
            await ask(visitor.node, "POST", "/v1/queues/jobs/messages", {"body": f"of {group}", "group": group})
        path = "/queues/jobs?group=a%26b"
        assert f'href="/console{path}"' in (await visitor.get("/queues/jobs/messages/1")).source
        page = await visitor.get(path)
        assert (page.text.count("of a&b"), "of other" in page.text) == (2, False)
        page = await visitor.send(path, page.form(form="matching") | {"do": "delete-matching"})
        assert "in the group a&b" in page.text
        await visitor.send(path, page.form(do="delete-matching-confirmed"))
        left = (await ask(visitor.node, "GET", "/v1/queues/jobs/messages"))["messages"]
        assert [each["group"] for each in left] == ["other"]
