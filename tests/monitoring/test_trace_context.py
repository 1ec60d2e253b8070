"""A message carries its trace from every producer to every consumer, and the trace never makes a send fail."""

import asyncio
import hashlib
import importlib
from contextlib import aclosing

import aiohttp
import pytest
from opentelemetry import trace

from tests.api.validated_requests import ask
from tests.aws.callers import JOBS, NEWS
from tests.push.conftest import hook, node
from trimaran import AsyncClient, Client
from trimaran.api.gateway.submit import ENVELOPE_BYTES
from trimaran.api.gateway.tracing import X_RAY_CHARACTERS_MAX, from_x_ray, to_x_ray
from trimaran.storage.limits import PROPERTIES_BYTES_MAX
from trimaran.storage.properties import Properties, encode_properties

__all__ = ["hook", "node"]
TRACE_ID, SPAN_ID = "5759e988bd862e3fe1be46a994272793", "53995c3f42cd8ad8"
PARENT = f"00-{TRACE_ID}-{SPAN_ID}-01"
X_RAY = "Root=1-5759e988-bd862e3fe1be46a994272793;Parent=53995c3f42cd8ad8;Sampled=1"
W3C = {"traceparent": PARENT, "tracestate": "shop=7"}
OTHER = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "other=1"}
BY_X_RAY = {"X-Amzn-Trace-Id": X_RAY}
BY_BALANCER = {"X-Amzn-Trace-Id": "Root=1-67891233-abcdef012345678912345678"}
SEND, PUBLISH = "/v1/queues/jobs/messages", "/v1/topics/news/messages"
TRANSACT, UPLOAD = "/v1/transactions", "/v1/queues/jobs/workflows/w"


def typed(values):
    return {name: {"DataType": "String", "StringValue": text} for name, text in values.items()}


def checksum(attributes):
    """Compute the MD5 of string attributes, as the AWS SDKs do to verify a response."""
    digest = hashlib.md5()
    for name, value in sorted(attributes.items()):
        for prefix, text in ((b"", name), (b"", value["DataType"]), (b"\1", value["StringValue"])):
            digest.update(prefix + len(text.encode()).to_bytes(4) + text.encode())
    return digest.hexdigest() if attributes else None


def request_for(path, message):
    bodies = {
        TRANSACT: {"sends": [{"queue": "jobs", "messages": [message]}]},
        UPLOAD: {"nodes": [{"message": message}]},
    }
    return bodies.get(path, message)


@pytest.fixture
async def url(node):
    """Create the queue `jobs`, which has subscribed to the topic `news`."""
    await node.sqs("CreateQueue", QueueName="jobs")
    await node.sns("CreateTopic", Name="news")
    node.subscription = (await node.sns("Subscribe", TopicArn=NEWS, Protocol="sqs", Endpoint=JOBS))["SubscriptionArn"]
    return f"http://127.0.0.1:{node.port}"


# --- producers --------------------------------------------------------------------------------------------------------


def native(path, headers, attributes=None):
    async def produce(node, url):
        await node.ok("POST", path, request_for(path, {"body": "x", "attributes": dict(attributes or {})}), **headers)

    return produce


def sqs(headers, attributes=None, system=None, *, batch=False):
    async def produce(node, url):
        given = {"MessageAttributes": typed(attributes or {}), "MessageSystemAttributes": typed(system or {})}
        if batch:
            entries = [{"Id": "a", "MessageBody": "x", **given}]
            (sent,) = (await node.sqs("SendMessageBatch", headers, QueueUrl="jobs", Entries=entries))["Successful"]
        else:
            sent = await node.sqs("SendMessage", headers, QueueUrl="jobs", MessageBody="x", **given)
        assert {name: sent.get(f"MD5Of{name}") for name in given} == {name: checksum(given[name]) for name in given}

    return produce


def sns(headers, attributes=None, *, raw="false"):
    async def produce(node, url):
        setting = {"AttributeName": "RawMessageDelivery", "AttributeValue": raw}
        await node.sns("SetSubscriptionAttributes", SubscriptionArn=node.subscription, **setting)
        await node.sns("Publish", headers, TopicArn=NEWS, Message="x", MessageAttributes=typed(attributes or {}))

    return produce


def python(call, *, kind):
    async def produce(node, url):
        context = trace.SpanContext(
            int(TRACE_ID, 16), int(SPAN_ID, 16), False, trace.TraceFlags(1), trace.TraceState([("shop", "7")])
        )
        with trace.use_span(trace.NonRecordingSpan(context)):
            if kind == "blocking":
                await asyncio.to_thread(blocking, url)
                return
            async with AsyncClient(url, stream=kind == "stream") as client:
                assert bool(await client.nodes.stream()) == (kind == "stream")
                await call(client)

    def blocking(url):
        with Client(url) as client:
            call(client)

    return produce


CALLS = {
    "send": lambda client: client.queue("jobs").send("x"),
    "keyed send": lambda client: client.queue("jobs").send("x", idempotency_key="k"),
    "batch": lambda client: client.queue("jobs").send_batch(["x"]),
    "publish": lambda client: client.topic("news").publish("x"),
    "request": lambda client: client.request("POST", TRANSACT, request_for(TRANSACT, {"body": "x"})),
}
KINDS = ("http", "stream", "blocking")
PRODUCERS = {
    **{f"{kind} {name}": python(call, kind=kind) for name, call in CALLS.items() for kind in KINDS},
    **{f"{path} w3c": native(path, W3C) for path in (SEND, PUBLISH, TRANSACT, UPLOAD)},
    **{f"{path} x-ray": native(path, BY_X_RAY) for path in (SEND, PUBLISH, TRANSACT, UPLOAD)},
    "native attributes before headers": native(SEND, OTHER, W3C),
    "sqs w3c": sqs(W3C),
    "sqs batch w3c": sqs(W3C, batch=True),
    "sqs w3c through a balancer": sqs(W3C | BY_BALANCER),
    "sqs attributes before headers": sqs(OTHER | BY_BALANCER, W3C),
    "sqs x-ray": sqs(BY_X_RAY, {"size": "7"}),
    "sqs batch x-ray": sqs(BY_X_RAY, batch=True),
    "sqs system attribute before headers x-ray": sqs(OTHER, system={"AWSTraceHeader": X_RAY}),
    **{f"sns raw={raw} w3c": sns(W3C | BY_BALANCER, raw=raw) for raw in ("true", "false")},
    **{f"sns raw={raw} x-ray": sns(BY_X_RAY, raw=raw) for raw in ("true", "false")},
    **{f"sns raw={raw} attributes before headers": sns(OTHER, W3C, raw=raw) for raw in ("true", "false")},
}
SAMPLE = {"stream send", "blocking publish", f"{SEND} x-ray", "sqs w3c through a balancer", "sns raw=true x-ray"}
"""The producers that `make test` may run. The others are extended tests."""


def expected_of(producer):
    return {"traceparent": PARENT} if producer.endswith("x-ray") else W3C


def w3c_in(values):
    return {name: values[name] for name in W3C if name in values}


# --- every producer with every consumer -------------------------------------------------------------------------------


async def receive_by_sqs(node, *names):
    options = {"MessageAttributeNames": names, "MessageSystemAttributeNames": ["All"], "VisibilityTimeout": 0}
    (message,) = (await node.sqs("ReceiveMessage", QueueUrl="jobs", WaitTimeSeconds=20, **options))["Messages"]
    attributes = message.get("MessageAttributes", {})
    assert message.get("MD5OfMessageAttributes") == checksum(attributes)
    assert not w3c_in(message["Attributes"])
    return {name: value["StringValue"] for name, value in attributes.items()}, message["Attributes"].get(
        "AWSTraceHeader"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "producer", [name if name in SAMPLE else pytest.param(name, marks=pytest.mark.extended) for name in PRODUCERS]
)
async def test_trace_reaches_every_consumer_of_a_queue(node, url, hook, producer):
    await PRODUCERS[producer](node, url)
    expected = expected_of(producer)

    attributes, x_ray = await receive_by_sqs(node, "traceparent", "tracestate")
    assert (attributes, x_ray) == (expected, X_RAY)
    for stream in (False, True):
        async with AsyncClient(url, stream=stream) as client, aclosing(client.queue("jobs").receive()) as messages:
            assert bool(await client.nodes.stream()) == stream
            message = await anext(messages)
            assert w3c_in(message.attributes) == expected
    await node.ok("PUT", "/v1/queues/jobs/push", {"url": hook.url, "format": "message"})
    post = await hook.wait_for(1)
    assert (w3c_in(post.headers), post.headers["X-Amzn-Trace-Id"]) == (expected, X_RAY)
    assert w3c_in(post.json["attributes"]) == expected


@pytest.mark.extended
@pytest.mark.parametrize("raw", ["true", "false"])
async def test_trace_reaches_the_endpoint_of_an_sns_subscription(node, url, hook, raw):
    await node.sns(
        "Subscribe", TopicArn=NEWS, Protocol="http", Endpoint=hook.url, Attributes={"RawMessageDelivery": raw}
    )
    async with aiohttp.request("GET", (await hook.wait_for(1)).json["SubscribeURL"]) as response:
        assert response.status == 200
    publishers = [name for name in PRODUCERS if name.startswith(("sns", PUBLISH)) or name.endswith("publish")]
    for count, producer in enumerate(publishers, 2):
        await PRODUCERS[producer](node, url)
        headers = (await hook.wait_for(count)).headers
        assert (w3c_in(headers), headers["X-Amzn-Trace-Id"]) == (expected_of(producer), X_RAY), producer


async def test_trace_is_not_invented(node, url, hook):
    await native(SEND, BY_BALANCER)(node, url)
    assert await receive_by_sqs(node, "traceparent") == ({}, None)
    await node.ok("PUT", "/v1/queues/jobs/push", {"url": hook.url})
    assert not {"traceparent", "x-amzn-trace-id"} & {name.lower() for name in (await hook.wait_for(1)).headers}


async def test_x_ray_text_is_unchanged_in_sqs_and_never_becomes_a_push_header(node, url, hook):
    odd = f"{X_RAY};Lineage=a87bd80c:1\r\nX-Injected: é"
    await sqs({}, system={"AWSTraceHeader": odd})(node, url)
    assert await receive_by_sqs(node, "All") == ({}, odd)
    await node.ok("PUT", "/v1/queues/jobs/push", {"url": hook.url})
    assert (await hook.wait_for(1)).headers["X-Amzn-Trace-Id"] == X_RAY


@pytest.mark.parametrize(
    ("header", "parent"),
    [
        (X_RAY.replace("Sampled=1", "Sampled=0"), PARENT[:-1] + "0"),
        (X_RAY.replace("Sampled=1", "Sampled=?"), PARENT[:-1] + "0"),
        (X_RAY.removesuffix(";Sampled=1"), PARENT[:-1] + "0"),
        ("Self=1-67891234-12456789abcdef012345678; " + "; ".join(reversed(X_RAY.split(";"))), PARENT),
        (" " * (X_RAY_CHARACTERS_MAX - len(X_RAY)) + X_RAY, PARENT),
        (" " * X_RAY_CHARACTERS_MAX + X_RAY, None),
        (X_RAY.replace(SPAN_ID, "0" * 16), None),
        (X_RAY.replace(SPAN_ID, SPAN_ID + "0"), None),
        (f"Root=1-{'0' * 8}-{'0' * 24};Parent={SPAN_ID}", None),
        ("", None),
    ],
)
def test_x_ray_header_is_converted_only_if_it_is_valid(header, parent):
    assert from_x_ray(header).get("traceparent") == parent


@pytest.mark.parametrize(("flags", "sampled"), [("00", 0), ("02", 0), ("03", 1)])
def test_x_ray_form_has_only_the_sampled_flag(flags, sampled):
    assert to_x_ray({"traceparent": PARENT[:-2] + flags}) == f"{X_RAY[:-1]}{sampled}"


# --- limits -----------------------------------------------------------------------------------------------------------


async def test_trace_headers_do_not_count_towards_the_limits_of_sqs(node, url):
    ten = {f"a{number}": "b" for number in range(10)}
    size = len("x") + sum(len(name + "String" + text) for name, text in ten.items())
    await node.ok("PATCH", "/v1/queues/jobs", {"body_bytes_max": 1024})
    ten["a0"] += "b" * (1024 - size)
    await sqs(W3C, ten)(node, url)
    assert await receive_by_sqs(node, "All") == (ten, X_RAY), "a consumer must be able to forward them"
    assert await receive_by_sqs(node, "All", *W3C) == (ten | W3C, X_RAY)


@pytest.mark.parametrize(("count", "listed"), [(0, W3C), (8, W3C), (9, {}), (10, {}), (11, W3C)])
async def test_trace_of_a_native_send_does_not_bring_all_attributes_above_ten(node, url, count, listed):
    own = {f"a{number}": "b" for number in range(count)}
    await native(SEND, W3C, own)(node, url)
    assert await receive_by_sqs(node, "All") == (own | listed, X_RAY)
    assert await receive_by_sqs(node, "All", *W3C) == (own | W3C, X_RAY)


async def test_trace_attributes_can_be_forwarded_with_ten_others(node, url):
    forwarded = {f"a{number}": "b" for number in range(10)} | W3C
    await sqs({}, forwarded)(node, url)
    assert await receive_by_sqs(node, "All", *W3C) == (forwarded, X_RAY)


@pytest.mark.slow
@pytest.mark.parametrize("extra_bytes", [0, 1])
async def test_trace_is_left_out_if_the_attributes_would_be_too_large(node, url, extra_bytes):
    overhead = len(encode_properties(Properties(attributes={"a": "b" * 1000} | W3C))) - 1000
    attributes = {"a": "b" * (PROPERTIES_BYTES_MAX - overhead + extra_bytes)}
    await native(SEND, W3C, attributes)(node, url)
    assert (await node.ok("GET", SEND + "/1"))["attributes"] == attributes | ({} if extra_bytes else W3C)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "is_traced"), [(63, True), (64, False)])
async def test_trace_from_sqs_is_left_out_if_a_changed_message_has_too_many_attributes(node, url, count, is_traced):
    await sqs(BY_X_RAY)(node, url)
    await node.ok("PATCH", SEND + "/1", {"attributes": {f"a{number}": 1 for number in range(count)}})
    assert ("traceparent" in (await node.ok("GET", SEND + "/1"))["attributes"]) == is_traced


@pytest.mark.parametrize(
    ("path", "module"),
    [
        (SEND, "messages.send"),
        (PUBLISH, "messages.publish"),
        (TRANSACT, "messages.transactions"),
        (UPLOAD, "workflows.upload"),
    ],
)
async def test_trace_is_left_out_if_the_request_would_be_too_large(node, url, monkeypatch, path, module):
    route = importlib.import_module(f"trimaran.api.native.{module}")
    monkeypatch.setattr(route, "OPERATION_BYTES_MAX", ENVELOPE_BYTES + 1000)
    headers = {"traceparent": PARENT, "tracestate": "a=" + "b" * 510}
    assert (await ask(node, "POST", path, request_for(path, {"body": "x" * 1001}), **headers)).status == 413
    await node.ok("POST", path, request_for(path, {"body": "x" * 600}), **headers)
    assert (await node.ok("GET", SEND + "/1"))["attributes"] == {}
