"""A seeded property: a value from any sender reaches every receiver as it was sent, or its send raises.

A sender or receiver without a codec of its own, such as SQS, stands for a program that follows the rule for media
types. `tests/tasks/test_values.py` has the property for tasks.
"""

import asyncio
import json
import math
import random
from base64 import b64decode, b64encode
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import boto3
import pytest

from tests.manual.guides.conftest import dummy_aws
from tests.push.conftest import always_read, hook, node
from tests.scenarios.driver import command_of, running
from trimaran import AsyncClient, Client
from trimaran.cli.main import run

__all__ = ["always_read", "dummy_aws", "hook", "node"]
pytestmark = [pytest.mark.extended, pytest.mark.processes]
CASES = 25
JSON_TYPES = ["application/json", "Application/JSON; charset=utf-8", "application/ld+json"]
TEXTS = [
    "",
    " ",
    "null",
    "7",
    '{"a": 1}',
    " [1]",
    "[INFO]",
    '"é"',
    "\0\r\n",
    "😀\u2028",
    "\ufeffa",
    ":12345678901234567",
]
INTEGERS = [0, -1, 2**53 - 1, 2**53, 2**53 + 1, -(2**63), 2**64 - 1]
FLOATS = [0.1, -1.5, 5e-324, 1e300, 2.0**60]
BYTES = [b"", b"text", b"[1]", b"\xff\0"]
NOT_JSON = [math.nan, -math.inf, b"ab", {1: 2}, Decimal(1), datetime(2030, 1, 1, tzinfo=UTC)]
NOT_JSON += [datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))]


class Case(NamedTuple):
    value: Any
    attributes: dict[str, Any]


def json_value(rng: random.Random, depth: int = 2) -> Any:
    scalars = [None, True, False, -(2**80), 10**30, rng.getrandbits(64), rng.uniform(-1e6, 1e6)]
    if depth == 0 or rng.random() < 0.3:
        return rng.choice(rng.choice([scalars, TEXTS, INTEGERS, FLOATS]))
    items = [json_value(rng, depth - 1) for _ in range(rng.randrange(4))]
    return items if rng.random() < 0.5 else {rng.choice([*TEXTS, "__proto__"]): item for item in items}


def random_case(rng: random.Random) -> Case:
    value = rng.choice([rng.choice(TEXTS), rng.choice(BYTES), json_value(rng), json_value(rng)])
    kinds = [TEXTS, INTEGERS, FLOATS, BYTES, [True, False]]
    attributes = {name: rng.choice(rng.choice(kinds)) for name in rng.sample("abc", rng.randrange(3))}
    if rng.random() < 0.3:
        others = ["text/csv", "application/json-seq"]
        attributes["content-type"] = rng.choice(others if isinstance(value, str | bytes) else JSON_TYPES)
    return Case(value, attributes)


def exact(value: Any) -> Any:
    """Return a form in which False differs from 0, and a large integer from the nearest float."""
    if isinstance(value, dict):
        return {key: exact(item) for key, item in value.items()}
    return list(map(exact, value)) if isinstance(value, list) else (type(value), value)


# --- programs without a codec -----------------------------------------------------------------------------------------


def encoded(case: Case) -> Case:
    if isinstance(case.value, bytes):
        return case
    is_text = isinstance(case.value, str)
    label = {"content-type": "text/plain" if is_text else JSON_TYPES[0]}
    return Case(case.value if is_text else json.dumps(case.value), label | case.attributes)


def decoded(body: str | bytes, attributes: dict[str, Any]) -> Case:
    return Case(json.loads(body) if attributes.get("content-type") in JSON_TYPES else body, attributes)


def as_http(case: Case) -> dict[str, Any]:
    case = encoded(case) if isinstance(case.value, str) else case
    binary = {name: b64encode(value).decode() for name, value in case.attributes.items() if isinstance(value, bytes)}
    fields = {"attributes": case.attributes | binary, "attribute_types": dict.fromkeys(binary, "Binary")}
    if isinstance(case.value, bytes):
        return fields | {"body_base64": b64encode(case.value).decode()}
    return fields | {"body" if isinstance(case.value, str) else "body_json": case.value}


def from_http(message: dict[str, Any]) -> Case:
    binary = [name for name, kind in message.get("attribute_types", {}).items() if kind == "Binary"]
    attributes = message["attributes"] | {name: b64decode(message["attributes"][name]) for name in binary}
    return decoded(message["body"] if "body" in message else b64decode(message["body_base64"]), attributes)


def as_aws(attributes: dict[str, Any]) -> dict[str, Any]:
    def typed(value: Any) -> dict[str, Any]:
        if isinstance(value, bytes):
            return {"DataType": "Binary", "BinaryValue": value}
        return {"DataType": "String" if isinstance(value, str) else "Number", "StringValue": str(value)}

    return {name: typed(value) for name, value in attributes.items()}


def from_aws(message: dict[str, Any]) -> Case:
    def value_of(each: dict[str, Any]) -> Any:
        return json.loads(each["StringValue"]) if each["DataType"] == "Number" else each.get("StringValue")

    given = message.get("MessageAttributes", {})
    attributes = {name: each.get("BinaryValue") or value_of(each) for name, each in given.items()}
    return decoded(message["Body"], attributes)


def fits_aws(case: Case) -> bool:
    """SQS has no binary bodies, booleans, empty values or control characters."""
    values = [encoded(case).value, *case.attributes.values()]
    is_plain = all(each not in ("", b"", "\0\r\n") and not isinstance(each, bool) for each in values)
    return is_plain and not isinstance(case.value, bytes)


def fits_command(case: Case) -> bool:
    return all(isinstance(each, str) for each in (encoded(case).value, *case.attributes.values()))


def tagged(value: Any) -> Any:
    """Return a value in the form of `tests/scenarios/driver.py`."""
    if isinstance(value, dict):
        return {key: tagged(item) for key, item in value.items()}
    if isinstance(value, bytes):
        return {"$bytes": b64encode(value).decode()}
    if type(value) is int and abs(value) >= 2**53:
        return {"$integer": str(value)}
    return list(map(tagged, value)) if isinstance(value, list) else value


def untagged(value: Any) -> Any:
    match value:
        case {"$bytes": text}:
            return b64decode(text)
        case {"$integer": text}:
            return int(text)
        case dict():
            return {key: untagged(item) for key, item in value.items()}
        case list():
            return list(map(untagged, value))
    return float(value) if type(value) is int and abs(value) >= 2**53 else value


# --- senders and receivers --------------------------------------------------------------------------------------------


class Interfaces:
    """Each queue has a topic of the same name, which copies its messages to the queue."""

    def __init__(self, node, hook, capsys, stack):
        self.node, self.hook, self.capsys, self.stack = node, hook, capsys, stack
        self.url = f"http://127.0.0.1:{node.port}"

    async def open(self):
        self.http = await self.stack.enter_async_context(AsyncClient(self.url, stream=False))
        self.stream = await self.stack.enter_async_context(AsyncClient(self.url, stream=True))
        self.blocking = Client(self.url)
        self.stack.push_async_callback(asyncio.to_thread, self.blocking.close)
        self.sqs, self.sns = (
            self.stack.enter_context(closing(boto3.client(name, endpoint_url=self.url))) for name in ("sqs", "sns")
        )
        typescript = running(command_of("typescript"), {"TRIMARAN_URL": self.url}, 10_000)
        self.typescript = await self.stack.enter_async_context(typescript)

    async def send(self, sender: str, queue: str, case: Case) -> None:
        value, attributes = case
        body, labelled = encoded(case) if sender in ("msgpack", "command", "sqs", "sns") else case
        match sender:
            case "async":
                await self.http.queue(queue).send_batch([value], attributes=attributes)
            case "stream":
                await self.stream.queue(queue).send(value, attributes=attributes)
            case "topic":
                await self.http.topic(queue).publish(value, attributes=attributes)
            case "blocking":
                await asyncio.to_thread(self.blocking.queue(queue).send, value, attributes=attributes)
            case "typed":
                await self.http.queue(queue, type(value)).send(value, attributes=attributes)
            case "typescript":
                await self.typescript.result(
                    "send_value", queue=queue, value=tagged(value), attributes=tagged(attributes)
                )
            case "json":
                await self.node.send(as_http(case), queue=queue)
            case "msgpack":
                await self.http.request("POST", f"/v1/queues/{queue}/messages", {"body": body, "attributes": labelled})
            case "command":
                flags = [f"--attribute={name}={each}" for name, each in labelled.items()]
                assert not await asyncio.to_thread(run, ["send", queue, "--url", self.url, *flags, "--", body])
            case "sqs":
                fields = {"QueueUrl": self.queue_url(queue), "MessageAttributes": as_aws(labelled)}
                await asyncio.to_thread(self.sqs.send_message, MessageBody=body, **fields)
            case "sns":
                fields = {"TopicArn": f"arn:aws:sns:us-east-1:000000000000:{queue}"}
                await asyncio.to_thread(self.sns.publish, Message=body, MessageAttributes=as_aws(labelled), **fields)

    async def receive(self, receiver: str, queue: str, count: int) -> list[Case]:
        match receiver:
            case "async" | "stream":
                client = self.stream if receiver == "stream" else self.http
                return [Case(each.body, each.attributes) for each in await client.queue(queue).receive_batch(count)]
            case "blocking":
                messages = await asyncio.to_thread(self.blocking.queue(queue).receive_batch, count)
                return [Case(each.body, each.attributes) for each in messages]
            case "typescript":
                self.typescript.do("respond", queue=queue)
                await self.typescript.expect("received", count)
                events = self.typescript.seen("received")
                return [Case(untagged(each["value"]), untagged(each["attributes"])) for each in events]
            case "json":
                document = await self.node.ok("POST", f"/v1/queues/{queue}/receive", {"max": count})
                return list(map(from_http, document["messages"]))
            case "command":
                self.capsys.readouterr()
                await asyncio.to_thread(run, ["receive", queue, "--url", self.url, "--json", f"--max={count}"])
                return [from_http(json.loads(line)) for line in self.capsys.readouterr().out.split("\n") if line]
            case "push":
                await self.node.target(self.hook.url, queue, format="message", concurrency=1)
                await self.hook.wait_for(count)
                return [from_http(json.loads(post.body)) for post in self.hook.posts]
        fields = {"QueueUrl": self.queue_url(queue), "MessageAttributeNames": ["All"]}
        responses = [await asyncio.to_thread(self.sqs.receive_message, **fields) for _ in range(count)]
        return [from_aws(each["Messages"][0]) for each in responses]

    def queue_url(self, queue: str) -> str:
        return f"{self.url}/000000000000/{queue}"


PYTHON = ["async", "stream", "topic", "blocking", "typed"]
SENDERS = [*PYTHON, "typescript", "json", "msgpack", "command", "sqs", "sns"]
RECEIVERS = ["async", "stream", "blocking", "typescript", "json", "command", "push", "sqs"]


@pytest.fixture
async def interfaces(node, hook, capsys):
    async with AsyncExitStack() as stack:
        opened = Interfaces(node, hook, capsys, stack)
        await opened.open()
        await opened.http.queue("q").create(lease=3600)
        await (await opened.http.topic("q").create()).subscribe(opened.http.queue("q"))
        yield opened


@pytest.mark.parametrize("receiver", RECEIVERS)
async def test_value_arrives_as_it_was_sent_or_its_send_raises(interfaces, receiver):
    rng = random.Random(receiver)
    sent = []
    for sender in SENDERS:
        for value in NOT_JSON if sender in PYTHON else ():
            with pytest.raises(TypeError):
                await interfaces.send(sender, "q", Case(rng.choice([[value], {"a": [json_value(rng), value]}]), {}))
        for case in (random_case(rng) for _ in range(CASES)):
            if (fits_aws(case) or not {sender, receiver} & {"sqs", "sns"}) and (
                sender != "command" or fits_command(case)
            ):
                await interfaces.send(sender, "q", case)
                sent.append((sender, case))
    assert {sender for sender, _ in sent} == set(SENDERS)
    for (sender, case), (value, attributes) in zip(
        sent, await interfaces.receive(receiver, "q", len(sent)), strict=True
    ):
        label = {"content-type": attributes["content-type"]} if "content-type" in attributes else {}
        assert exact([value, attributes]) == exact([case.value, label | case.attributes]), sender


async def test_number_attribute_that_no_float_holds_arrives_as_its_text(interfaces):
    texts = {"a": "0.12345678901234567891", "b": "1" + "0" * 30, "c": "1.10"}
    attributes = {name: {"DataType": "Number", "StringValue": text} for name, text in texts.items()}
    await interfaces.node.send(
        {"body": "x", "attributes": texts, "attribute_types": dict.fromkeys(texts, "Number")}, queue="q"
    )
    fields = {"QueueUrl": interfaces.queue_url("q")}
    await asyncio.to_thread(interfaces.sqs.send_message, MessageBody="x", MessageAttributes=attributes, **fields)
    assert [each["attributes"] for each in await interfaces.http.queue("q").peek()] == [texts | {"c": 1.1}] * 2
    response = await asyncio.to_thread(interfaces.sqs.receive_message, MessageAttributeNames=["All"], **fields)
    assert response["Messages"][0]["MessageAttributes"] == attributes
