"""A management request reads no unrelated resources, and makes no query for each of the related ones."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.api.fake_client import FakeClient, Gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask
from tests.storage.counted import Counted
from tests.storage.harness import at_level
from trimaran.api.native.overview import queue_table
from trimaran.storage.operations.authorities import FindInterruptions
from trimaran.storage.queries import authorities
from trimaran.storage.queries.answer import answer

ADMIN, TEAM = "A" * 20, "T" * 20
STEP = {"message": {"body": "step"}}
TICK = {"queue": "jobs", "every_ms": 86_400_000, "message": {"body": "tick"}}
OWNER = {"scope": ["*"], "file_settings": []}
FEW, MORE = range(2), range(2, 6)


class Site:
    """A gateway with the queue `jobs` and the topic `news`, whose store counts reads."""

    def __init__(self, node: Gateway, store: Counted) -> None:
        self.node, self.store = node, store

    async def call(self, request: str, body: Any = None, key: str = ADMIN) -> Any:
        method, path = request.split()
        found = await ask(self.node, method, f"/v1/{path}", body, Authorization=basic(key, "secret"))
        assert found.status < 300, found
        return found

    async def reads(self, request: str, body: Any = None) -> int:
        """Count the reads of a request, and of the timers that it sets."""
        self.node.client.pass_time(0)
        self.store.reads.clear()
        await self.call(request, body)
        self.node.client.pass_time(0)
        return self.store.reads.total()

    async def operations(self, request: str) -> int:
        self.node.client.asked.clear()
        await self.call(request)
        return len(self.node.client.asked)


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(queue_table, "REUSE_FACTOR", 0)
    client = FakeClient()
    client.store = store = at_level(Counted())
    async with keyed_gateway(client=client) as node:
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, TEAM, "secret", "manager")
        site = Site(node, store)
        await site.call("PUT queues/jobs", {})
        await site.call("PUT topics/news", {})
        yield site


async def test_deletion_preview_reads_no_workflows_of_unrelated_queues(site: Site) -> None:
    reads = []
    for numbers in (FEW, MORE):
        for number in numbers:
            await site.call(f"PUT queues/other{number}", {})
            await site.call(f"POST queues/other{number}/workflows/w{number}", {"nodes": [STEP]})
        reads.append(await site.reads("DELETE queues/jobs?dry_run=true"))
    assert reads[0] == reads[1]


@pytest.mark.parametrize("request_", ["POST queues/jobs/purge", "DELETE queues/jobs"])
async def test_deletion_that_shows_no_effects_lists_no_workflows(site: Site, request_: str) -> None:
    await site.call("POST queues/jobs/workflows/flow", {"nodes": [STEP]})
    assert await site.operations(request_) <= 3


@pytest.mark.parametrize("subject", ["queues/jobs", "topics/news"])
async def test_deletion_preview_makes_no_query_for_each_dependent(site: Site, subject: str) -> None:
    operations = []
    for numbers in (FEW, MORE):
        for number in numbers:
            await site.call(f"PUT topics/news/subscriptions/s{number}", {"queue": "jobs"})
            await site.call(f"PUT owners/subscription:news:s{number}", OWNER)
            await site.call(f"PUT schedules/s{number}", TICK)
        operations.append(await site.operations(f"DELETE {subject}?dry_run=true"))
    assert operations[0] == operations[1]


@pytest.mark.parametrize(
    ("request_", "body"),
    [
        ("PUT queues/jobs", {}),
        ("PUT queues/stopped0", {}),
        ("PUT topics/news/subscriptions/own", {"queue": "jobs"}),
        ("PUT adoptions/subscription:news:own", None),
    ],
)
async def test_declaration_reviews_no_unrelated_stopped_subscriptions(site: Site, request_: str, body: Any) -> None:
    await site.call("PUT topics/news/subscriptions/own", {"queue": "jobs"})
    for number in (*FEW, *MORE):
        await site.call(f"PUT queues/stopped{number}", {})
        await site.call(f"PUT topics/t{number}", {})
        await site.call(f"PUT topics/t{number}/subscriptions/s", {"queue": f"stopped{number}"}, TEAM)
    await site.call(f"DELETE keys/{TEAM}")
    reads = []
    for numbers in (FEW, MORE):
        for number in numbers:
            await site.call(f"POST topics/t{number}/messages", {"body": "held"})
        reads.append(await site.reads(request_, body))
    assert reads[0] == reads[1]


@pytest.mark.parametrize("subject", ["queues/source0", "schedules/s0"])
async def test_stop_of_one_resource_is_found_without_examining_the_others(site: Site, subject: str) -> None:
    reads = []
    for numbers in (FEW, MORE):
        for number in numbers:
            await site.call(f"PUT queues/source{number}", {"dead_letter_queue": "jobs"}, TEAM)
            await site.call(f"PUT schedules/s{number}", TICK, TEAM)
        reads.append(await site.reads(f"GET {subject}"))
    assert reads[0] == reads[1]


async def test_stops_are_examined_in_pages_that_count_their_reads(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(12):
        await site.call(f"PUT queues/source{number}", {"dead_letter_queue": "jobs"}, TEAM)
    monkeypatch.setattr(authorities, "LIST_BYTES_MAX", 30 * authorities.LIST_RECORD_BYTES)
    site.store.reads.clear()
    answer(site.store, FindInterruptions())
    assert site.store.reads.total() <= 2 * 30


async def test_signal_reads_no_other_signals(site: Site) -> None:
    reads = []
    for size in (2, 6):
        waits = [{"signal": f"s{at}", "message": {"body": "wait", "delay_ms": 60_000}} for at in range(size)]
        await site.call(f"POST queues/jobs/workflows/w{size}", {"nodes": [{"group": size}, *waits]})
        reads.append(await site.reads(f"POST queues/jobs/workflows/w{size}/signals/s0", {"value": True}))
    assert reads[1] <= reads[0]
