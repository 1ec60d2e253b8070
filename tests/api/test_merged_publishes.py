"""Batches of publishes behave like requests in turn: in HTTP, SNS and streams."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest

from tests.api.fake_client import FakeClient, Gateway, gateway
from tests.api.keys import keyed_gateway, make_key
from tests.api.validated_requests import ask
from tests.api.wires import (
    OTHER,
    document,
    parsed,
    request,
    served,
    signed,
    statuses,
    still_clock,
    together,
    with_headers,
)
from tests.stream.peer import connect
from trimaran.api.aws.endpoint import FORM
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.topics import GetTopic

pytestmark = pytest.mark.slow

__all__ = ["still_clock"]

every_protocol = pytest.mark.parametrize("protocol", ["http", "sns", "stream"])
SNS_NAMES = {"body": "Message", "group": "MessageGroupId", "dedup_id": "MessageDeduplicationId"}
_UNIQUE = re.compile(r"(?<=<RequestId>)[^<]*|(?<=Timestamp)[^Z]*Z")


def sns(action: str, topic: str = "t", key: str = "", **parameters: str) -> bytes:
    common = {"Action": action, "Version": "2010-03-31", "TopicArn": f"arn:aws:sns:local:000000000000:{topic}"}
    return request(
        "/", urlencode(common | parameters).encode(), *[f"amz-sdk-invocation-id: {key}"] * bool(key), form=FORM
    )


class Publisher:
    """Publishes to one topic in one protocol. A request is an idempotency key and a message."""

    def __init__(self, node: Gateway, protocol: str, topic: str) -> None:
        self.node, self._protocol, self.topic = node, protocol, topic

    def _raw(self, key: str, message: dict) -> bytes:
        if self._protocol != "sns":
            headers = [f"Idempotency-Key: {key}"] * bool(key)
            return request(f"/v1/topics/{self.topic}/messages", msgspec.json.encode(message), *headers)
        if "messages" not in message:
            return sns("Publish", self.topic, key, **{SNS_NAMES[name]: value for name, value in message.items()})
        entries = {
            f"PublishBatchRequestEntries.member.{at}.{SNS_NAMES.get(name, name)}": value
            for at, each in enumerate(message["messages"], 1)
            for name, value in (each | {"Id": f"e{at}"}).items()
        }
        return sns("PublishBatch", self.topic, key, **entries)

    async def _responses(self, raw: list[bytes]) -> list[Any]:
        wires = await together(self.node, raw)
        if self._protocol == "sns":
            return [_UNIQUE.sub("", wire._written.partition(b"\r\n\r\n")[2].decode()) for wire in wires]
        return list(map(document, wires))

    async def at_once(self, *asked: tuple[str, dict]) -> list[Any]:
        self.node.client.asked.clear()
        if self._protocol != "stream":
            return await self._responses([self._raw(*each) for each in asked])
        async with connect(self.node) as peer:
            numbered = list(enumerate(asked, 1))
            await peer.write(
                *(["publish", at, self.topic, each, {"idempotency_key": key or None}] for at, (key, each) in numbered)
            )
            return [(await peer.take(at, "ok", "error"))[1] for at, _ in numbered]

    async def in_turn(self, *asked: tuple[str, dict]) -> list[Any]:
        """Make requests one after the other, through aiohttp."""
        raw = [with_headers(self._raw(*each), "Content-Encoding: identity") for each in asked]
        return [(await self._responses([each]))[0] for each in raw]

    def submitted(self) -> list[int]:
        return [each.inner.count for each in self.node.client.asked if type(each.inner) is Publish]

    async def subscribe(self, queue: str, settings: dict, **subscription: Any) -> None:
        assert (await ask(self.node, "PUT", f"/v1/queues/{queue}", settings)).status == 201
        path = f"/v1/topics/{self.topic}/subscriptions/{queue}"
        assert (await ask(self.node, "PUT", path, {"queue": queue, **subscription})).status == 201

    async def get(self, path: str) -> dict:
        async with self.node.http.get(path) as response:
            return await response.json(content_type=None)

    async def stored(self, queue: str) -> list[dict]:
        return (await self.get(f"/v1/queues/{queue}/messages?limit=1000"))["messages"]

    async def bodies(self, queue: str) -> str:
        return "".join(each["body"] for each in await self.stored(queue))


@asynccontextmanager
async def publishing(protocol: str, topic: str = "t", client: FakeClient | None = None) -> AsyncIterator[Publisher]:
    async with gateway(client) as node:
        assert (await ask(node, "PUT", f"/v1/topics/{topic}", {"fifo": topic.endswith(".fifo")})).status == 201
        yield Publisher(node, protocol, topic)


def letters(text: str) -> list[tuple[str, dict]]:
    return [(f"key-{letter}", {"body": letter}) for letter in text]


@every_protocol
@pytest.mark.parametrize("topic", ["t", "t.fifo"])
@pytest.mark.parametrize("size", [1, 3])
async def test_batch_of_publishes_equals_requests_in_turn(protocol: str, topic: str, size: int) -> None:
    rng = Random(f"{protocol} {topic} {size}")
    is_fifo = topic != "t"

    def message() -> dict:
        body = rng.choice("abcdefghijklmnop")
        options = {"group": rng.choice("gh"), "dedup_id": body} if is_fifo else {}
        native = [{}, {"routing_key": "x"}, {"routing_key": "y", "dedup_id": body}, {"key": body, "unique": True}]
        return {"body": body} | options | ({} if protocol == "sns" else rng.choice(native[: 2 if is_fifo else 4]))

    def asked(key: str) -> tuple[str, dict]:
        return key, message() if size == 1 else {"messages": [message() for _ in range(rng.randint(1, size))]}

    async with publishing(protocol, topic) as batched, publishing(protocol, topic) as usual:
        first = asked("first")
        queues = ["some", "wrapped"] if protocol == "sns" else ["some"]
        for each in (batched, usual):
            await each.subscribe("some", {}, pattern="#" if protocol == "sns" else "x")
            if protocol == "sns":
                await ask(each.node, "PUT", "/v1/queues/wrapped", {})
                subscribe = sns("Subscribe", topic, Protocol="sqs", Endpoint="arn:aws:sqs:local:000000000000:wrapped")
                assert statuses(await together(each.node, [subscribe])) == [200]
            elif size > 1:
                await each.subscribe("all", {})
            await each.at_once(first)
        for number in range(3):
            requests = [asked(f"{number}-{at}") for at in range(6)]
            responses = await batched.at_once(*requests)
            assert len(batched.submitted()) == 1
            assert responses == await usual.in_turn(*requests) == await batched.in_turn(*requests)
        for queue in queues:
            assert _UNIQUE.sub("", str(await batched.stored(queue))) == _UNIQUE.sub("", str(await usual.stored(queue)))
        for path in (f"/v1/topics/{topic}", *(f"/v1/topics/{topic}/messages/{at}" for at in range(1, 20))):
            assert await batched.get(path) == await usual.get(path)


@every_protocol
async def test_batch_of_publishes_with_a_retry_publishes_it_once(protocol: str) -> None:
    async with publishing(protocol) as publisher:
        await publisher.subscribe("q", {})
        [a] = await publisher.at_once(*letters("a"))
        assert (await publisher.at_once(*letters("bac")))[1] == a
        await publisher.at_once(*letters("de"))
        assert (publisher.submitted(), await publisher.bodies("q")) == ([2], "abcde")


@every_protocol
@pytest.mark.parametrize("has_spare", [False, True])
async def test_batch_of_publishes_fills_a_queue_as_requests_in_turn_do(protocol: str, has_spare: bool) -> None:
    async with publishing(protocol) as publisher:
        await ask(publisher.node, "PUT", "/v1/queues/spare", {})
        await publisher.subscribe("all", {})
        await publisher.subscribe("small", {"messages_max": 3}, **({"dead_letter_queue": "spare"} if has_spare else {}))
        await publisher.at_once(*letters("a"))
        await publisher.at_once(*letters("bcde"))
        assert publisher.submitted() == [4, 1, 1, 1, 1] + [1, 1] * (not has_spare), "a refused request is repeated"
        found = [await publisher.bodies(queue) for queue in ("all", "small", "spare")]
        assert found == (["abcde", "abc", "de"] if has_spare else ["abc", "abc", ""])
        await publisher.at_once(*letters("fg"))
        assert publisher.submitted() == [1, 1] * (1 if has_spare else 2)


async def test_batch_of_publishes_stays_within_the_copy_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("trimaran.storage.rules.publish", "trimaran.cluster.client.fan_outs"):
        monkeypatch.setattr(f"{module}.PUBLISH_COPIES_MAX", 18)
    async with publishing("stream") as publisher:
        for queue in "pqr":
            await publisher.subscribe(queue, {})
        await publisher.at_once(*letters("abcdefg"))
        assert publisher.submitted() == [1] * 7
        await publisher.at_once(*letters("hijklmn"))
        assert publisher.submitted() == [3, 3, 1]


async def test_sns_publish_reads_the_topic_only_after_its_attributes_have_changed() -> None:
    async def set_attribute(name: str, value: str) -> None:
        change = sns("SetTopicAttributes", "t.fifo", AttributeName=name, AttributeValue=value)
        assert await served(publisher.node, change) == (200, "usual")

    async def publish(**message: str) -> tuple[bool, int]:
        """Return whether a publish succeeds, and how often it reads the topic."""
        [response] = await publisher.at_once(("", {"body": "x", "group": "g"} | message))
        return "<MessageId>" in response, [type(each) for each in publisher.node.client.asked].count(GetTopic)

    async with publishing("sns", "t.fifo") as publisher:
        assert [await publish(dedup_id="1"), await publish()] == [(True, 0), (False, 1)]
        await set_attribute("ContentBasedDeduplication", "true")
        assert [await publish(), await publish()] == [(True, 1), (True, 0)]
        await set_attribute("MaximumMessageSize", "1024")
        assert [await publish(body="x" * 1025), await publish()] == [(False, 1), (True, 0)]
        await set_attribute("ContentBasedDeduplication", "false")
        assert await publish() == (False, 1)


@pytest.mark.parametrize("suffix", ["&Action=GetTopicAttributes", "&%41ction=GetTopicAttributes"])
async def test_sns_hot_path_serves_only_the_action_that_it_has_cached(suffix: str) -> None:
    publish = sns("Publish", Message="x")
    async with publishing("sns") as publisher:
        node = publisher.node
        assert [await served(node, publish) for _ in range(2)] == [(200, "usual"), (200, "hot")]
        [wire] = await together(node, [request("/", publish.partition(b"\r\n\r\n")[2] + suffix.encode(), form=FORM)])
        assert b"<GetTopicAttributesResult>" in wire._written


async def test_batch_takes_concurrent_publishes_as_boto3_makes_them() -> None:
    asked = [signed(sns("Publish", key=f"{at}", Message=f"{at}"), service="sns") for at in range(9)]
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/topics/t", {})
        make_key(node, OTHER, "secret", "admin")
        await together(node, [asked.pop()])
        node.client.asked.clear()
        before = parsed(node)
        wires = await together(node, asked)
        [operation] = node.client.asked
        assert (parsed(node), operation.sender, [key.owner for key in operation.keys]) == (before, OTHER, [OTHER] * 8)
        for wire in wires:
            in_header, in_body = re.findall(rb"RequestId(?:: |>)([\w-]{36})", wire._written)
            assert in_header == in_body
        assert await served(node, asked[0].replace(b"Message=0", b"Message=1")) == (403, "usual")
