"""The client's spans. `tests/monitoring/test_trace_context.py` follows each kind of send to every consumer."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from trimaran import APIError, Client, RetryLater
from trimaran.client.tracing import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX


@pytest.fixture
def spans(monkeypatch):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)  # A global one would leak into other tests.
    return exporter


@pytest.fixture
async def queue(client):
    return await client.queue("jobs", str).create()


def span(name="order"):
    return trace.get_tracer("shop").start_as_current_span(name)


def parent_of(each):
    context = each.get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


async def parents(queue):
    return [message["attributes"].get("traceparent") for message in await queue.peek()]


@pytest.mark.slow
async def test_combined_sends_keep_their_own_spans(queue, spans):
    async def traced():
        with span() as current:
            await queue.send("x")
        return parent_of(current)

    first, _, last = await asyncio.gather(traced(), queue.send("x"), traced())
    assert await parents(queue) == [first, None, last]


async def test_retry_in_another_span_has_the_same_body(client, queue, spans):
    topic = await client.topic("news").create()
    await topic.subscribe(queue)
    attempts = []
    for _ in range(2):
        with span() as current:
            attempts.append(parent_of(current))
            await queue.send("x", idempotency_key="one")
            await queue.send_batch(["x", "y"], idempotency_key="two")
            await topic.publish("x", idempotency_key="one")
    assert await parents(queue) == [attempts[0]] * 4


async def test_own_trace_of_a_message_comes_before_the_current_span(queue, spans):
    own = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    with span():
        for key in (None, "k"):
            await queue.send("x", idempotency_key=key, attributes=own)
    assert await parents(queue) == [own["traceparent"]] * 2


@pytest.mark.parametrize(
    ("attributes", "is_traced"),
    [
        ({f"a{number}": 1 for number in range(ATTRIBUTES_MAX - 1)}, True),
        ({f"a{number}": 1 for number in range(ATTRIBUTES_MAX)}, False),
        ({"a": "b" * (ATTRIBUTES_BYTES_MAX - 100)}, True),
        ({"a": "b" * (2 * ATTRIBUTES_BYTES_MAX - 10)}, False),
    ],
)
async def test_span_never_makes_a_send_fail(queue, spans, attributes, is_traced):
    given = dict(attributes)
    with span() as current:
        await queue.send("x", attributes=given)
        await queue.send_batch(["x"], attributes=given)
    assert await parents(queue) == [parent_of(current) if is_traced else None] * 2
    assert given == attributes


async def test_span_does_not_change_the_errors_of_invalid_attributes(queue, spans):
    with span():
        with pytest.raises(TypeError, match="nothing was sent"):
            await queue.send("x", attributes={"a": object()})
        with pytest.raises(APIError, match="attributes"):
            await queue.send("x", attributes=["a"])


async def test_tracestate_that_is_too_long_for_a_header_is_left_out(queue):
    state = trace.TraceState([(f"vendor{number:0250}", "x" * 256) for number in range(32)])
    with trace.use_span(current := trace.NonRecordingSpan(trace.SpanContext(1, 2, False, trace_state=state))):
        await queue.send_batch(["x"])
        await queue.send("x")
    assert [message["attributes"] for message in await queue.peek()] == [{"traceparent": parent_of(current)}] * 2


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_block_continues_the_trace_and_passes_it_on(node, client, queue, spans, is_blocking, in_transaction):
    mails = await client.queue("mails").create()
    with span() as order:
        await queue.send("x")

    def consume():
        with Client(f"http://127.0.0.1:{node.port}") as blocking:
            (message,) = blocking.queue("jobs").receive_batch()
            with message.transaction() if in_transaction else message as block:
                block.send(blocking.queue("mails"), "y") if in_transaction else blocking.queue("mails").send("y")
        return trace.get_current_span()

    async def consume_async():
        (message,) = await queue.receive_batch()
        async with message.transaction() if in_transaction else message as block:
            block.send(mails, "y") if in_transaction else await mails.send("y")
        return trace.get_current_span()

    assert await (asyncio.to_thread(consume) if is_blocking else consume_async()) is trace.INVALID_SPAN
    _, process = spans.get_finished_spans()
    assert (process.name, process.kind, process.status.is_ok) == ("process jobs", trace.SpanKind.CONSUMER, True)
    assert (process.context.trace_id, process.parent.span_id) == (order.context.trace_id, order.context.span_id)
    assert process.attributes["messaging.message.id"] == "1"
    assert (await parents(queue), await parents(mails)) == ([], [parent_of(process)])


@dataclass(frozen=True)
class UnprintableError(Exception):
    def __str__(self):
        raise ValueError


@pytest.mark.parametrize(
    ("error", "error_type"),
    [(KeyError(), "KeyError"), (UnprintableError(), "UnprintableError"), (RetryLater(60), None), (SystemExit(), None)],
)
async def test_span_of_a_block_records_only_failures(queue, spans, error, error_type):
    await queue.send("x", attributes={"traceparent": 7})
    (message,) = await queue.receive_batch()
    message.logs_failure = False
    with suppress(SystemExit):
        async with message:
            raise error
    (process,) = spans.get_finished_spans()
    assert (process.attributes.get("error.type"), process.status.is_ok) == (error_type, error_type is None)
    assert [item["state"] for item in await queue.peek()] == ["ready" if type(error) is SystemExit else "delayed"]


@pytest.mark.slow
async def test_client_does_not_load_opentelemetry(node, queue):
    program = f"""if True:
        import sys, trimaran
        queue = trimaran.Client("http://127.0.0.1:{node.port}").queue("jobs")
        queue.send("x")
        with queue.receive_batch()[0]:
            pass
        sys.exit("opentelemetry" in sys.modules)"""
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], check=True)
