"""Streams in metrics, traces and the console."""

import pytest

from tests.api.fake_client import Gateway
from tests.monitoring.test_spans import WAITED, parent, traced
from tests.stream.peer import TIMEOUT_S, connect, receipts, streams_of
from tests.waiting import eventually


@pytest.mark.slow
async def test_metrics_show_streams_subscriptions_requests_and_closes(node: Gateway) -> None:
    async with connect(node):
        pass
    await eventually(lambda: not streams_of(node).open, timeout_s=TIMEOUT_S)
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs")
        await peer.subscribe(2, "jobs")
        await peer.call("send", "jobs", {"body": "a"})
        await peer.call("ack", "jobs", receipts(await peer.messages(1, 1)))
        await peer.refusal("send", "missing", {"body": "a"})
        text = await (await node.http.get("/metrics")).text()
    lines = set(text.replace('gateway="gateway-0"', "").replace("{,", "{").replace(",}", "}").splitlines())
    assert lines >= {
        "trimaran_streams{} 1.0",
        "trimaran_stream_subscriptions{} 2.0",
        "trimaran_stream_deliveries_total{} 1.0",
        'trimaran_stream_closes_total{code="1000"} 1.0',
        'trimaran_http_requests_total{route="GET /v1/stream",status="101"} 2.0',
        'trimaran_http_requests_total{route="STREAM send",status="201"} 1.0',
        'trimaran_http_requests_total{route="STREAM send",status="404"} 1.0',
        'trimaran_http_requests_total{route="STREAM ack",status="200"} 1.0',
    }


async def test_traces_show_stream_requests_and_the_wait_of_pushed_messages() -> None:
    async with traced() as (node, recorded), connect(node) as peer:
        await peer.call("send", "orders", {"body": "secret"}, {"traceparent": parent(1)})
        await peer.refusal("send", "missing", {"body": "a"}, {"traceparent": parent(2)})
        await peer.subscribe(1, "orders")
        await peer.messages(1, 1)
    sent, refused, waited = recorded.take()
    assert [(span.name, span.context.trace_id) for span in (sent, refused, waited)] == [
        ("STREAM send", 1),
        ("STREAM send", 2),
        (WAITED, 1),
    ]
    assert sent.attributes["messaging.destination.name"] == "orders"
    assert refused.attributes["error.type"] == "queue-not-found"


async def test_traces_have_one_span_for_untraced_requests_that_arrive_together() -> None:
    async with traced(100) as (node, recorded), connect(node) as peer:
        for _ in range(2):
            await peer.write(*(["send", number, "orders", {"body": "a"}] for number in (1, 2, 3)))
            for number in (1, 2, 3):
                await peer.take(number, "ok")
    assert [span.name for span in recorded.take()].count("STREAM send") == 2


@pytest.mark.slow
async def test_console_shows_open_streams_and_subscriptions(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs")
        await peer.subscribe(2, "jobs")
        page = await (await node.http.get("/console/cluster")).text()
    assert "Open streams on gateway-0 of n1: 1. Their subscriptions: 2." in page
