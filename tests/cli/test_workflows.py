"""`trimaran workflows` against a gateway in the same process."""

import asyncio
import json
import re
import time

import pytest

from tests.api.fake_client import gateway
from tests.api.keys import basic, keyed_gateway, make_granted_key
from tests.api.test_pipelines import run_timers, wait
from tests.api.validated_requests import ask, receipts, send
from tests.cli.test_message import node, trimaran
from tests.console.test_workflows import STEP, start, start_document, start_failing
from tests.console.visitor import Visitor
from trimaran.cli.main import run

__all__ = ["node", "trimaran"]
DAY_MS = 86_400_000
pytestmark = pytest.mark.slow


async def test_workflows_are_listed_shown_and_cancelled(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def trimaran(*tokens: str) -> tuple[int, str]:
        code = await asyncio.to_thread(run, ["workflows", *tokens])
        return code, " ".join("".join(capsys.readouterr()).split())

    async def listed(*flags: str) -> str:
        found = json.loads((await trimaran("list", "images", "--json", *flags))[1].partition(" There")[0])
        return "".join(each["workflow"] for each in found["workflows"])

    async with gateway() as node:
        monkeypatch.setenv("TRIMARAN_URL", f"http://127.0.0.1:{node.port}")
        monkeypatch.setenv("COLUMNS", "200")
        await start_failing(node, text="boom\x1b")
        for name in "abc":
            await start(node, name, STEP, queue="images")
        assert "w:images boom\\x1b failed 1 of 4" in (await trimaran("list", "images"))[1]
        assert "No workflows" in (await trimaran("list", "fetch"))[1]
        monkeypatch.setattr("trimaran.cli.workflows.PAGE", 2)
        assert [await listed(), await listed("--limit", "3"), await listed("--status", "failed")] == [
            "cbaw",
            "cba",
            "w",
        ]
        code, output = await trimaran("show", "w:fetch")
        assert (code, "steps.dead 2" in output, "dead fetch-dead 1 boom\\x1b" in output) == (0, True, True)
        assert (await trimaran("show", "unknown:images"))[0] == 1
        for wrong in (("show", "w:"), ("show", ":images"), ("list", "images", "--limit", "0"), ("cancel", "w:images")):
            assert (await trimaran(*wrong))[0] == 2
        assert await listed("--status", "cancelled") == ""
        assert await trimaran("cancel", "w:images", "--yes") == (0, "workflow w:images is cancelled")
        await start(node, "done", {"group": 0}, queue="images")
        assert "had already ended: succeeded" in (await trimaran("cancel", "done:images", "--yes"))[1]
        assert "use app.workflow(id) in Python" in (await trimaran("show", "w:images:3"))[1]
        monkeypatch.setenv("COLUMNS", "80")
        await start(node, "f" * 32, STEP, queue="images", name="shop.tasks.publish")
        assert "f" * 32 + ":images" in (await trimaran("list", "images"))[1]


async def test_workflow_is_found_by_its_id_and_shows_why_it_is_stuck(node, trimaran, monkeypatch) -> None:
    async def output(*tokens: str) -> str:
        code, *texts = await trimaran(*tokens)
        assert code == 0, texts
        return " ".join("".join(texts).split())

    await ask(node, "PUT", "/v1/queues/pages", {})
    await start_document(node)
    for command in (("find", "inv-7"), ("find", "inv-7:pages"), ("workflows", "list", "jobs")):
        assert re.search(r'inv-7:jobs running 1 of 6 \S+ document="<b>.pdf"', await output(*command))
    assert (await trimaran("find", "inv-7:other"))[0] == 1
    listed = await output("workflows", "steps", "inv-7")
    assert re.findall(r"\d (split|read|merge|approval) (\w+)", listed) == [
        *[("split", "continued"), ("read", "running"), ("read", "retrying"), ("read", "ready")],
        *[("merge", "waiting"), ("approval", "waiting")],
    ]
    row = "6\tread\tenqueued\tpages\t1\tpage=0\tline 40\t-\trunning\n"
    assert row in (await trimaran("workflows", "steps", "inv-7", "--tsv"))[1]
    monkeypatch.setattr("trimaran.storage.queries.workflows.LIST_MAX", 2)
    await ask(node, "POST", "/v1/queues/pages/pause")
    shown = await output("workflows", "show", "inv-7")
    for text in ("page=1 - HTTP 429", "page=0 line 40", "signal approval until 2023-11-21", "in pages wait: paused"):
        assert text in shown
    assert "task total waiting enqueued succeeded" in shown
    assert "read 3 0 3 0" in shown
    await start(node, "idle", STEP)
    assert "no consumer is asking" in await output("workflows", "show", "idle")
    code, _, error = await trimaran("workflows", "show", "inv-8")
    assert (code, "no workflow" in error) == (1, True)


async def test_producer_signals_and_cancels_only_its_own_workflow(monkeypatch, capsys) -> None:
    async def workflows(letter: str, *tokens: str) -> tuple[int, str]:
        monkeypatch.setenv("TRIMARAN_KEY", f"{letter * 20}:{'s' * 40}")
        code = await asyncio.to_thread(run, ["workflows", *tokens, "--url", f"http://127.0.0.1:{node.port}"])
        return code, "".join(capsys.readouterr())

    async with keyed_gateway() as node:
        for queue in ("jobs", "pages"):
            await ask(node, "PUT", f"/v1/queues/{queue}", {})
        for letter, grant in {"A": "admin:*", "B": "producer:jobs", "C": "producer:*"}.items():
            make_granted_key(node, letter * 20, "s" * 40, grant)
        node.http.headers["Authorization"] = basic("A" * 20, "s" * 40)
        await start_document(node, Authorization=basic("B" * 20, "s" * 40))
        for tokens in (("signal", "inv-7", "approval", "true"), ("cancel", "inv-7", "--yes")):
            assert (await workflows("C", *tokens))[0] == 1
        for tokens, code, text in (
            (("show", "inv-7"), 0, "HTTP 429"),
            (("signal", "inv-7", "approval", "yes"), 2, "double quotes"),
            (("signal", "inv-7", "approval", "NaN"), 2, "not JSON"),
            (("signal", "inv-7", "..", "1"), 2, "signal's name"),
            (("signal", "inv-7", "aproval", "-5"), 0, "only kept"),
            (("signal", "inv-7", "large", "9" * 30), 0, "only kept"),
            (("signal", "inv-7", "approval", '"yes"'), 0, "inv-7 is delivered"),
            (("signal", "inv-7", "approval", '"yes"'), 0, "was sent before"),
            (("signal", "inv-7", "approval", "null"), 1, "another value"),
            (("signal", "inv-7", "approval", "null", "--replace"), 0, "inv-7 is delivered"),
            (("cancel", "inv-7", "--yes"), 0, "is cancelled"),
        ):
            found = await workflows("B", *tokens)
            assert (found[0], text in found[1]) == (code, True), found


async def test_job_that_has_continued_names_its_workflow(node, trimaran) -> None:
    await send(node, "jobs", "split")
    (receipt,) = await receipts(node, "jobs")
    await ask(node, "POST", "/v1/queues/jobs/continue", {"receipt": receipt, "nodes": [{"group": 1}, STEP]})
    for command in ("show", "why", "history", "await"):
        _, *texts = await trimaran("message", command, "jobs", "1")
        assert "trimaran workflows show jobs.1:jobs" in "".join(texts)
    assert (await trimaran("workflows", "show", "jobs.1"))[0] == 0


@pytest.mark.parametrize(
    ("queue", "settings"),
    [
        ("jobs", {"age_warning_ms": 60_000, "retention_ms": 3_600_000}),
        ("jobs", {"delete_unused_after_ms": 3_600_000}),
        ("jobs.fifo", {"fifo": True, "age_warning_ms": 60_000}),
    ],
)
async def test_wait_for_a_signal_is_no_problem_for_days(node, trimaran, queue, settings) -> None:
    node.client.now_ms = time.time_ns() // 1_000_000 - 5 * DAY_MS
    for name, values in ((queue, settings), ("later", {})):
        assert (await ask(node, "PUT", f"/v1/queues/{name}", values)).status < 300
    step = {"message": {"body": "x", "group": "tenant"}}
    await start(node, "w", {"chain": 3}, step, wait(), STEP | {"queue": "later"}, queue=queue)
    await ask(node, "POST", f"/v1/queues/{queue}/ack", {"receipts": await receipts(node, queue)})
    for _ in range(20):
        run_timers(node, DAY_MS // 4)
    assert [each for each in (await ask(node, "GET", "/v1/problems"))["problems"] if "queue" in each] == []
    assert 'class="problem' not in (await Visitor(node).get(f"/queues/{queue}")).source
    for name in (queue, "later"):
        code, _, error = await trimaran("queues", "wait", name, "--timeout", "0")
        assert (code, f"workflow w:{queue} waits for the signal approval" in error) == (7, True)
    assert "is delivered" in (await trimaran("workflows", "signal", "w", "approval", "true"))[1]
    run_timers(node)
    assert [each for each in (await ask(node, "GET", "/v1/problems"))["problems"] if "queue" in each] == []
    assert len(await receipts(node, "later")) == 1
