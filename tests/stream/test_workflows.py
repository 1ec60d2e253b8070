"""The frames of workflow steps, and the worker's use of them."""

import asyncio

import msgspec
import pytest

from tests.api.fake_client import Gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, receipts
from tests.stream.peer import JSON, MSGPACK, TIMEOUT_S, connect
from tests.waiting import eventually
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.client.transport.attempts import TransportUnusableError
from trimaran.client.transport.http import HttpTransport
from trimaran.client.transport.stream import Stream
from trimaran.tasks import PREVIOUS, App, Worker

pytestmark = pytest.mark.slow

STEP = {"message": {"body": ""}}
CHAIN = {"nodes": [{"chain": 2}, STEP, STEP]}
WORKFLOW = "/v1/queues/jobs/workflows/w"
LEADS_TO_HTTP = {"items": [], "next": 0}


@pytest.mark.parametrize("subprotocol", [JSON, MSGPACK])
async def test_stream_completes_a_step_and_reads_the_next_input(node: Gateway, subprotocol: str) -> None:
    await ask(node, "POST", WORKFLOW, CHAIN)
    [receipt] = await receipts(node, "jobs")
    async with connect(node, subprotocol) as peer:
        assert await peer.call("complete", "jobs", {"receipt": receipt, "result": "ü"}) == {}
        assert await peer.call("input", "jobs", {"message_id": 2}) == {"items": [{"result": "ü"}]}
        assert await peer.call("input", "jobs", {"message_id": 2, "check_only": True}) == {"items": []}
        missing = await node.http.get("/v1/queues/jobs/messages/1/input")
        assert await peer.refusal("input", "jobs", {"message_id": 1}) == await missing.json()
        for body in ({}, {"message_id": 0}, {"message_id": 2**53}, {"message_id": 2, "start": 1}):
            assert (await peer.refusal("input", "jobs", body))["status"] == 400


async def test_stream_refuses_one_completion_without_affecting_the_others(node: Gateway) -> None:
    await ask(node, "POST", WORKFLOW, {"nodes": [{"group": 2}, STEP, STEP]})
    first, second = await receipts(node, "jobs")
    async with connect(node) as peer:
        given = enumerate([first, first, "malformed", second], 1)
        await peer.write(*(["complete", number, "jobs", {"receipt": receipt}] for number, receipt in given))
        responses = [await peer.take(number, "ok", "error") for number in range(1, 5)]
    assert [payload.get("status") for _, payload in responses] == [None, 409, 400, None]
    assert (await ask(node, "GET", WORKFLOW))["status"] == "succeeded"


async def test_completion_on_a_stream_can_be_retried_by_http(node: Gateway) -> None:
    await ask(node, "POST", WORKFLOW, CHAIN)
    body = {"receipt": (await receipts(node, "jobs"))[0]}
    async with connect(node, MSGPACK) as peer:
        await peer.call("complete", "jobs", body, {"idempotency_key": "k"})
    for key, status in (("k", 204), ("another", 409)):
        headers = {"Content-Type": "application/msgpack", "Idempotency-Key": key}
        retry = await node.http.post("/v1/queues/jobs/complete", data=msgspec.msgpack.encode(body), headers=headers)
        assert retry.status == status


async def test_stream_leaves_a_large_input_to_http_and_holds_no_memory_for_it(node: Gateway) -> None:
    await ask(node, "POST", WORKFLOW, CHAIN)
    [receipt] = await receipts(node, "jobs")
    async with connect(node) as peer:
        await peer.call("complete", "jobs", {"receipt": receipt, "result": "x" * (UNCOUNTED_BYTES + 1)})
        assert await peer.call("input", "jobs", {"message_id": 2}) == LEADS_TO_HTTP
        await eventually(lambda: node.budget.held == 0, timeout_s=TIMEOUT_S)


async def test_stream_leaves_an_input_with_failures_to_http(node: Gateway) -> None:
    await ask(node, "POST", WORKFLOW, {"nodes": [{"chain": 3}, {"group": 1, "allow_failures": True}, STEP, STEP]})
    await ask(node, "POST", "/v1/queues/jobs/nack", {"receipts": await receipts(node, "jobs"), "give_up": True})
    node.client.pass_time(1)
    async with connect(node) as peer:
        assert await peer.call("input", "jobs", {"message_id": 2}) == LEADS_TO_HTTP


@pytest.mark.parametrize(
    ("role", "pattern", "status"), [("consumer", "jobs", 404), ("consumer", "other", 403), ("producer", "jobs", 403)]
)
async def test_frames_of_steps_need_the_rights_of_their_routes(role: str, pattern: str, status: int) -> None:
    key = "TRIWORKERWORKERWOR01"
    async with keyed_gateway() as node:
        make_key(node, "TRIADMINADMINADMIN01", "secret", "admin")
        make_key(node, key, "secret", role, pattern)
        async with connect(node, headers={"Authorization": basic(key, "secret")}) as peer:
            for kind, body in (("input", {"message_id": 1}), ("complete", {"receipt": "1000000000000000f1"})):
                assert (await peer.refusal(kind, "jobs", body))["status"] == status


async def run_chain(node: Gateway, monkeypatch: pytest.MonkeyPatch, text: str) -> list[str]:
    """Run a chain of two steps, each once. Returns the end of the path of each of their HTTP requests."""
    by_http, runs, attempt = [], [], HttpTransport.send

    def recorded(http, url, request):
        by_http.append(request.path.rpartition("/")[2])
        return attempt(http, url, request)

    monkeypatch.setattr(HttpTransport, "send", recorded)
    app = App(f"http://127.0.0.1:{node.port}")

    @app.task
    async def same(value: str) -> str:
        runs.append(value)
        return value

    worker = Worker(app)
    running = asyncio.create_task(worker.run())
    try:
        await eventually(
            lambda: hasattr(worker, "_prefetcher") and ("tasks", worker._prefetcher.name) in node.client.announcer
        )
        job = await app.chain(same.bind(text), same.bind(PREVIOUS)).aenqueue()
        assert await job.result(timeout=30) == text
    finally:
        worker.stop()
        await running
        await app.close()
    assert runs == [text, text]
    return [each for each in by_http if each.startswith(("input", "complete"))]


async def test_worker_makes_the_requests_of_steps_on_its_stream(node: Gateway, monkeypatch) -> None:
    assert await run_chain(node, monkeypatch, "small") == []


async def test_worker_reads_a_large_input_by_http(node: Gateway, monkeypatch) -> None:
    assert await run_chain(node, monkeypatch, "x" * UNCOUNTED_BYTES) == ["input?start=0"]


async def test_worker_repeats_by_http_a_completion_whose_response_was_lost(node: Gateway, monkeypatch, caplog) -> None:
    request = Stream.request

    async def lossy(stream, kind, *arguments, **options):
        response = await request(stream, kind, *arguments, **options)
        if kind == "complete":
            raise TransportUnusableError
        return response

    monkeypatch.setattr(Stream, "request", lossy)
    assert await run_chain(node, monkeypatch, "small") == ["complete", "complete"]
    assert "lease was lost" not in caplog.text
