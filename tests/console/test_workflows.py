"""The list of a queue's workflows, the page of one, and the ways that lead to it."""

import asyncio
import html
import re

import pytest

from tests.api.fake_client import Gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.test_pipelines import call, run_timers, wait
from tests.api.validated_requests import ask, receipts, send
from tests.console.test_pages import HOSTILE
from tests.console.visitor import Page, Visitor, links, visited
from trimaran.cli.main import run

LIST, HERE = "/queues/images/workflows", "/queues/images/workflows/w"
STEP = {"message": {"body": "x"}}


async def start(node: Gateway, workflow: str, *nodes: dict, queue: str = "jobs", name: str = "") -> None:
    response = await ask(node, "POST", f"/v1/queues/{queue}/workflows/{workflow}", {"name": name, "nodes": list(nodes)})
    assert response.status == 200, response.document
    node.client.pass_time(1)


async def start_failing(node: Gateway, dead: int = 2, *, text: str = HOSTILE, allow_failures: bool = False) -> None:
    """Start the workflow `w` of `images`. One of its steps in `fetch` succeeds, and the others end in `fetch-dead`."""
    await ask(node, "PUT", "/v1/queues/images", {})
    await ask(node, "PUT", "/v1/queues/fetch-dead", {})
    await ask(node, "PUT", "/v1/queues/fetch", {"attempts_max": 1, "dead_letter_queue": "fetch-dead"})
    members = [STEP | {"queue": "fetch", "name": text}] * (dead + 1)
    group = {"group": len(members), "allow_failures": allow_failures}
    await start(node, "w", {"chain": len(members) + 2}, group, *members, STEP, queue="images", name=text)
    first, *others = await receipts(node, "fetch", len(members))
    await ask(node, "POST", "/v1/queues/fetch/complete", {"receipt": first})
    await ask(node, "POST", "/v1/queues/fetch/nack", {"receipts": others, "reason": text})
    node.client.pass_time(1)


@pytest.mark.slow
async def test_workflow_page_shows_progress_and_retries_each_dead_step() -> None:
    async with visited() as visitor:
        await start_failing(visitor.node)
        page = await visitor.get(HERE)
        assert "1 of 4 steps succeeded" in page.text
        assert "/queues/fetch-dead/messages/2" in links(page)
        assert "/dead-letters/fetch-dead" not in links(page)
        for each in (page, await visitor.get(LIST), await visitor.get("/queues/fetch-dead/messages/1")):
            assert ("<script>alert(1)" in each.text, "img" in each.tags, "\x1b" in each.text) == (True, False, False)
        for message_id, counts in (("1", "enqueued 1 dead 1"), ("1", "enqueued 1 dead 1"), ("2", "enqueued 2 dead 0")):
            assert counts in (await visitor.send(HERE, page.form(do="retry", message_id=message_id))).text
        for form in ({}, {"do": "retry"}, {"do": "retry", "node": "2", "message_id": "1"}):
            assert (await visitor.send(HERE, form)).status == 400


async def test_workflow_with_unlisted_dead_steps_links_to_the_redrive_and_can_be_cancelled() -> None:
    async with visited() as visitor:
        await start_failing(visitor.node, 23)
        page = await visitor.get(HERE)
        assert "And 3 more" in page.text
        assert "/dead-letters/fetch-dead" in links(page)
        page = await visitor.send(HERE, page.form(do="cancel"))
        assert (await ask(visitor.node, "GET", f"/v1{HERE}"))["status"] == "cancelled"
        assert [form for form in page.forms if "do" in form] == []


async def test_workflow_page_offers_no_retry_for_a_tolerated_failure() -> None:
    async with visited() as visitor:
        await start_failing(visitor.node, allow_failures=True)
        page = await visitor.get(HERE)
        assert ("failure allowed" in page.text, "Retry" in page.text) == (True, False)


async def test_workflow_page_names_the_queue_that_blocks_it() -> None:
    async with visited() as visitor:
        await ask(visitor.node, "PUT", "/v1/queues/gone", {})
        await start(visitor.node, "w", {"chain": 2}, STEP, STEP | {"queue": "gone"})
        await ask(visitor.node, "DELETE", "/v1/queues/gone")
        await ask(visitor.node, "POST", "/v1/queues/jobs/ack", {"receipts": await receipts(visitor.node, "jobs", 1)})
        visitor.node.client.pass_time(1)
        assert "full, over a quota or missing: gone" in (await visitor.get("/queues/jobs/workflows/w")).text


@pytest.mark.slow
async def test_workflow_list_keeps_its_filter_across_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.console.queues.workflows.PAGE", 2)
    async with visited() as visitor:
        path = "/queues/jobs/workflows"
        for name in "abcd":
            await start(visitor.node, name, STEP)
        await ask(visitor.node, "POST", f"/v1{path}/b/cancel")
        assert path in links(await visitor.get("/queues/jobs"))
        first = await visitor.get(f"{path}?status=running")
        second = await visitor.get(path + html.unescape(re.findall('rel="next" href="(.*?)"', first.source)[0]))
        assert [re.findall(r'/workflows/(\w)"', page.source) for page in (first, second)] == [["d", "c"], ["a"]]
        assert (await visitor.get(f"{path}?status=odd")).status == 400


@pytest.mark.slow
async def test_workflow_is_reached_from_its_steps_and_the_search_only_if_it_has_a_record() -> None:
    async with visited() as visitor:
        await start_failing(visitor.node)
        await ask(visitor.node, "POST", "/v1/queues/fetch-dead/messages/1/retry")
        for path in ("/queues/fetch-dead/messages/2", "/queues/fetch/messages/4"):
            assert HERE in links(await visitor.get(path))
        for text in ("w:images", "w:fetch"):
            assert "1 of 4 steps" in (await visitor.get(f"/search?text={text}")).text
        for key in ("workflow/old/1", "workflow/", "order:jobs", "a:{b} c"):
            await ask(visitor.node, "POST", "/v1/queues/jobs/messages", {"body": "plain", "key": key})
            page = await visitor.get(f"/search?text={key}")
            assert ("plain" in page.text, "a step of" in page.text) == (True, False), key
        page = await visitor.get(f"{LIST}/unknown")
        assert (page.status, "no such workflow" in page.text) == (404, True)


async def test_workflow_pages_follow_the_rights_of_the_key() -> None:
    async with keyed_gateway() as node:
        await start_failing(node)
        make_key(node, "TRIADMINADMINADMIN01", "secret", "admin")
        make_key(node, "TRIVIEWVIEWVIEWVIEW1", "secret", "viewer", "*")
        make_key(node, "TRISHOPSHOPSHOPSHOP1", "secret", "manager", "fetch*")
        admin, viewer, partial = (
            Visitor(node, Authorization=basic(key, "secret"))
            for key in ("TRIADMINADMINADMIN01", "TRIVIEWVIEWVIEWVIEW1", "TRISHOPSHOPSHOPSHOP1")
        )
        page = await viewer.get(HERE)
        assert (page.status, "Retry" in page.text, "Cancel" in page.text) == (200, False, False)
        for action in ("retry", "cancel"):
            assert (await viewer.send(HERE, (await admin.get(HERE)).form(do=action))).status == 403
        assert (await partial.get("/queues/fetch/workflows/w")).status == 403
        for path in ("/queues/fetch-dead/messages/1", "/search?text=w:fetch"):
            page = await partial.get(path)
            assert (page.status, "images" in page.source) == (200, False)
        changes = (await ask(node, "GET", "/v1/audit", **admin.headers))["changes"]
        assert [each for each in changes if each["key"] == "TRISHOPSHOPSHOPSHOP1"] == []


async def test_workflow_steps_are_paged_alike_in_the_console_and_the_command(monkeypatch, capsys) -> None:
    monkeypatch.setattr("trimaran.storage.queries.workflows.LIST_MAX", 4)
    async with visited() as visitor:
        await start_failing(visitor.node, text="get")
        page = await visitor.get(HERE)
        assert "2 get succeeded fetch / 1 3 get get dead fetch-dead / 1 Next" in page.text
        assert ("/queues/fetch/messages/1" in links(page), "?start=4" in page.source) == (True, True)
        assert (
            "fetch-dead / 2 5 unnamed step waiting images ← First page Properties"
            in (await visitor.get(f"{HERE}?start=4")).text
        )
        url = f"http://127.0.0.1:{visitor.node.port}"
        assert await asyncio.to_thread(run, ["workflows", "steps", "w:images", "--start", "1", "--url", url]) == 0
        output = capsys.readouterr()
        assert re.search("4 +get +dead +fetch-dead +2", output.out)
        assert "--start 5" in output.err


async def start_nested(node: Gateway) -> None:
    """Start the workflow `nested` of `jobs`: a step, then a chord with a chain that contains a group."""

    def step(name: str) -> dict:
        return STEP | {"name": name}

    inner = [{"chain": 4}, step("probe"), {"group": 2, "allow_failures": True}, step("encode_360"), step("encode_720")]
    await start(node, "nested", {"chain": 9}, step("fetch"), {"group": 6}, *inner, step("thumbnail"), step("publish"))


def outline(page: Page) -> list[tuple[int, str, str]]:
    """Return each row's node, the initials of the containers around it, and its first two words."""
    rows = re.findall(r'<tr id="node-(\d+)">.*?<div>(.*?)</div>', page.source, re.DOTALL)
    return [
        (int(node), "".join(re.findall(r'<i class="(.)', cell)), " ".join(Page(200, {}, cell).text.split()[:2]))
        for node, cell in rows
    ]


async def test_workflow_page_shows_which_steps_run_in_parallel_on_every_page(monkeypatch) -> None:
    async with visited() as visitor:
        await start_nested(visitor.node)
        rows = outline(await visitor.get("/queues/jobs/workflows/nested"))
        assert rows == [
            (0, "", "In sequence"),
            (1, "c", "fetch"),
            (2, "c", "In parallel"),
            (3, "cg", "In sequence"),
            (4, "cgc", "probe"),
            (5, "cgc", "In parallel"),
            (6, "cgcg", "encode_360"),
            (7, "cgcg", "encode_720"),
            (8, "cg", "thumbnail"),
            (9, "c", "publish"),
        ]
        monkeypatch.setattr("trimaran.storage.queries.workflows.LIST_MAX", 2)
        page = await visitor.get("/queues/jobs/workflows/nested?start=7")
        assert outline(page) == [rows[node] for node in (0, 2, 3, 5, 7, 8)]
        assert "group of 2, failures allowed, continued" in page.text
        found = await ask(visitor.node, "GET", "/v1/queues/jobs/workflows/nested/steps?start=8")
        assert [each["node"] for each in found["steps"]] == [8, 9]
        group = {"node": 2, "kind": "group", "last_node": 8, "members": 2, "allow_failures": False}
        assert found["containers"][1:] == [group]


async def test_workflow_steps_need_all_its_queues_and_hide_other_places() -> None:
    async with keyed_gateway() as node:
        await start_failing(node)
        narrow, wide = "TRINARROWNARROWNARRO", "TRIWIDEWIDEWIDEWIDE1"
        make_key(node, "TRIADMINADMINADMIN01", "secret", "admin")
        make_key(node, narrow, "secret", "viewer", "images")
        make_key(node, wide, "secret", "viewer", "images", "fetch")
        assert (await ask(node, "GET", f"/v1{HERE}/steps", Authorization=basic(narrow, "secret"))).status == 403
        steps = (await ask(node, "GET", f"/v1{HERE}/steps", Authorization=basic(wide, "secret")))["steps"]
        assert [each.get("queue") for each in steps] == ["fetch", None, None, "images"]


async def start_document(node: Gateway, **headers: str) -> None:
    """Start `inv-7` of `jobs`, whose first step continues as a running, a retrying and a ready step in `pages`."""
    split = call("split", document="<b>.pdf")
    nodes = [{"group": 4}, {"chain": 2}, split, call("merge"), wait(delay_ms=7 * 86_400_000)]
    assert (await ask(node, "POST", "/v1/queues/jobs/workflows/inv-7", {"nodes": nodes}, **headers)).status == 200
    run_timers(node)
    (receipt,) = await receipts(node, "jobs")
    reads = [{"group": 3}, *(call("read", "pages", page=page) for page in range(3))]
    await ask(node, "POST", "/v1/queues/jobs/continue", {"receipt": receipt, "nodes": reads})
    run_timers(node)
    running, failing = await receipts(node, "pages", 2)
    note = {"receipts": [running], "lease_ms": 60_000, "notes": {running: "line 40"}}
    await ask(node, "POST", "/v1/queues/pages/extend", note)
    await ask(node, "POST", "/v1/queues/pages/nack", {"receipts": [failing], "reason": "HTTP 429", "delay_ms": 60_000})


async def test_workflow_page_shows_what_each_step_does_and_a_continuation_in_its_place(monkeypatch) -> None:
    async with visited() as visitor:
        await ask(visitor.node, "PUT", "/v1/queues/pages", {})
        await start_document(visitor.node)
        page = await visitor.get("/search?text=inv-7")
        assert [(node, enclosing) for node, enclosing, _ in outline(page)] == [
            *[(0, ""), (1, "g"), (2, "gc"), (5, "gcc")],
            *[(6, "gccg"), (7, "gccg"), (8, "gccg"), (3, "gc"), (4, "g")],
        ]
        for text in (
            'split document="<b>.pdf" continued',
            "read page=0 Progress: line 40 running",
            "HTTP 429 retrying",
            "read page=2 ready",
            "Waits for the signal approval until 2023-11-21",
            "read 0 of 3 succeeded, 3 enqueued",
        ):
            assert text in page.text
        assert 'document="<b>.pdf"' in (await visitor.get("/queues/jobs/workflows")).text
        assert "It waits for the signal approval" in (await visitor.get("/queues/jobs/messages/2")).text
        monkeypatch.setattr("trimaran.storage.queries.workflows.LIST_MAX", 4)
        assert 'href="?start=5#node-5"' in (await visitor.get("/queues/jobs/workflows/inv-7")).source
        assert "the continuation of a step" in (await visitor.get("/queues/jobs/workflows/inv-7?start=6")).text


async def test_workflow_page_sends_a_signal_and_says_what_became_of_it() -> None:
    async with visited() as visitor:
        path = "/queues/jobs/workflows/w"
        await start(visitor.node, "w", {"chain": 2}, wait(), STEP)
        assert (await visitor.get(path)).form(do="signal")["signal"] == "approval"

        async def sent(name: str, value: str, **more: str) -> Page:
            form = (await visitor.get(path)).form(do="signal")
            return await visitor.send(path, form | {"signal": name, "value": value, **more})

        for name, value, field in (("approval", "yes", "value"), ("approval", "NaN", "value"), ("a/b", "1", "signal")):
            page = await sent(name, value)
            assert (page.status, page.invalid) == (400, [field])
        assert "only kept" in (await sent("aproval", "1")).text
        assert "Signal delivered" in (await sent("approval", '"yes"')).text
        assert "nothing has changed" in (await sent("approval", '"yes"')).text
        assert (await sent("approval", "null")).status == 409
        assert "Signal delivered" in (await sent("approval", "null", replace="yes")).text
        assert (await ask(visitor.node, "GET", "/v1/queues/jobs/messages/2/input"))["items"][0]["result"] == "null"


async def test_page_of_a_job_that_has_continued_leads_to_its_workflow() -> None:
    async with visited() as visitor:
        await send(visitor.node, "jobs", "split")
        (receipt,) = await receipts(visitor.node, "jobs")
        await ask(visitor.node, "POST", "/v1/queues/jobs/continue", {"receipt": receipt, "nodes": [{"group": 1}, STEP]})
        for later_ms in (0, 30 * 86_400_000):
            run_timers(visitor.node, later_ms)
            assert "/queues/jobs/workflows/jobs.1" in links(await visitor.get("/queues/jobs/messages/1"))
        assert "1 of 2 steps succeeded" in (await visitor.get("/search?text=jobs.1")).text
