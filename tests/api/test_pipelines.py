"""The routes for chosen ids, continuations, signals and progress, and the rights of a workflow's sender."""

import json

import pytest

from tests.api.fake_client import gateway
from tests.api.keys import basic, keyed_gateway, make_granted_key
from tests.api.validated_requests import ask, receipts, send
from trimaran.storage.limits import TIMER_STEPS_MAX
from trimaran.storage.operations.timers import RunTimers

JOBS, PAGES = "/v1/queues/jobs", "/v1/queues/pages"
PATH = JOBS + "/workflows/w"


def call(task, queue="jobs", **arguments):
    return {"queue": queue, "name": task, "message": {"body": json.dumps({"task": task, "arguments": arguments})}}


def wait(name="approval", **message):
    return {"signal": name, "message": {"body": "timed out", **message}}


def pages(count):
    return [{"group": count}, *(call("read", "pages", page=page) for page in range(count))]


def run_timers(node, after_ms=0):
    node.client.now_ms += after_ms
    while node.client._apply(RunTimers(TIMER_STEPS_MAX)).outcome.steps:
        pass


async def create_queues(node):
    for queue in (JOBS, PAGES):
        await ask(node, "PUT", queue, {"lease_ms": 1000})


@pytest.fixture
async def node():
    async with gateway() as opened:
        await create_queues(opened)
        yield opened


async def finish(node, queue, result="done"):
    run_timers(node)
    leased = await receipts(node, queue)
    for receipt in leased:
        await ask(node, "POST", f"/v1/queues/{queue}/complete", {"receipt": receipt, "result": result})
    run_timers(node)
    return len(leased)


def error(response):
    return response.status, response["type"].removeprefix("urn:trimaran:")


async def test_repeated_upload_is_a_duplicate_even_after_the_workflow_has_grown(node):
    def upload(request_id, **fields):
        step = {"message": {"body": "split", "attributes": {"request": request_id}}}
        return ask(node, "POST", PATH, {"nodes": [step], "fingerprint": "f1"} | fields)

    assert (await upload(1))["duplicate"] is False
    (receipt,) = await receipts(node, "jobs")
    await ask(node, "POST", JOBS + "/continue", {"receipt": receipt, "nodes": pages(2)})
    assert (await upload(2)).document == {"uploaded": 1, "nodes": 1, "duplicate": True}
    for other in ({"nodes": [call("other")]}, {"fingerprint": "f2"}):
        assert error(await upload(1, **other)) == (409, "workflow-exists")
    assert [each["queues"] for each in (await ask(node, "GET", "/v1/workflows/w"))["workflows"]] == [["jobs", "pages"]]
    assert (await ask(node, "GET", "/v1/workflows/other"))["workflows"] == []
    assert (await ask(node, "POST", JOBS + "/workflows/jobs.1", {"nodes": [call("a")]})).status == 400


async def test_second_run_of_a_step_replaces_the_incomplete_continuation_of_the_first(node):
    await ask(node, "POST", PATH, {"nodes": [{"chain": 2}, call("split", name="a.pdf"), call("merge")]})
    (first,) = await receipts(node, "jobs")
    await ask(node, "POST", JOBS + "/continue", {"receipt": first, "nodes": pages(9)[:4]})
    run_timers(node, 2000)
    run_timers(node, 2000)
    (second,) = await receipts(node, "jobs")
    late = await ask(node, "POST", JOBS + "/continue", {"receipt": first, "first": 4, "nodes": pages(9)[4:]})
    assert error(late) == (409, "stale-receipt")
    for start in (0, 2):
        assert not await receipts(node, "pages")
        await ask(node, "POST", JOBS + "/continue", {"receipt": second, "first": start, "nodes": pages(3)[start:][:2]})
    assert not await receipts(node, "jobs")
    assert await finish(node, "pages", "text") == 3
    items = (await ask(node, "GET", JOBS + "/messages/2/input"))["items"]
    assert items == [{"members": 3}, *[{"result": "text"}] * 3]
    assert await finish(node, "jobs") == 1
    found = await ask(node, "GET", PATH + "?name=read")
    assert (found["status"], found["steps"]["total"], found["arguments"]) == ("succeeded", 5, 'name="a.pdf"')
    assert {name: (each["succeeded"], each["total"]) for name, each in found["steps_by_name"].items()} == {
        "read": (3, 3)
    }
    listed = await ask(node, "GET", PATH + "/steps")
    assert [each.get("arguments") for each in listed["steps"]] == ['name="a.pdf"', None, "page=0", "page=1", "page=2"]
    assert listed["steps"][0]["continued_at"] == listed["containers"][1]["node"]


async def test_job_that_has_continued_leads_to_its_workflow_and_cancels_it(node):
    await send(node, "jobs", "split")
    (receipt,) = await receipts(node, "jobs")
    continued = await ask(node, "POST", JOBS + "/continue", {"receipt": receipt, "nodes": pages(2)})
    assert continued["workflow"] == (await ask(node, "GET", JOBS + "/await?message_id=1"))["workflow"] == "jobs.1"
    assert (await ask(node, "DELETE", JOBS + "/messages/1?dry_run=true")).status == 200
    assert [(await ask(node, "DELETE", JOBS + "/messages/1")).status for _ in range(2)] == [204, 404]
    run_timers(node)
    assert (await ask(node, "GET", JOBS + "/workflows/jobs.1"))["status"] == "cancelled"
    assert not await receipts(node, "pages")


async def test_loop_of_single_steps_keeps_one_node(node):
    await send(node, "jobs", "poll")
    for round_ in range(20):
        (receipt,) = await receipts(node, "jobs")
        await ask(node, "POST", JOBS + "/continue", {"receipt": receipt, "nodes": [call("poll", round=round_)]})
    await finish(node, "jobs", "ready")
    (step,) = (await ask(node, "GET", JOBS + "/workflows/jobs.1/steps"))["steps"]
    assert step["arguments"] == "round=19"
    assert (await ask(node, "GET", JOBS + "/workflows/jobs.1/result"))["items"] == [{"result": "ready"}]


@pytest.mark.parametrize("is_early", [False, True])
async def test_signal_becomes_the_result_of_its_step_once(node, is_early):
    def signal(value, **fields):
        return ask(node, "POST", PATH + "/signals/approval", {"value": value} | fields)

    await ask(node, "POST", PATH, {"nodes": [{"chain": 3}, call("a"), wait(), call("b")]})
    if not is_early:
        await finish(node, "jobs")
        run_timers(node, 30 * 86_400_000)
        assert not await receipts(node, "jobs")
        assert (await ask(node, "GET", PATH))["signals"] == [{"name": "approval", "state": "waiting"}]
    state = "kept" if is_early else "delivered"
    for is_duplicate in (False, True):
        assert (await signal({"ok": "yes"})).document == {"state": state, "duplicate": is_duplicate}
    assert error(await signal({"ok": True})) == (409, "signal-conflict")
    await signal({"ok": True}, replace=True)
    if is_early:
        await finish(node, "jobs")
    (message,) = (await ask(node, "POST", JOBS + "/receive", {"max": 10}))["messages"]
    given = await ask(node, "GET", f"{JOBS}/messages/{message['message_id']}/input")
    assert given["items"] == [{"result": '{"ok":true}', "signal": "approval"}]


async def test_timeout_delivers_the_message_and_refuses_a_later_signal(node):
    await ask(node, "POST", PATH, {"nodes": [wait(delay_ms=5000)]})
    run_timers(node, 5000)
    assert error(await ask(node, "POST", PATH + "/signals/approval", {"value": 1})) == (409, "signal-too-late")
    await finish(node, "jobs", "default")
    assert (await ask(node, "GET", PATH))["signals"] == [{"name": "approval", "state": "timed_out"}]
    assert (await ask(node, "GET", PATH + "/result"))["items"] == [{"result": "default"}]


async def test_second_wait_for_one_signal_fails_the_workflow(node):
    await ask(node, "POST", PATH, {"nodes": [{"chain": 2}, wait(), wait()]})
    await ask(node, "POST", PATH + "/signals/approval", {"value": None})
    found = await ask(node, "GET", PATH)
    assert (found["status"], [each["node"] for each in found["failures"]]) == ("failed", [2])


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/signals/.x", {"value": 1}, "signal"),
        ("/signals/x", {"value": "x" * 70_000}, "$.value"),
        ("2", {"nodes": [wait("a b")]}, "$.nodes[0].signal"),
        ("2", {"nodes": [{"group": 0, "signal": "a"}]}, "$.nodes[0]"),
    ],
)
async def test_invalid_signal_is_refused(node, path, body, field):
    await ask(node, "POST", PATH, {"nodes": [wait()]})
    response = await ask(node, "POST", PATH + path, body)
    assert (response.status, response["field"]) == (400, field)


async def test_sender_follows_signals_and_cancels_what_another_producer_cannot():
    async with keyed_gateway() as node:
        await create_queues(node)
        grants = {"A": ["admin:*"], "B": ["producer:jobs"], "C": ["producer:*"], "D": ["consumer:*"]}
        for letter, each in grants.items():
            make_granted_key(node, letter * 20, "s" * 40, *each)
        admin, web, other, consumer = ({"Authorization": basic(letter * 20, "s" * 40)} for letter in grants)

        async def receipt(queue):
            return (await ask(node, "POST", queue + "/receive", {}, **admin))["messages"][0]["receipt"]

        await ask(node, "POST", PATH, {"nodes": [call("split", name="a.pdf")]}, **web)
        continuation = {"receipt": await receipt(JOBS), "nodes": pages(2)}
        assert (await ask(node, "POST", JOBS + "/continue", continuation, **consumer)).status == 403
        await ask(node, "POST", JOBS + "/continue", continuation, **admin)
        running, failing = await receipt(PAGES), await receipt(PAGES)
        note = {"receipts": [running], "lease_ms": 1000, "notes": {running: "40 %"}}
        await ask(node, "POST", PAGES + "/extend", note, **admin)
        await ask(node, "POST", PAGES + "/nack", {"receipts": [failing], "reason": "KeyError: secret"}, **admin)

        async def seen(key):
            steps = (await ask(node, "GET", PATH + "/steps", **key))["steps"][1:]
            return [[each.get(name) for name in ("message_state", "arguments", "progress", "error")] for each in steps]

        assert await seen(web) == [["leased", "page=0", "40 %", None], ["delayed", "page=1", None, "KeyError: secret"]]
        assert await seen(other) == [["leased", None, None, None], ["delayed", None, None, "KeyError"]]
        assert "arguments" not in (await ask(node, "GET", PATH, **other)).document
        await ask(node, "POST", JOBS + "/messages", {"body": "own"}, **web)
        for request, status in [
            (("POST", PATH + "/signals/go", {"value": 1}), 200),
            (("POST", PATH + "/cancel"), 204),
            (("DELETE", JOBS + "/messages/2"), 204),
        ]:
            assert [(await ask(node, *request, **key)).status for key in (other, consumer, web)] == [403, 403, status]
