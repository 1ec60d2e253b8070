"""Rules 3 and 8: a retry repeats the same bytes under the same key."""

from hashlib import sha256

import pytest

from tests.client.rules.cluster import FROZEN, LOST, UNKNOWN, Cluster, Sender, throttled
from tests.client.rules.consumers import Consumer, hold

TRACE = {"traceparent": f"00-{1:032x}-{2:016x}-01", "tracestate": "a=b"}


def test_idempotency_key_and_bytes_are_the_same_in_every_attempt(cluster: Cluster, sender: Sender) -> None:
    send = sender()
    cluster.script("send", LOST, FROZEN, throttled(1), UNKNOWN)
    assert [send("x", delay=2), send("x", delay=2)] == [1, 2]
    *attempts, other = cluster.calls()
    assert [(call.key, call.data) for call in attempts] == [(attempts[0].key, other.data)] * 5
    assert len(other.key) == 32
    assert other.body == {"messages": [{"body": "x", "delay_ms": 2000}]}


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ("k", "k"),
        ("a/é\n", "a/%C3%A9%0A"),
        ("k" * 255, "k" * 255),
        ("k" * 256, sha256(b"k" * 256).hexdigest()),
        ("", sha256().hexdigest()),
    ],
    ids=["plain", "quoted", "longest", "too-long", "empty"],
)
def test_idempotency_key_of_the_caller_becomes_a_valid_header(
    cluster: Cluster, sender: Sender, given: str, sent: str
) -> None:
    assert sender()("x", idempotency_key=given) == 1
    assert cluster.calls()[0].key == sent


def test_idempotency_key_is_sent_with_every_write(cluster: Cluster) -> None:
    client = cluster.blocking_client()
    for method in ("GET", "POST", "PUT", "PATCH", "DELETE"):
        client.request(method, "/v1/x", idempotency_key=method)
    assert client.queue("q").send_batch(["x", "y"], idempotency_key="batch") == [1, 2]
    assert client.topic("t").publish("x", idempotency_key="direct") == ["q"]
    assert cluster.run(client.core.topic("t").publish("x", idempotency_key="async")) == ["q"]
    assert [call.key for call in cluster.calls()] == [
        None,
        "POST",
        "PUT",
        "PATCH",
        "DELETE",
        "batch",
        "direct",
        "async",
    ]
    assert not any("If-None-Match" in call.headers for call in cluster.calls())
    assert {call.line.split()[0] for call in cluster.calls() if "Trimaran-Owner" in call.headers} == {"PUT"}


def test_idempotency_key_is_omitted_from_requests_on_receipts(cluster: Cluster) -> None:
    first, second, third = hold(cluster, 3)
    cluster.advance(2)
    cluster.gather(first.ack(), second.nack(), third.note("half"))
    cluster.run(third.queue.client.close())
    assert [call.key for call in cluster.calls("ack", "nack", "extend")] == [None] * 5


def test_idempotent_creation_repeats_its_conditions(cluster: Cluster) -> None:
    cluster.script("q", LOST)
    cluster.run(cluster.client().queue("q").create())
    assert [(call.headers["If-None-Match"], call.headers["Trimaran-Owner"]) for call in cluster.calls()] == [
        ("*", "program")
    ] * 2


def test_trace_of_the_current_span_is_sent_as_a_header(cluster: Cluster, sender: Sender) -> None:
    from opentelemetry import trace

    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, False, trace.TraceFlags(1)))):
        sender()("x", idempotency_key="k")
    (call,) = cluster.calls()
    assert (call.headers["traceparent"], call.body) == (TRACE["traceparent"], {"messages": [{"body": "x"}]})


def test_trace_in_the_attributes_moves_to_the_headers(cluster: Cluster, sender: Sender) -> None:
    send = sender()
    send("x", idempotency_key="k", attributes=TRACE | {"n": 1})
    send("x", idempotency_key="k", attributes=TRACE | {"n": 1, "tracestate": "two\nlines"})
    first, second = cluster.calls()
    assert first.body == second.body == {"messages": [{"body": "x", "attributes": {"n": 1}}]}
    assert TRACE.items() <= first.headers.items()
    assert "tracestate" not in second.headers


def test_poll_has_a_new_key_and_keeps_it_for_its_retries(cluster: Cluster) -> None:
    cluster.put(2)
    cluster.script("receive", LOST, UNKNOWN)
    assert Consumer(cluster).finished == [1, 2]
    keys = [call.key for call in cluster.calls("receive")]
    assert [keys.index(key) for key in keys] == [0, 0, 0, 3, 4]
