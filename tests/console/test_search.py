"""The search finds the names and ids that the pages print, within the rights of the access key."""

import html
import json
import random
import re
from urllib.parse import urlencode

import pytest

from tests.api.fake_client import FakeClient, gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, send
from tests.console.test_paging import pages_from
from tests.console.test_workflows import STEP
from tests.console.visitor import Visitor, visited
from tests.storage.harness import at_level
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import PIPELINES_LEVEL

ADMIN, OTHER = "TRIADMINADMINADMIN01", "TRIOTHEROTHEROTHER01"
PAGES = ("/queues", "/schedules", "/topics", "/consumers", "/access")


async def search(visitor, text):
    page = await visitor.get(f"/search?{urlencode({'text': text})}")
    assert page.status == 200, text
    return page


async def fill(node, chance):
    """Create one of everything. Return the pages that print them, and for each name a part of the link to it."""
    queue, topic, schedule, subscription, workflow, title, worker, task, customer, colour = (
        f"zz{chance.getrandbits(40):x}" for _ in range(10)
    )
    here = f"/queues/{queue}"
    call = json.dumps({"task": task, "arguments": {"customer": customer, "count": 2001}})
    for method, path, document in (
        ("PUT", here, {}),
        ("PUT", f"/topics/{topic}", {}),
        ("PUT", f"/topics/{topic}/subscriptions/{subscription}", {"queue": queue}),
        ("PUT", f"/schedules/{schedule}", {"every_ms": 3_600_000, "queue": queue, "message": {"body": "x"}}),
        ("POST", f"{here}/receive", {"consumer": worker}),
        ("POST", f"{here}/messages", {"body": call, "attributes": {"colour": colour}}),
        ("POST", f"{here}/workflows/{workflow}", {"name": title, "nodes": [STEP]}),
    ):
        assert (await ask(node, method, f"/v1{path}", document)).status < 300
    message = f"{here}/messages/1"
    pages = (*PAGES, here, message, f"{here}/workflows", f"/topics/{topic}")
    return pages, {
        queue: here,
        topic: f"Topics / {topic}",
        schedule: f"/schedules?name={schedule}",
        subscription: f"/topics/{topic}?name={subscription}",
        worker: f"/consumers?worker={worker}",
        workflow: f"{queue} / Workflows / {workflow}",
        title: f"{here}/workflows/{workflow}",
        **dict.fromkeys((task, customer, colour, "count=2001", f'{task}(customer="{customer}", count=2001)'), message),
        f"colour={colour}": message,
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_search_finds_every_printed_name_within_the_rights_of_the_key(seed):
    async with keyed_gateway() as node:
        pages, wanted = await fill(node, random.Random(seed))
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, OTHER, "secret", "manager", "other-*")
        admin, other = (Visitor(node, Authorization=basic(key, "secret")) for key in (ADMIN, OTHER))
        wanted |= {key: f"/access/{key}" for key in (ADMIN, OTHER)} | {f"…{ADMIN[-4:]}": f"/access/{ADMIN}"}
        printed = {name for path in pages for name in re.findall(r"zz\w+…?|TRI\w{17}", (await admin.get(path)).text)}
        assert len(printed & set(wanted)) == 12
        for text in printed | set(wanted):
            page = await search(admin, text)
            assert wanted.get(text, "/messages/") in html.unescape(page.source) + page.text, text
            assert "No results for" in (await search(other, text)).text, text


async def test_search_finds_an_id_with_separators():
    async with visited() as visitor:
        for bodies in (["x"] * 1000, ["the body"]):
            await ask(visitor.node, "POST", "/v1/queues/jobs/messages", {"messages": [{"body": it} for it in bodies]})
        for text in ("1,001", "jobs / 1,001", "message 1001"):
            assert "the body" in (await search(visitor, text)).text, text


async def test_search_continues_through_all_queues_and_topics(monkeypatch):
    monkeypatch.setattr("trimaran.api.console.home.search_inside.PLACES_MAX", 1)
    async with visited() as visitor:
        await ask(visitor.node, "POST", "/v1/queues/jobs/messages", {"body": "a needle"})
        for topic in "ab":
            await ask(visitor.node, "PUT", f"/v1/topics/{topic}", {})
        await ask(visitor.node, "PUT", "/v1/topics/b/subscriptions/needle", {"queue": "jobs"})
        pages = await pages_from(visitor, "/search", "?text=needle")
    assert [("jobs / 1" in it.text, "so far" in it.text, "b / needle" in it.text) for it in pages] == [
        (True, False, False),
        (False, True, False),
        (False, False, True),
    ]


@pytest.mark.parametrize(
    ("text", "bodies", "other"),
    [
        ("order=2777", ['{"order": 2777}', '{"Order":"2777"}', '{"order" : 2777}'], '{"reorder": 2777}'),
        ("ärzte", ["ÄRZTE", json.dumps("Ärzte"), '["C:\\\\users", "東京", "\\u00C4rzte"]'], "arzte"),
        ("οδος 😀", ["ΟΔΟΣ 😀", json.dumps("Οδος 😀")], "οδος"),
        ("c:\\users", ["C:\\Users", json.dumps("C:\\Users")], "C:Users"),
    ],
)
async def test_search_of_content_ignores_case_and_finds_json_fields(text, bodies, other):
    async with visited() as visitor:
        await send(visitor.node, "jobs", other, *bodies)
        found = await ask(visitor.node, "GET", f"/v1/search?{urlencode({'queue': 'jobs', 'text': text})}")
    assert [each["message_id"] - 2 for each in found["messages"]] == list(range(len(bodies)))


async def test_search_for_a_number_lists_the_id_and_offers_the_content():
    async with visited() as visitor:
        await send(visitor.node, "jobs", "x", "order 1")
        pages = await pages_from(visitor, "/search", "?text=1")
    assert ["jobs / 1" in pages[0].text, "order 1" in pages[-1].text] == [True, True]


async def test_search_works_before_the_upgrade_that_finds_workflows_by_id():
    client = FakeClient()
    client.store = at_level(MemoryStore(), PIPELINES_LEVEL - 1)
    async with gateway(client) as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await ask(node, "POST", "/v1/queues/jobs/workflows/w7", {"nodes": [STEP]})
        assert (await ask(node, "GET", "/v1/search?text=job"))["queues"] == ["jobs"]
        assert "/queues/jobs/workflows/w7" in (page := await search(Visitor(node), "w7")).source + page.url
