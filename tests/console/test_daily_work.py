"""Daily work on failed messages: lists by state, selections, dead-letter counts, folding, pausing and settings."""

import asyncio
import re
from contextlib import aclosing
from html import unescape
from typing import Any

import pytest
from aiohttp import ClientSession

from tests.api.fake_client import unknown
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.recorded import Recorded
from tests.api.validated_requests import ask, receipts, send
from tests.console.test_browse import JOBS, fail, listed
from tests.console.test_previews import SETTINGS, review, settings
from tests.console.visitor import Page, Visitor, visited
from tests.waiting import eventually
from trimaran.storage.operations.entry import Keyed
from trimaran.testing import InMemoryCluster

HERE = "/queues/jobs"


def rows(page: Page) -> list[int]:
    return [int(each) for each in re.findall(r'aria-label="Select (\d+)"', page.source)]


async def follow(visitor: Visitor, page: Page, attribute: str, path: str = HERE) -> Page:
    """Open the link that has this attribute before or after its address."""
    link = next(each for each in re.findall(r"<a [^>]*>", page.source) if attribute in each)
    target = unescape(link.partition('href="')[2].partition('"')[0])
    return await visitor.get(path + target if target.startswith("?") else target.removeprefix("/console"))


async def with_dead_letter_queue(visitor: Visitor, *reasons: str) -> None:
    await ask(visitor.node, "PUT", "/v1/queues/dead", {})
    await ask(visitor.node, "PUT", JOBS, {"attempts_max": 1, "dead_letter_queue": "dead"})
    await fail(visitor.node, *reasons)


async def select(visitor: Visitor, path: str, action: str, *ids: int) -> Page:
    return await visitor.send(path, {"do": action} | {f"m.{each}": "on" for each in ids})


@pytest.mark.slow
async def test_message_list_is_newest_first_paged_and_filtered_by_its_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.console.queues.queue.PAGE", 3)
    async with visited() as visitor:
        await send(visitor.node, "jobs", *"abcdef")
        failed, _ = await receipts(visitor.node, "jobs", 2)
        await ask(visitor.node, "POST", f"{JOBS}/nack", {"receipts": [failed], "reason": "no wind", "delay_ms": 9000})
        page = await visitor.get(HERE)
        assert rows(page) == rows(await visitor.get(f"{HERE}?key=&state=")) == [6, 5, 4]
        assert rows(await follow(visitor, page, 'title="Reverse the order"')) == [1, 2, 3]
        assert rows(await follow(visitor, page, 'aria-label="1 leased"')) == [2]
        delayed = await follow(visitor, page, 'aria-label="1 delayed"')
        assert (rows(delayed), "no wind" in delayed.text) == ([1], True)
        ready = await follow(visitor, page, 'aria-label="4 ready"')
        assert rows(await follow(visitor, ready, 'rel="next"')) == [3]


async def test_selection_is_confirmed_and_reports_each_result_once() -> None:
    async with visited() as visitor:
        await with_dead_letter_queue(visitor, *"abcde")
        await receipts(visitor.node, "dead", 1)
        path = "/queues/dead?state=dead"
        page = await select(visitor, path, "retry", 1, 2, 3, 4, 9)
        for text in (
            "retry 3 messages?",
            "skipped. It is leased",
            "skipped. It is no longer",
            "2 dead returns to jobs",
        ):
            assert text in page.text
        assert await listed(visitor.node, "") == [], "nothing happens before the confirmation"
        await ask(visitor.node, "DELETE", "/v1/queues/dead/messages/3")
        for _ in range(2):
            report = await visitor.send(path, page.form(do="retry-confirmed"))
            assert "Retried 2 of 3 messages; 1 skipped." in report.text
            assert re.search(r"3 skipped .* 2 retried now jobs / 6 4 retried now jobs / 7", report.text)
        assert await listed(visitor.node, "") == [7, 6]
        assert rows(await follow(visitor, report, "autofocus")) == [5, 1]
        page = await select(visitor, path, "delete", 1, 5)
        assert "although it is leased" in page.text
        assert "Deleted 2 of 2 messages." in (await visitor.send(path, page.form(do="delete-confirmed"))).text
        assert await listed(visitor.node, "", "dead") == []
        assert "No messages are selected" in (await select(visitor, path, "delete")).text
        assert (await visitor.send(HERE, {"do": "retry-confirmed", "m.6": "delete"})).status == 400


async def test_selection_stops_at_a_cluster_error_and_says_which_results_are_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with visited() as visitor:
        client = visitor.node.client
        await ask(visitor.node, "POST", f"{JOBS}/messages", {"messages": [{"body": "x", "delay_ms": 9000}] * 4})
        form, submit = (await select(visitor, HERE, "retry", 1, 2, 3, 4)).form(do="retry-confirmed"), client.submit

        async def fails_for_the_second(operation: Any, *more: Any, **named: Any) -> Any:
            if isinstance(operation, Keyed) and getattr(operation.operation, "message_id", 0) == 2:
                raise unknown()
            return await submit(operation, *more, **named)

        monkeypatch.setattr(client, "submit", fails_for_the_second)
        assert "Retried 1 of 4 messages; 2 not tried; 1 unknown." in (await visitor.send(HERE, form)).text
        assert await listed(visitor.node, "state=ready") == [1]


async def test_dead_letters_count_as_dead_on_every_page(recorded: Recorded) -> None:
    visitor = Visitor(recorded.node)
    await with_dead_letter_queue(visitor, "a", "b", "c")
    await recorded.step(sent=1)
    await recorded.step()
    overview = (await visitor.get("")).text
    assert "ready 1 leased 0 delayed 0 dead 3" in overview
    assert "Ready 1 at" in overview, "the chart"
    assert "dead" not in overview.partition("longest queues")[2].partition("Nodes")[0]
    queues = (await visitor.get("/queues?only=dead")).text
    assert ("dead 0 0 0 3 –" in queues, "jobs" in queues, "stalled" in queues) == (True, False, False)
    assert "dead in dead 3" in (await visitor.get(HERE)).text
    for path in ("/queues/dead", "/queues/dead/flow", "/queues/dead/messages/1", "/queues/dead?containing=body"):
        assert not re.search(r"\b(ready|stalled)\b", (await visitor.get(path)).text, re.IGNORECASE), path


@pytest.mark.slow
async def test_reasons_are_grouped_by_exception_type_listed_and_redriven() -> None:
    async with visited() as visitor:
        await with_dead_letter_queue(visitor, "TimeoutError('order 1')", "KeyError: 7", "TimeoutError: order 2")
        page = await visitor.get("/dead-letters/dead")
        assert "2 TimeoutError e.g. TimeoutError: order 2 jobs" in page.text
        group = await follow(visitor, page, "reason_type=TimeoutError")
        assert rows(group) == [3, 1]
        assert "2 will move to jobs" in (await follow(visitor, group, "#redrive")).text
        preview = await follow(visitor, await visitor.get("/queues/dead/messages/1"), "#redrive")
        await visitor.send("/dead-letters/dead", preview.form(do="start"))
        assert "start" not in [form.get("do") for form in (await visitor.get("/dead-letters/dead")).forms]
        visitor.node.client.lead()
        assert await listed(visitor.node, "", "dead") == [2]


@pytest.mark.slow
async def test_repeated_problems_and_events_are_folded() -> None:
    async with visited() as visitor:
        for number in range(12):
            await ask(visitor.node, "PUT", f"/v1/queues/q{number:02}", {})
            await send(visitor.node, f"q{number:02}", "x")
        page = await visitor.get("")
        assert page.source.count('<li class="problem ') == 1
        assert re.search(r"12 queues have a backlog: q00, q01, q02, q03, ….* And 2 more", page.text)
        await send(visitor.node, "jobs", "x")
        for attempt in range(20):
            nack = {
                "receipts": await receipts(visitor.node, "jobs", 1),
                "reason": f"KeyError: {attempt}",
                "delay_ms": 0,
            }
            await ask(visitor.node, "POST", f"{JOBS}/nack", nack)
        text = (await visitor.get(f"{HERE}/messages/1")).text
        assert re.search(r"KeyError: 1 14 more events: 14 × nacked \(KeyError\).*KeyError: 19", text)


async def test_queue_is_paused_and_resumed_with_a_badge() -> None:
    async with visited() as visitor:
        await send(visitor.node, "jobs", "x")
        page = await visitor.send(HERE, (await visitor.get(SETTINGS)).form(do="pause"))
        assert ("This queue is paused" in page.text, await receipts(visitor.node, "jobs", 1)) == (True, [])
        for path in ("", "/queues?only=paused", SETTINGS):
            assert "jobs paused" in (await visitor.get(path)).text, path
        await ask(visitor.node, "PUT", JOBS, {"lease_ms": 5000})
        await visitor.send(HERE, page.form(do="resume"))
        assert len(await receipts(visitor.node, "jobs", 1)) == 1
        log = (await visitor.get("/changes")).text
        assert re.search(r"resume queue jobs paused true → false .* put queue jobs lease 30 s → 5 s done", log)


async def test_settings_take_units_and_separate_fields_for_backoff_and_rates() -> None:
    async with visited() as visitor:
        parts = {"backoff.kind": "exponential", "backoff.max_ms": "5m", "rate.messages": "10", "rate.per_ms": "1 min"}
        page = await review(visitor, body_bytes_max="256 KiB", lease_ms="5m", dead_letters_from="a, b", **parts)
        for text in ("1 MiB 256 KiB", "none exponential, 1 s to 5 min, 20 % jitter", "none 10 per 1 min"):
            assert text in page.text
        await visitor.send(SETTINGS, page.form(do="save"))
        wanted = {"body_bytes_max": 262_144, "lease_ms": 300_000, "dead_letters_from": ["a", "b"]}
        wanted |= {"backoff": {"max_ms": 300_000}, "rate": {"messages": 10, "per_ms": 60_000}}
        assert wanted.items() <= (await settings(visitor)).items()
        form = (await visitor.get(SETTINGS)).form(do="review") | {"backoff.kind": "exponential"}
        assert (form["backoff.base_ms"], form["backoff.max_ms"], form["body_bytes_max"]) == ("1 s", "5 min", "256 KiB")
        await ask(visitor.node, "PATCH", JOBS, {"backoff": {"kind": "fixed"}})
        assert "No changes" in (await visitor.send(SETTINGS, form)).text, "untouched parts revert nothing"
        await visitor.send(SETTINGS, (await review(visitor, **{"backoff.kind": "none"})).form(do="save"))
        assert (await settings(visitor))["backoff"] is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "error"),
    [
        ({"body_bytes_max": "2 MiB"}, "Maximum body size: from 1 B to 1 MiB is allowed"),
        ({"attempts_max": "many"}, "Maximum attempts: 'many' is not a whole number"),
        ({"rate.per_ms": "1 min"}, "Rate limit, messages: this is needed"),
        ({"backoff.base_ms": "2 d", "backoff.kind": "fixed"}, "Backoff, first delay: from 0 to 1 d is allowed"),
    ],
)
async def test_settings_errors_use_units_and_mark_the_field(typed: dict[str, str], error: str) -> None:
    async with visited() as visitor:
        page = await review(visitor, **typed)
        assert (page.status, error in page.text, page.source.count("aria-invalid")) == (400, True, 1)
        assert page.form(**dict([next(iter(typed.items()))])), "the input is kept"


@pytest.mark.slow
async def test_actions_that_would_be_refused_are_not_offered() -> None:
    admin, support, viewer = "TRIADMINADMINADMIN01", "TRISUPPORTSUPPORT001", "TRIVIEWERVIEWERVIEW1"
    async with keyed_gateway() as node:
        await with_dead_letter_queue(Visitor(node), "a")
        await ask(node, "PUT", "/v1/queues/f", {"fifo": True})
        await ask(node, "POST", "/v1/queues/f/messages", {"body": "x", "group": "g"})
        for key, role, pattern in ((admin, "admin", "*"), (support, "manager", "dead"), (viewer, "viewer", "*")):
            make_key(node, key, "secret", role, pattern)
        for key, path, absent in (
            (admin, "/queues/f/messages/1", ["Set priority"]),
            (admin, "/queues/f/send", ["Priority"]),
            (admin, "/cluster", ["Remove a node"]),
            (admin, f"/access?for={admin}", ["Revoke"]),
            (support, "/queues/dead/messages/1", ["Retry", "Redrive", "Edit and send"]),
            (support, "/queues/dead", ["Retry selected"]),
            (viewer, "/queues/dead", ["selected", "Pause queue"]),
        ):
            page = await Visitor(node, Authorization=basic(key, "secret")).get(path)
            assert (page.status, [each for each in absent if each in page.text]) == (200, []), path


async def test_consumers_page_lists_long_polls_and_stream_subscriptions() -> None:
    async with InMemoryCluster() as client, ClientSession(client.url) as http:
        queue = await client.queue("jobs").create()
        assert await client.nodes.stream()

        async def shown() -> str:
            async with http.get(f"/console{HERE}/consumers") as response:
                return Page(response.status, response.headers, await response.text()).text

        async def lists_both() -> bool:
            return re.search(r"poller 1 7 .* streamer 1 .* Holding leases", await shown()) is not None

        assert "No consumer is waiting" in await shown()
        async with aclosing(queue.receive(consumer="streamer")) as messages:
            poll = {"consumer": "poller", "max": 7, "wait_ms": 20_000}
            waits = [asyncio.ensure_future(each) for each in (anext(messages), http.post(f"{JOBS}/receive", json=poll))]
            await eventually(lists_both, "both consumers are listed")
            for each in waits:
                each.cancel()
            await asyncio.wait(waits)
