"""Requests on a stream mean the same as by HTTP."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from tests.api.fake_client import Gateway, gateway, unknown
from tests.api.validated_requests import ask, send
from tests.stream.peer import JSON, MSGPACK, TIMEOUT_S, bodies, connect, counts, receipts, streams_of
from tests.waiting import eventually
from trimaran.api.stream import starting
from trimaran.api.stream.frames import FEATURES, LIMITS
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack

both = pytest.mark.parametrize("subprotocol", [JSON, MSGPACK])


@pytest.mark.slow
@both
async def test_stream_sends_delivers_and_settles(node: Gateway, subprotocol: str) -> None:
    async with connect(node, subprotocol) as peer:
        assert peer.hello == {"authenticated": True, "limits": LIMITS, "features": FEATURES}
        sent = await peer.call("send", "jobs", {"messages": [{"body": "a"}, {"body": "ü", "attributes": {"n": 1}}]})
        assert [each["message_id"] for each in sent["messages"]] == [1, 2]
        await peer.subscribe(1, "jobs", credit=3)
        first, second = await peer.messages(1, 2)
        assert (bodies([first, second]), second["attributes"]) == (["a", "ü"], {"n": 1})
        for kind, message, more, status in (
            ("extend", first, {"lease_ms": 5000}, "extended"),
            ("ack", first, {}, "acked"),
            ("ack", first, {}, "stale"),
            ("nack", second, {"delay_ms": 0}, "nacked"),
        ):
            response = await peer.call(kind, "jobs", receipts([message]) | more)
            assert response == {"results": [{"receipt": message["receipt"], "status": status}]}
        [again] = await peer.messages(1, 1)
        assert (again["body"], again["attempt"]) == ("ü", 2)


async def test_stream_carries_bytes_in_both_encodings(node: Gateway) -> None:
    async with connect(node, MSGPACK) as packed, connect(node) as text:
        await packed.call("send", "jobs", {"messages": [{"body": b"\xff\0"}] * 2})
        await packed.subscribe(1, "jobs")
        await text.subscribe(1, "jobs")
        assert bodies(await packed.messages(1, 1)) == [b"\xff\0"]
        assert (await text.messages(1, 1))[0]["body_base64"] == "/wA="


@pytest.mark.slow
@both
async def test_stream_publishes_to_a_topic(node: Gateway, subprotocol: str) -> None:
    await ask(node, "PUT", "/v1/topics/news", {})
    await ask(node, "PUT", "/v1/topics/news/subscriptions/all", {"queue": "jobs"})
    async with connect(node, subprotocol) as peer:
        [routed] = (await peer.call("publish", "news", {"body": "a", "routing_key": "x.y"}))["messages"]
    assert routed["queues"] == [{"queue": "jobs", "subscription": "all", "message_id": 1}]


@pytest.mark.slow
async def test_stream_answers_every_pipelined_send_beyond_the_limit_in_flight(node: Gateway) -> None:
    async with connect(node, MSGPACK) as peer:
        for first in (1, 601, 1201):
            await peer.write(*(["send", number, "jobs", {"body": "a"}] for number in range(first, first + 600)))
        ids = {(await peer.take(number, "ok"))[1]["messages"][0]["message_id"] for number in range(1, 1801)}
    assert ids == set(range(1, 1801))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "path", "body"),
    [
        ("send", "/v1/queues/{}/messages", {"body": 7}),
        ("send", "/v1/queues/{}/messages", {"body": "a", "colour": 1}),
        ("send", "/v1/queues/{}/messages", {"messages": []}),
        ("publish", "/v1/topics/{}/messages", {"body": "a"}),
        ("ack", "/v1/queues/{}/ack", {"receipts": []}),
        ("ack", "/v1/queues/{}/ack", {"receipts": ["1000000000000000f1"]}),
        ("nack", "/v1/queues/{}/nack", {"receipts": ["x"], "give_up": True, "failed": False}),
        ("extend", "/v1/queues/{}/extend", {"receipts": ["x"]}),
    ],
)
async def test_stream_errors_equal_those_of_http(node: Gateway, kind: str, path: str, body: dict) -> None:
    async with connect(node) as peer:
        for name in ("missing", "not$valid"):
            response = await node.http.post(path.format(name), json=body)
            problem = await peer.refusal(kind, name, body)
            assert problem["status"] == response.status
            if name == "missing":
                assert problem == await response.json()
        await peer.call("send", "jobs", {"body": "still open"})


async def test_stream_reports_an_unknown_outcome_and_when_to_retry(node: Gateway) -> None:
    async with connect(node) as peer:
        node.client.fails_with = unknown()
        problem = await peer.refusal("send", "jobs", {"body": "a"})
    assert (problem["status"], problem["outcome"], problem["retry_after_ms"]) == (503, "unknown", 1000)


async def test_stream_frames_with_id_zero_get_only_errors(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.write(["send", 0, "jobs", {"body": "a"}], ["send", 0, "missing", {"body": "a"}])
        assert (await peer.take(0, "ok", "error"))[1]["status"] == 404
        await peer.call("unsubscribe", 5)
        assert (peer.frames, await counts(node)) == ([], (1, 0))


@both
async def test_idempotency_key_is_shared_by_streams_and_http(subprotocol: str) -> None:
    codec, media_type = (msgspec.json, "json") if subprotocol == JSON else (msgspec.msgpack, "msgpack")
    headers = {"Content-Type": f"application/{media_type}", "Idempotency-Key": "k"}
    async with gateway(public_url="http://example.test/mq") as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        async with connect(node, subprotocol, "/mq/v1/stream") as peer:
            sent = await peer.call("send", "jobs", {"body": "a"}, {"idempotency_key": "k"})
            retry = await node.http.post(
                "/mq/v1/queues/jobs/messages", data=codec.encode({"body": "a"}), headers=headers
            )
            assert codec.decode(await retry.read()) == sent
            assert await peer.call("send", "jobs", {"body": "a"}, {"idempotency_key": "k"}) == sent
            reused = await peer.refusal("send", "jobs", {"body": "b"}, {"idempotency_key": "k"})
            assert reused["status"] == 422
            assert (await peer.refusal("send", "jobs", {"body": "b"}, {"idempotency_key": ""}))["status"] == 400
        assert await counts(node) == (1, 0)


async def test_stream_copies_the_trace_context_into_messages(node: Gateway) -> None:
    parent = f"00-{'a' * 32}-{'b' * 16}-01"
    async with connect(node) as peer:
        await peer.call("send", "jobs", {"body": "a"}, {"traceparent": parent, "tracestate": "k=v"})
        await peer.subscribe(1, "jobs")
        assert (await peer.messages(1, 1))[0]["attributes"] == {"traceparent": parent, "tracestate": "k=v"}


@both
async def test_stream_carries_large_messages(node: Gateway, subprotocol: str) -> None:
    body = "é\n" * 60_000
    async with connect(node, subprotocol) as peer:
        await peer.call("send", "jobs", {"messages": [{"body": body}] * 3})
        await peer.subscribe(1, "jobs", credit=3)
        assert bodies(await peer.messages(1, 3)) == [body] * 3
    await eventually(lambda: node.budget.held == 0, timeout_s=TIMEOUT_S)


async def test_stream_acks_of_one_message_become_one_operation_with_separate_results(node: Gateway) -> None:
    await send(node, "jobs", "a", "b", "c")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=3)
        a, b, c = (each["receipt"] for each in await peer.messages(1, 3))
        stale = a[:-1] + "9"
        await peer.write(
            ["ack", 7, "jobs", {"receipts": [c, "junk"]}],
            ["ack", 0, "jobs", {"receipts": [a]}],
            ["ack", 8, "jobs", {"receipts": [stale, b]}],
        )
        statuses = [[each["status"] for each in (await peer.take(number, "ok"))[1]["results"]] for number in (7, 8)]
    assert statuses == [["acked", "invalid"], ["stale", "acked"]]
    assert [len(each.claims) for each in node.client.asked if isinstance(each, Ack)] == [2]
    assert await counts(node) == (0, 0)


async def test_stream_finishes_requests_that_precede_the_close(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.write(["send", 0, "jobs", {"body": "last"}])
    await eventually(lambda: not streams_of(node)._tasks, timeout_s=TIMEOUT_S)
    assert await counts(node) == (1, 0)


async def test_stream_sends_of_one_message_become_one_operation_with_separate_ids(node: Gateway) -> None:
    sent = [{"body": "a"}, {"messages": [{"body": "b"}, {"body": "c"}]}, {"body": "d"}, {"body": "e", "priority": 1}]
    async with connect(node) as peer:
        await peer.write(*(["send", number, "jobs", body] for number, body in enumerate(sent, 1)))
        responses = [(await peer.take(number, "ok"))[1]["messages"] for number in (1, 2, 3, 4)]
    assert [[each["message_id"] for each in response] for response in responses] == [[1], [2, 3], [4], [5]]
    assert [each.count for each in node.client.asked if isinstance(each, Send)] == [5]


async def test_stream_send_that_is_refused_does_not_fail_the_others_of_its_batch(node: Gateway) -> None:
    await ask(node, "PUT", "/v1/queues/small", {"body_bytes_max": 1024})
    sent = [{"body": "a"}, {"body": "b" * 2000}, {}, {"body": 1}, {"body": "c"}]
    async with connect(node) as peer:
        await peer.write(*(["send", number, "small", body] for number, body in enumerate(sent, 1)))
        responses = [await peer.take(number, "ok", "error") for number in range(1, 6)]
        assert [payload.get("field", kind) for kind, payload in responses] == ["ok", "$.body", "$.body", "$.body", "ok"]
        assert [stream.in_flight for stream in streams_of(node).open] == [0]
    assert await counts(node, "small") == (2, 0)


async def test_stream_batch_with_an_unknown_outcome_is_not_repeated(node: Gateway) -> None:
    async with connect(node) as peer:
        node.client.fails_with = unknown()
        await peer.write(*(["send", number, "jobs", {"body": "a"}] for number in (1, 2)))
        assert [(await peer.take(number, "error"))[1]["outcome"] for number in (1, 2)] == ["unknown"] * 2
    assert [each.count for each in node.client.asked if isinstance(each, Send)] == [2]


@pytest.mark.parametrize(("settings", "is_held"), [({}, True), ({"concurrency_max": 5}, False)])
@pytest.mark.parametrize("is_released_by_send", [True, False])
async def test_stream_ack_without_an_id_waits_for_a_send_unless_it_frees_a_message(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, settings: dict, is_held: bool, is_released_by_send: bool
) -> None:
    elapsed = asyncio.Event()
    monkeypatch.setattr(starting, "ACK_HOLD_S", 3600)
    monkeypatch.setattr(starting, "asyncio", SimpleNamespace(sleep=lambda _: elapsed.wait()))
    await ask(node, "PUT", "/v1/queues/q", settings)
    async with connect(node) as peer:
        await peer.subscribe(1, "q")
        await peer.call("send", "q", {"body": "a"})
        await peer.write(["ack", 0, "q", receipts(await peer.messages(1, 1))])
        [stream] = streams_of(node).open
        await eventually(lambda: stream.shared.requests._held_acks or isinstance(node.client.asked[-1], Ack))
        assert await counts(node, "q") == (0, is_held)
        if is_released_by_send:
            await peer.call("send", "jobs", {"body": "b"})
        elif is_held:
            elapsed.set()
        await eventually(lambda: not stream.in_flight, timeout_s=TIMEOUT_S)
        assert await counts(node, "q") == (0, 0)
        assert stream.shared.requests._hold is None, "a cancelled task would form a reference cycle"


async def test_stream_shutdown_waits_for_the_requests_of_a_refused_batch(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ask(node, "PUT", "/v1/queues/small", {"messages_max": 1})
    streams, submit = streams_of(node), node.client.submit

    async def slow(*arguments, **options):
        await eventually(lambda: streams.is_closing)
        for _ in range(20):
            await asyncio.sleep(0)
        return await submit(*arguments, **options)

    async with connect(node) as peer:
        monkeypatch.setattr(node.client, "submit", slow)
        await peer.write(*(["send", number, "small", {"body": "a"}] for number in (1, 2)))
        await eventually(lambda: any(stream.in_flight for stream in streams.open))
        closing = asyncio.create_task(streams.close())
        assert sorted([(await peer.take(number, "ok", "error"))[0] for number in (1, 2)]) == ["error", "ok"]
        node.drain.all_closed.set()
        await closing


@pytest.mark.parametrize("subprotocol", [JSON, MSGPACK])
async def test_ping_is_answered_without_the_cluster(node: Gateway, subprotocol: str) -> None:
    async with connect(node, subprotocol) as peer:
        node.client.asked.clear()
        assert "ping" in peer.hello["features"]
        await peer.write(["ping", 0])
        assert await peer.call("ping") == {}
        assert (peer.frames, node.client.asked) == ([], [])
