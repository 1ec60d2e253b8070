"""The pages for charts, the cluster, access keys and first steps."""

import re
import shlex
from html import unescape

import pytest

from tests.api.keys import basic, keyed_gateway
from tests.api.recorded import Recorded
from tests.api.validated_requests import ask, send
from tests.console.test_pages import HOSTILE, WIRE_BYTES_MAX, files_wire_bytes
from tests.console.visitor import Visitor, links, visited
from trimaran.api.native.overview import flow
from trimaran.api.native.overview.flow_history import ALL_QUEUES, series_of
from trimaran.api.native.problems import report as problems
from trimaran.cluster.client.audit_files import AuditFiles
from trimaran.cluster.network.wire import LocalReadResponse
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.storage.operations.queues import ListQueues, QueueList
from trimaran.storage.operations.refusals import Refused


@pytest.mark.slow
async def test_charts_render_without_javascript_and_show_gaps(recorded: Recorded) -> None:
    visitor = Visitor(recorded.node)
    assert "No samples in this time range" in (await visitor.get("/queues/jobs/flow")).text
    await recorded.step(sent=100)
    await recorded.step(acked=50)
    recorded.node.client.trouble = "away"
    for _ in range(5):
        await recorded.step()
    recorded.node.client.trouble = None
    await recorded.step()
    await recorded.step(acked=10)
    for path in ("", "/queues/jobs/flow"):
        assert '<path d="M547,0 553,50h0M600,60h0"/>' in (await visitor.get(path)).source, "100, 50, a gap, and 40"
    assert "out per second 1 time to drain 40 s" in (await visitor.get("/queues/jobs")).text
    await ask(recorded.node, "PUT", "/v1/queues/idle", {})
    page = await visitor.get("/queues?sort=out&down=1")
    assert page.text.index("0 1 40 s") < page.text.index("idle")
    assert page.source.count('class="spark"') == 1


@pytest.mark.extended
async def test_full_pages_stay_within_the_size_budget(recorded: Recorded) -> None:
    node = recorded.node
    for number in range(120):
        await ask(node, "PUT", f"/v1/queues/{number:080}", {})
        await send(node, f"{number:080}", "x")
    listed = (await node.client.read_local(ListQueues(), timeout_ms=1)).outcome
    assert isinstance(listed, QueueList)
    series = [ALL_QUEUES, *map(series_of, listed.queues)]
    for ago_s in (*range(3 * 86_400, 900, -900), *range(900, -1, -10)):
        drawn = series if ago_s <= 900 else [ALL_QUEUES, series[-1]]  # the last is jobs
        measured = (12_345, 23_456, 1_000_000 + 7919 * ago_s % 999_983, 12_345)
        await recorded.history.add(flow.now_s() - ago_s, 10_000, dict.fromkeys(drawn, measured))
    files_bytes = await files_wire_bytes(Visitor(node))
    for path in ("?span=3d", "/queues", "/queues/jobs/flow?span=3d"):
        page = await Visitor(node).get(path)
        assert 20_000 < len(page.source.encode()) < WIRE_BYTES_MAX - files_bytes, path


async def test_pages_open_without_the_chart_history(recorded: Recorded) -> None:
    recorded.path.mkdir()
    for path in ("/queues", "", "/queues/jobs/flow"):
        page = await Visitor(recorded.node).get(path)
        assert page.status == 200
    assert "chart history is unavailable" in page.text


async def test_pages_open_on_a_damaged_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    async def damaged(*_: object, **__: object) -> LocalReadResponse:
        return LocalReadResponse(1, Refused(REPLICA_DAMAGED), b"", 0, None)

    async with visited() as visitor:
        monkeypatch.setattr(visitor.node.client, "read_local", damaged)
        for path, status in (("", 200), ("/queues/jobs/flow", 200), ("/queues", 503), ("/search?text=x", 503)):
            page = await visitor.get(path)
            assert (page.status, "damaged" in page.text) == (status, True), path


async def test_queue_page_shows_its_problem_beyond_the_list_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(problems, "PER_CODE_MAX", 0)
    async with visited() as visitor:
        await send(visitor.node, "jobs", "x")
        assert "no consumer is receiving" in (await visitor.get("/queues/jobs")).text


async def test_content_search_highlights_and_escapes_matches() -> None:
    async with visited() as visitor:
        await send(visitor.node, "jobs", "hay", HOSTILE)
        page = await visitor.get("/queues/jobs?containing=<IMG")
        assert "<mark>&lt;img</mark>" in page.source
        assert ("hay" in page.text, "img" in page.tags, page.tags.count("script")) == (False, False, 1)


async def test_membership_changes_work_and_are_audited() -> None:
    async with visited() as visitor:
        page = await visitor.get("/cluster")
        assert "safe to stop no" in page.text
        assert "disk used 412 MiB disk free 87 GiB memory 164 MiB" in page.text
        assert "Scrub started" in (await visitor.send("/cluster", page.form(do="scrub"))).text
        await visitor.send("/cluster", page.form(do="add") | {"member": "n4", "address": "127.0.0.1:9"})
        await visitor.send("/cluster", {"do": "remove", "member": "n2"})
        for name in ("", "..", "a/b", "{x}"):
            assert (await visitor.send("/cluster", {"do": "remove", "member": name})).status == 400
        assert visitor.node.client.changed == [("add", "n4", "127.0.0.1:9"), ("remove", "n2", "")]
        assert "remove member n2 done" in (await visitor.get("/changes")).text


@pytest.mark.slow
async def test_keys_are_created_shown_once_and_revoked_without_a_lockout() -> None:
    async with keyed_gateway() as node:
        first = await Visitor(node).send("/access", (await Visitor(node).get("/access")).form(do="create"))
        admin = Visitor(node, Cookie=first.headers["Set-Cookie"].partition(";")[0])
        form = (await admin.get("/access")).form(do="create") | {"manager": "yes", "queues": "a-*, b", "note": HOSTILE}
        ((key_id, secret),) = re.findall(r"KEY=(\w+):(\w+)", (await admin.send("/access", form)).text)
        manager = Visitor(node, Authorization=basic(key_id, secret))
        assert "queues/a-hello" in (await manager.get("/first-steps")).text
        assert (await manager.get("/access")).status == 403
        assert (await manager.send("/access", form | {"admin": "yes", "queues": "*"})).status == 403
        assert (await manager.send("/cluster", {"do": "remove", "member": "n1"})).status == 403
        page = await admin.get("/access?for=a-7")
        assert (page.text.count("Revoke…"), secret in page.source, "img" in page.tags) == (1, False, False)
        path = f"/access/{key_id}/revoke"
        assert path in links(page)
        await admin.send(path, (await admin.get(path)).form(do="revoke"))
        assert (await manager.get("")).status == 401


async def test_first_steps_work_as_written_and_are_ticked_off() -> None:
    async with visited() as visitor:
        commands, receipt = re.findall(r">(curl .*)</pre>", (await visitor.get("/first-steps")).source), ""
        assert len(commands) == 4
        for number, command in enumerate(commands, 1):
            *flags, url, _, body = shlex.split(unescape(command).replace("RECEIPT", receipt))
            path = url.removeprefix(f"http://127.0.0.1:{visitor.node.port}")
            value = await ask(visitor.node, "PUT" if "PUT" in flags else "POST", path, body.encode())
            receipt = value["messages"][0]["receipt"] if path.endswith("receive") else ""
            assert (await visitor.get("/first-steps")).text.count("✓") == number


async def test_queue_whose_messages_all_expire_is_not_called_steady(
    recorded: Recorded, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = recorded.node
    monkeypatch.setattr("time.time_ns", lambda: node.client.now_ms * 10**6)
    await ask(node, "PATCH", "/v1/queues/jobs", {"retention_ms": 60_000})
    for _ in range(16):
        node.client.pass_time(0)
        await recorded.step(sent=5)
    for is_reported in (True, False):
        temporary = {"delete_unused_after_ms": 0 if is_reported else 3_600_000}
        await ask(node, "PATCH", "/v1/queues/jobs?confirm=true", temporary)
        for path in ("/queues", "/queues/jobs", "/queues/jobs/flow", "/queues/jobs/consumers"):
            text = (await Visitor(node).get(path)).text
            assert ("losing messages" in text, "steady" in text) == (is_reported, not is_reported), path


async def test_audit_search_names_the_removed_nodes_whose_records_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AuditFiles, "lost", lambda _: ["gone-node"])
    async with visited() as visitor:
        assert "gone-node" in (await visitor.get("/changes?containing=nothing")).text
