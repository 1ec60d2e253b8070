"""Deliveries by a pusher: signatures, failures, order and limits."""

import asyncio
import base64

import pytest
from aiohttp import web
from standardwebhooks import Webhook

from tests.push.receiver import hang, receiver
from tests.waiting import eventually
from trimaran.api.access.sealing import make
from trimaran.api.push import jobs
from trimaran.api.push.allow_list import Refusal
from trimaran.api.push.capacity import Capacity
from trimaran.api.push.stored_targets import UNREADABLE

pytestmark = pytest.mark.slow

TEXT = "text/plain; charset=utf-8"
TRACE = f"00-{'a' * 32}-{'b' * 16}-01"


async def barrier(node):
    """Deliver a message of another queue. A request that was possible before this has been sent afterwards."""
    async with receiver() as other:
        await node.target(other.url, "z-barrier")
        await node.send("x", queue="z-barrier")
        await node.drained("z-barrier")
    await node.ok("DELETE", "/v1/queues/z-barrier")


@pytest.mark.parametrize(
    ("body", "content_type"),
    [("", TEXT), ("7", TEXT), ("\0🚢", TEXT), (' {"a": 1.10}', "application/json"), ("[" * 2**20, TEXT)],
    ids=["empty", "one byte", "unicode", "JSON", "largest"],
)
async def test_body_arrives_unchanged_and_signed(node, hook, body, content_type):
    secret = await node.target(hook.url, headers={"Authorization": "Bearer x"})
    await node.send(body)
    await node.drained()
    (post,) = hook.posts
    Webhook(secret).verify(post.body, dict(post.headers), json_parse=False)
    assert (post.body.decode(), post.headers["Content-Type"], post.headers["Authorization"]) == (
        body,
        content_type,
        "Bearer x",
    )
    await node.stop_pusher()
    assert (node.pusher.capacity.requests, node.pusher.capacity.bytes) == (0, 0)


async def test_format_message_carries_bytes_and_attributes(node, hook):
    secret, data = await node.target(hook.url, format="message"), bytes(range(256))
    attributes = {"n": 1, "traceparent": TRACE, "tracestate": "a\r\nX: y"}
    await node.send(message := {"body_base64": base64.b64encode(data).decode(), "attributes": attributes, "group": "g"})
    post = await hook.wait_for(1)
    assert Webhook(secret).verify(post.body, dict(post.headers)).items() > (message | {"queue": "jobs"}).items()
    assert (post.headers["traceparent"], post.headers.get("tracestate")) == (TRACE, None)
    await node.ok("PUT", "/v1/queues/jobs/push", {"format": "body"})
    await node.send(message)
    post = await hook.wait_for(2)
    assert (post.body, post.headers["Content-Type"]) == (data, "application/octet-stream")


async def test_retries_back_off_keep_their_id_and_are_in_the_history(node, hook):
    statuses = iter([404, 500, 201])
    hook.respond = lambda *_: next(statuses)
    await node.target(hook.url, settings={"backoff": None, "history_ms": 3_600_000})
    sent = await node.sqs("SendMessage", QueueUrl="jobs", MessageBody="x")
    for count, delay_s in ((1, 5), (2, 10)):
        await hook.wait_for(count)
        await node.until(delayed=1)
        assert 0 < node.shard.next_due_s(["jobs"]) <= delay_s
        await node.shard.advance_time(delay_s, [])
    await node.drained()
    assert [(each.headers["webhook-id"], each.headers["trimaran-attempt"]) for each in hook.posts] == [
        (sent["MessageId"], attempt) for attempt in "123"
    ]
    async with node.http.get("/console/queues/jobs/messages/1") as page:
        text = await page.text()
    assert all(f"HTTP {status}" in text for status in (404, 500, 201)), text


async def test_outage_keeps_the_attempts_and_raises_a_problem_until_it_ends(node, hook):
    hook.respond = lambda *_: 503
    await node.target(hook.url, settings={"attempts_max": 3})
    await node.send(*range(10))
    await node.until("jobs/push", state="probing")
    await node.restart_pusher()
    await node.shard.advance_time(15, [])
    await hook.wait_for(40)
    assert "HTTP 503" in (await node.problems())["push-failing"]["what"]
    async with node.http.get("/metrics") as metrics:
        assert 'trimaran_push_failing{queue="jobs"} 1' in await metrics.text()
    hook.respond = lambda *_: 200
    await node.drained(dead=0)
    await node.until("jobs/push", state="active", reason=None, since=None)
    assert "push-failing" not in await node.problems()


@pytest.mark.parametrize("fifo", [False, True])
async def test_run_of_bad_messages_ends_as_dead_letters(node, hook, fifo):
    hook.respond = lambda _, post: 500 if int(post.body) < 8 else 200
    await node.target(hook.url, settings={"attempts_max": 2, "fifo": fifo}, concurrency=1)
    await node.send(*({"body": str(number)} | ({"group": "g"} if fifo else {}) for number in range(10)))
    await node.drained(dead=8)
    attempts = {(int(post.body), post.headers["trimaran-attempt"]) for post in hook.posts}  # a probe may repeat one
    assert attempts == {(number, "1") for number in range(10)} | {(number, "2") for number in range(8)}


@pytest.mark.parametrize(("status", "state"), [(429, "throttled"), (503, "throttled"), (410, "disabled")])
async def test_retry_after_and_410_stop_every_pusher_and_use_no_attempt(node, hook, status, state):
    hook.respond = lambda *_: web.Response(status=status, headers={"Retry-After": "600"})
    await node.target(hook.url, settings={"attempts_max": 1}, concurrency=1)
    await node.send("a", "b")
    await node.until("jobs/push", state=state)
    await node.ok("POST", "/v1/queues/jobs/push/rotate-secret")
    await node.ok("PATCH", "/v1/queues/jobs", {"history_ms": 1000})
    await node.restart_pusher()
    await barrier(node)
    assert len(hook.posts) == 1
    hook.respond = lambda *_: 200
    await node.ok("POST", "/v1/queues/jobs/push/resume")
    await node.shard.advance_time(10, [])
    await node.drained()


@pytest.mark.parametrize("fifo", [False, True])
async def test_retries_of_bad_messages_do_not_starve_a_good_one(node, hook, fifo):
    hook.respond = lambda _, post: 200 if post.body == b"good" else 500
    await node.target(hook.url, settings={"fifo": fifo}, concurrency=50)
    await node.send(*({"body": "bad"} | ({"group": str(number)} if fifo else {}) for number in range(30)))
    await node.until("jobs/push", state="probing")
    await node.send({"body": "good", "group": "last"})
    await node.until(bytes=30 * len("bad"))


async def test_hanging_requests_count_for_their_url_but_not_for_a_new_one(node, hook):
    hook.respond = hang
    await node.target(hook.url, concurrency=2, timeout_ms=600_000)
    await node.send(*range(5))
    await hook.wait_for(2)
    await node.ok("POST", "/v1/queues/jobs/push/rotate-secret")
    await barrier(node)
    async with receiver() as other:
        await node.ok("PUT", "/v1/queues/jobs/push", {"url": other.url})
        await other.wait_for(3)
    assert len(hook.posts) == 2


@pytest.mark.parametrize("response", [b"204 No Content\r\n\r\nok", b"200 OK\r\nContent-Length: 1\r\n\r\n\xc3\xa4"])
async def test_2xx_with_a_misframed_body_is_a_delivery(node, hook, response):
    async def respond(request, post):
        request.transport.write(b"HTTP/1.1 " + response)
        await hang(request, post)

    hook.respond = respond
    await node.target(hook.url, settings={"attempts_max": 1}, concurrency=1)
    await node.send("a", "b")
    await node.drained()
    assert len(hook.posts) == 2


async def test_deliveries_continue_after_retry_after(node, hook):
    hook.respond = lambda *_: 200 if hook.posts[1:] else web.Response(status=429, headers={"Retry-After": "0.3"})
    await node.target(hook.url, concurrency=1)
    await node.send("a", "b")
    await node.drained()
    assert hook.posts[1].at_s - hook.posts[0].at_s >= 0.3


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 10),
        ({"single_active": True}, 10),
        ({"paused": True}, 0),
        ({"concurrency_max": 4}, 4),
        ({"rate": {"messages": 2, "per_ms": 3_600_000}}, 2),
        ({"fifo": True}, 3),
        ({"group_concurrency_max": 2}, 6),
    ],
)
async def test_limits_hold_and_nothing_is_leased_in_advance(node, hook, settings, expected):
    hook.respond = hang
    await node.target(hook.url, settings=settings, timeout_ms=600_000)
    await node.send(*({"body": "x", "group": f"g{number // 10}"} for number in range(30)))
    await node.until(leased=expected)
    await barrier(node)
    assert (len(hook.posts), (await node.until())["leased"]) == (expected, expected)


async def test_hanging_endpoints_do_not_stall_another(node, hook):
    node.pusher.capacity, hook.respond = Capacity(requests_max=20), hang
    for number in range(5):
        await node.target(hook.url, f"slow{number}", concurrency=500, timeout_ms=600_000)
        await node.send(*range(50), queue=f"slow{number}")
        await hook.wait_for(10 + number)
    await barrier(node)
    assert len(hook.posts) == 14


async def test_outdated_pusher_gets_no_message_after_a_change(node, hook):
    await node.target(hook.url)
    await node.target(hook.url, "other")
    await barrier(node)
    node.following.cancel()
    await node.ok("DELETE", "/v1/queues/jobs/push")
    await node.send("kept")
    await node.send("posted", queue="other")
    await node.drained("other")
    assert ([each.body for each in hook.posts], (await node.until())["ready"]) == ([b"posted"], 1)


async def test_message_is_not_posted_if_its_lease_could_end_first(node, hook, monkeypatch):
    monkeypatch.setattr(jobs, "START_WITHIN_S", -1)
    await node.target(hook.url, settings={"attempts_max": 1})
    await node.send("x")

    async def is_recorded():
        return "no request was sent" in str(await node.ok("GET", "/v1/queues/jobs/messages/1/history"))

    await eventually(is_recorded)
    assert not hook.posts
    monkeypatch.setattr(jobs, "START_WITHIN_S", 7)
    await node.drained()


async def test_stopping_pusher_finishes_or_returns_its_requests(node, hook):
    release = asyncio.Event()

    async def respond(request, post):
        await release.wait()
        return 200

    hook.respond = respond
    await node.target(hook.url, settings={"attempts_max": 1, "fifo": True}, timeout_ms=600_000)
    await node.send({"body": "x", "group": "g"})
    await hook.wait_for(1)
    await node.restart_pusher()
    await node.until(delayed=1, dead=0)
    await node.shard.advance_time(600, [])
    await hook.wait_for(2)
    asyncio.get_running_loop().call_soon(release.set)
    await node.stop_pusher(grace_s=60)
    await node.drained()


async def test_narrowed_allow_list_blocks_an_existing_target_and_loses_nothing(node, hook):
    await node.restart_pusher(allow="public")
    await node.target(hook.url, settings={"attempts_max": 1})
    await node.send(*range(20))
    await node.until("jobs/push", state="probing", reason=Refusal.NOT_LISTED.value)
    assert not hook.posts
    await node.restart_pusher()
    await node.drained()


async def test_target_of_a_lost_seal_key_is_reported_and_can_be_set_again(node, hook):
    await node.target(hook.url, settings={"attempts_max": 1}, concurrency=3)
    node.seal_key.unlink()
    make(node.seal_key)
    await node.restart_pusher()
    await node.send("{}")
    await node.until("jobs/push", url=None, reason=UNREADABLE)
    assert (await node.problems())["push-failing"]["command"] == "trimaran push set jobs URL"
    again = await node.ok("PUT", "/v1/queues/jobs/push", {"url": hook.url})
    post = await hook.wait_for(1)
    assert (Webhook(again["secret"]).verify(post.body, dict(post.headers)), again["concurrency"]) == ({}, 3)


@pytest.mark.parametrize(
    ("given", "sent"), [("application/xml; a=b", "application/xml; a=b"), ("a/b\r\nX: y", TEXT), (7, TEXT)]
)
async def test_content_type_and_cloud_event_headers_are_those_of_the_message(node, hook, given, sent):
    await node.target(hook.url)
    attributes = {"content-type": given, "ce-specversion": "1.0", "ce-subject": '"ä" 5%\n', "ce-X y": "z"}
    await node.send({"body": "<a/>", "attributes": attributes})
    headers = (await hook.wait_for(1)).headers
    assert {name.lower(): text for name, text in headers.items() if name.lower() in attributes} == {
        "content-type": sent,
        "ce-specversion": "1.0",
        "ce-subject": "%22%C3%A4%22%205%25%0A",
    }


@pytest.mark.parametrize(
    ("message", "attributes", "sent"),
    [
        ({"body": "{}"}, {"content-type": "image/png"}, "application/json"),
        ({"body": "{}"}, {"content-type": "application/cloudevents+json"}, "application/cloudevents+json"),
        ({"body": "{}"}, {"content-type": "text/plain", "ce-specversion": "1.0"}, "text/plain"),
        ({"body": "{}"}, {"content-type": "text/plain"}, "text/plain"),
        ({"body": "[1]"}, {"content-type": "Text/CSV"}, "Text/CSV"),
        ({"body": "{}"}, {"content-type": "text/plain; implied=true"}, "application/json"),
        ({"body": "[INFO]"}, {"content-type": "text/plain; implied=true"}, TEXT),
        ({"body": "<a/>"}, {"content-type": "text/xml"}, "text/xml"),
        ({"body_base64": "/w=="}, {"content-type": "image/png"}, "image/png"),
    ],
)
async def test_content_type_attribute_is_used_unless_it_contradicts_a_json_body(node, hook, message, attributes, sent):
    await node.target(hook.url)
    await node.send(message | {"attributes": attributes})
    assert (await hook.wait_for(1)).headers["Content-Type"] == sent


async def test_retry_after_of_another_status_delays_only_its_message(node, hook):
    hook.respond = lambda _, post: web.Response(status=500, headers={"Retry-After": "600"}) if post.body else 200
    await node.target(hook.url, concurrency=1)
    await node.send("late", "")
    await node.until(ready=0, leased=0, delayed=1)
    assert 500 < node.shard.next_due_s(["jobs"]) <= 600
