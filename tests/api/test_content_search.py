"""Searching within a queue: messages by their content, and consumers by their leases."""

import asyncio
import json
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.api.fake_client import Gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, send
from trimaran.api.native import search
from trimaran.cli.main import run
from trimaran.storage.queries import content


async def find(node: Gateway, text: str, after: int = 0) -> tuple[list[int], Any]:
    found = await ask(node, "GET", f"/v1/search?{urlencode({'queue': 'jobs', 'text': text, 'after': after})}")
    return [each["message_id"] for each in found["messages"]], found.document.get("after")


async def test_content_search_covers_bodies_keys_and_attributes_and_changes_nothing(node: Gateway) -> None:
    messages = [
        {"body": "for Zoë"},
        {"body": json.dumps({"to": "Zoë"}), "delay_ms": 60_000},
        {"body": "x", "key": "order-77"},
        {"body": "x", "attributes": {"customer": 4711}},
        {"body_base64": "/3Nsb29w/w=="},
    ]
    await ask(node, "POST", "/v1/queues/jobs/messages", {"messages": messages})
    before = node.client.store.last_index
    for text, ids in (("zoë", [1, 2]), ("DER-7", [3]), ("customer=4711", [4]), ("sloop", [5]), (".*", [])):
        assert await find(node, text) == (ids, None)
    assert node.client.store.last_index == before
    for queue, status in (("none", 404), ("a%20b", 400)):
        assert (await ask(node, "GET", f"/v1/search?text=x&queue={queue}")).status == status


@pytest.mark.parametrize(
    ("module", "limit"),
    [
        (content, "SCAN_MESSAGES_MAX"),
        (content, "SCAN_SEGMENTS_MAX"),
        (content, "SCAN_BYTES_MAX"),
        (search, "FOUND_MAX"),
    ],
)
async def test_content_search_stops_at_each_limit_and_resumes_without_gaps(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, module: object, limit: str
) -> None:
    for _ in range(4):
        await send(node, "jobs", "needle", "hay", "needle")
    monkeypatch.setattr(search, "QUERIES_MAX", 1)
    monkeypatch.setattr(module, limit, 2)
    found, after = await find(node, "needle")
    assert after is not None
    while after is not None:
        more, after = await find(node, "needle", after)
        found += more
    assert found == [1, 3, 4, 6, 7, 9, 10, 12]


@pytest.mark.slow
async def test_content_search_command_continues_to_the_end(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(search, "QUERIES_MAX", 1)
    await send(node, "jobs", *["hay"] * 700, "a needle\x1b[2J")
    flags = ["--queue", "jobs", "--url", f"http://127.0.0.1:{node.port}"]
    assert await asyncio.to_thread(run, ["find", "needle", *flags]) == 0
    output = capsys.readouterr().out
    assert ("701" in output, "a needle" in output, "\x1b" in output) == (True, True, False)
    assert await asyncio.to_thread(run, ["find", "thread", *flags]) == 1


async def test_lease_holders_are_counted_across_the_whole_queue(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    await ask(node, "PUT", "/v1/queues/other", {})
    for queue, consumer, count in (("jobs", "old", 200), ("other", "else", 1), ("jobs", "new", 2), ("jobs", "old", 1)):
        await send(node, queue, *["x"] * count)
        await ask(node, "POST", f"/v1/queues/{queue}/receive", {"max": count, "consumer": consumer})
        node.client.pass_time(1000)
    found = await ask(node, "GET", "/v1/queues/jobs/holders")
    reported = [(each["consumer"], each["leased"], each["message_id"]) for each in found["holders"]]
    assert (reported, found["more"]) == ([("old", 201, 1), ("new", 2, 201)], 0)
    monkeypatch.setattr("trimaran.storage.queries.search.HOLDERS_MAX", 1)
    assert (await ask(node, "GET", "/v1/queues/jobs/holders"))["more"] == 2


@pytest.mark.parametrize(
    ("role", "queues", "status"), [("consumer", "jobs", 200), ("consumer", "x*", 403), ("producer", "*", 403)]
)
async def test_content_search_needs_permission_to_read_messages(role: str, queues: str, status: int) -> None:
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        make_key(node, "A" * 20, "secret", "admin")
        make_key(node, "B" * 20, "secret", role, queues)
        for path in ("/v1/search?queue=jobs&text=x", "/v1/queues/jobs/holders"):
            assert (await ask(node, "GET", path, Authorization=basic("B" * 20, "secret"))).status == status
