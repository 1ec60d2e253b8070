"""What support staff do with pushed messages: find them by id, read failed responses, and retry them."""

import asyncio
import base64

import pytest
from aiohttp import web

from tests.api.keys import basic
from tests.api.validated_requests import ask
from tests.console.html_forms import button
from tests.console.visitor import Visitor
from trimaran import AsyncClient
from trimaran.api.push.failed_responses import PREFIX
from trimaran.cli.main import run
from trimaran.storage.records import decode_note

HOUR = {"kind": "fixed", "base_ms": 3_600_000}
MARKUP = "<marquee>\x1b[31mhush"


async def found(node, webhook_id, queue=""):
    messages = (await node.ok("GET", f"/v1/search?text={webhook_id}" + (queue and f"&queue={queue}")))["messages"]
    return [(each["queue"], each["message_id"], each["state"]) for each in messages]


@pytest.mark.slow
async def test_webhook_id_outlasts_dead_letter_queues_redrives_and_edits(node, hook):
    hook.respond = lambda *_: 422
    for name in ("dead", "other"):
        await node.ok("PUT", f"/v1/queues/{name}", {})
    await node.target(hook.url, settings={"attempts_max": 1, "dead_letter_queue": "dead"})
    await node.send("a", "b", "c")
    await node.until("dead", ready=3)
    await node.ok("PATCH", "/v1/queues/dead/messages/2", {"priority": 1})
    await node.ok("POST", "/v1/queues/dead/messages/2/retry")
    await hook.wait_for(4)
    await node.until("dead", ready=3)
    await node.ok("POST", "/v1/queues/dead/redrive", {})
    await hook.wait_for(7)
    await node.until("dead", ready=3)
    await node.ok("POST", "/v1/queues/dead/redrive", {"to": "other"})
    await node.until("other", ready=3)
    hook.respond = lambda *_: 200
    await node.target(hook.url, "other")
    await hook.wait_for(10)
    assert len({(each.body, each.headers["webhook-id"]) for each in hook.posts}) == 3
    assert len({each.headers["webhook-id"] for each in hook.posts}) == 3


@pytest.mark.parametrize("history_ms", [0, 600_000])
async def test_message_is_found_by_its_webhook_id(node, hook, history_ms):
    hook.respond = lambda _, post: 200 if post.body == b"good" else 422
    await node.ok("PUT", "/v1/queues/dead", {})
    await node.target(hook.url, settings={"attempts_max": 1, "dead_letter_queue": "dead", "history_ms": history_ms})
    await node.send("good")
    await node.drained()
    await node.send("bad")
    await node.until("dead", ready=1)
    good, bad = (each.headers["webhook-id"] for each in hook.posts)
    assert await found(node, good) == [("jobs", 1, "gone")] * bool(history_ms)
    assert await found(node, bad) == await found(node, bad.upper(), "dead") == [("dead", 1, "ready")]
    assert await found(node, bad, "jobs") == [("jobs", 2, "gone")]
    for path in ("dead/messages/1", "dead/messages/1/history", "jobs/messages/2/history"):
        assert (await node.ok("GET", f"/v1/queues/{path}"))["webhook_id"] == bad
    async with node.http.get(f"/console/search?text={bad}") as page:
        assert (page.url.path, bad in await page.text()) == ("/console/queues/dead/messages/1", True)
    admin = await node.ok("POST", "/v1/keys", {"roles": ["admin"]})
    for key, expected in (({"roles": ["viewer"], "queues": ["jobs"]}, ["jobs"]), ({"roles": ["monitor"]}, [])):
        key = await node.ok("POST", "/v1/keys", key, Authorization=basic(admin["id"], admin["secret"]))
        seen = await node.ok("GET", f"/v1/search?text={bad}", Authorization=basic(key["id"], key["secret"]))
        assert [each["queue"] for each in seen["messages"]] == expected


@pytest.mark.slow
async def test_message_deep_in_a_backlog_is_found_by_its_webhook_id(node, hook):
    await node.target(hook.url, settings={"paused": True})
    for _ in range(3):
        await node.send(*range(1000))
    assert await found(node, (await node.ok("GET", "/v1/queues/jobs/messages/2999"))["webhook_id"]) == [
        ("jobs", 2999, "ready")
    ]


@pytest.mark.parametrize("node", [{}, {"push_response_bytes": len(MARKUP)}], indirect=True)
async def test_failed_response_is_shown_only_if_allowed_and_stays_encrypted_text(node, hook, capsys):
    hook.respond = lambda *_: web.Response(status=422, text=f"{MARKUP}, and the rest")
    await node.ok("PUT", "/v1/queues/dead", {})
    await node.target(hook.url, settings={"attempts_max": 1, "dead_letter_queue": "dead"})
    await node.send("x")
    await node.until("dead", ready=1)
    shown, history = MARKUP if node.response_bytes else None, "/v1/queues/jobs/messages/1/history"
    assert (await node.ok("GET", history)).get("failed_response", {}).get("body") == shown
    assert (await node.ok("POST", "/v1/queues/jobs/push/test", {})).get("response") == shown
    assert "note" not in await node.ok("GET", "/v1/queues/jobs/await?message_id=1")
    assert (await node.ok("GET", history.replace("jobs", "dead"))).get("failed_response", {}).get("body") == shown
    notes = [decode_note(record).text for _, record in node.shard._store.scan(b"N")]
    assert [b"hush" in base64.b64decode(each.removeprefix(PREFIX)) for each in notes] == [False] * bool(shown)
    assert "hush" not in str(list(node.shard._store.scan(b"")))
    visitor = Visitor(node)
    trial = await visitor.send("/queues/jobs/push", (await visitor.get("/queues/jobs/push")).form(do="test"))
    for page in (trial, await visitor.get("/queues/dead/messages/1")):
        assert ("hush" in page.text, "<marquee" in page.source) == (bool(shown), False)
    for command in (("push", "test", "jobs"), ("message", "history", "jobs", "1")):
        await asyncio.to_thread(run, (*command, "--url", f"http://127.0.0.1:{node.port}"))
        printed = capsys.readouterr().out
        assert ("hush" in printed, "\x1b" in printed) == (bool(shown), False)
    admin = await node.ok("POST", "/v1/keys", {"roles": ["admin"]})
    key = await node.ok("POST", "/v1/keys", {"roles": ["viewer"]}, Authorization=basic(admin["id"], admin["secret"]))
    assert "failed_response" not in await node.ok("GET", history, Authorization=basic(key["id"], key["secret"]))


@pytest.mark.extended
async def test_retry_now_retries_each_waiting_message_once_and_no_delayed_send(node, hook):
    hook.respond = lambda *_: 422
    await node.target(hook.url, settings={"backoff": HOUR}, concurrency=50)
    await node.send(*range(600), {"body": "later", "delay_ms": 600_000})
    await node.until(delayed=601)
    await node.ok("PATCH", "/v1/queues/jobs/messages/1", {"delay_ms": 600_000})
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        assert await client.queue("jobs").retry_now() == 599
    await hook.wait_for(1199)
    await node.until(delayed=601)
    counts = []
    for _ in range(2):
        await node.shard.advance_time(1, [])
        counts.append((await node.ok("POST", "/v1/queues/jobs/retry-now", **{"Idempotency-Key": "k"}))["retried"])
        await hook.wait_for(1798)
        await node.until(delayed=601)
    assert counts == [599, 599]
    hook.respond = lambda *_: 200
    visitor = Visitor(node)
    preview = await button(await visitor.get("/queues/jobs/push"), "Retry all now").press(visitor)
    await button(preview, "Retry 599").press(visitor)
    await node.until(ready=0, leased=0, delayed=2)
    assert [each.headers["trimaran-attempt"] for each in hook.posts] == ["1"] * 600 + sorted("234" * 599)
    assert (await ask(node, "POST", "/v1/queues/none/retry-now")).status == 404
