"""Batches of sends with keys and options, and of acks, behave like requests in turn: in HTTP, SQS and streams."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Any, NamedTuple

import msgspec
import pytest

from tests.api.fake_client import FakeClient, Gateway, gateway, unknown
from tests.api.keys import keyed_gateway, make_key
from tests.api.validated_requests import ask, receipts, send
from tests.api.wires import (
    OTHER,
    QUEUE_URL,
    Wire,
    document,
    head_and_body,
    idle,
    parsed,
    request,
    signed,
    sqs,
    still_clock,
    together,
    with_headers,
)
from tests.stream.peer import connect
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.send import Send

pytestmark = pytest.mark.slow

__all__ = ["still_clock"]

every_protocol = pytest.mark.parametrize("protocol", ["http", "sqs", "stream"])


class Asked(NamedTuple):
    """A send with the options of its protocol, or an ack of the receipt `body`."""

    body: str
    key: str = ""
    options: dict[str, Any] = {}
    trace: int = 0
    is_ack: bool = False

    @property
    def parent(self) -> str:
        return f"00-{self.trace:032x}-{'2' * 16}-01" if self.trace else ""

    @property
    def native(self) -> dict[str, Any]:
        return {"receipts": [self.body]} if self.is_ack else {"body": self.body, **self.options}


class Caller:
    """Makes requests to one queue in one protocol, and returns the documents of the responses."""

    def __init__(self, node: Gateway, protocol: str, queue: str = "jobs") -> None:
        self.node, self._protocol, self._queue = node, protocol, queue

    def _raw(self, asked: Asked) -> bytes:
        if self._protocol == "http":
            path = f"/v1/queues/{self._queue}/{'ack' if asked.is_ack else 'messages'}"
            headers = {"Idempotency-Key": asked.key, "traceparent": asked.parent}
            raw = request(path, msgspec.json.encode(asked.native))
        else:
            action, name = ("DeleteMessage", "ReceiptHandle") if asked.is_ack else ("SendMessage", "MessageBody")
            headers = {"amz-sdk-invocation-id": asked.key, "X-Amzn-Trace-Id": asked.parent}
            raw = sqs(action, QueueUrl=QUEUE_URL.replace("jobs", self._queue), **{name: asked.body}, **asked.options)
        return with_headers(raw, *(f"{name}: {value}" for name, value in headers.items() if value))

    async def learn(self, *examples: Asked) -> None:
        """Cache the routes of these requests."""
        for each in examples:
            await together(self.node, [self._raw(each)])
        await ask(self.node, "POST", f"/v1/queues/{self._queue}/purge", {})

    async def at_once(self, *asked: Asked) -> list[Any]:
        """Make requests that arrive in one event-loop iteration."""
        self.node.client.asked.clear()
        if self._protocol != "stream":
            before = parsed(self.node)
            wires = await together(self.node, list(map(self._raw, asked)))
            assert parsed(self.node) == before
            return list(map(document, wires))
        frames = []
        for number, each in enumerate(asked, 1):
            options = {"idempotency_key": each.key or None, "traceparent": each.parent}
            frames.append(["ack" if each.is_ack else "send", number, self._queue, each.native, options])
        async with connect(self.node) as peer:
            await peer.write(*frames)
            return [(await peer.take(frame[1], "ok", "error"))[1] for frame in frames]

    async def in_turn(self, *asked: Asked) -> list[Any]:
        """Make requests one after the other, through aiohttp."""
        usual = Caller(self.node, "sqs" if self._protocol == "sqs" else "http", self._queue)
        raw = [with_headers(usual._raw(each), "Content-Encoding: identity") for each in asked]
        return [document((await together(self.node, [each]))[0]) for each in raw]

    def submitted(self) -> list[tuple[str, int]]:
        """Return the kind and the number of messages of each send since `at_once` began."""
        sends = [each for each in self.node.client.asked if type(each.inner) is Send]
        return [
            ("alone" if type(each) is Keyed else "keys" if each.keys else "plain", each.inner.count) for each in sends
        ]

    async def stored(self) -> list[dict[str, Any]]:
        return (await ask(self.node, "GET", f"/v1/queues/{self._queue}/messages?limit=1000"))["messages"]

    async def bodies(self) -> str:
        return "".join(each["body"] for each in await self.stored())


@asynccontextmanager
async def calling(protocol: str, client: FakeClient | None = None) -> AsyncIterator[Caller]:
    async with gateway(client) as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        caller = Caller(node, protocol)
        await caller.learn(Asked("-"), Asked("-", "learn"), Asked("1" * 18, is_ack=True))
        yield caller


A, B, C = (Asked(letter, f"key-{letter}") for letter in "abc")


@every_protocol
async def test_batch_with_keys_lets_each_request_be_retried_alone_or_in_another_batch(protocol: str) -> None:
    async with calling(protocol) as caller:
        a, b = await caller.at_once(A, B)
        assert a != b
        assert caller.submitted() == [("keys", 2)]
        assert await caller.in_turn(B, A) == [b, a]
        assert await caller.at_once(B) == [b]
        c, again = await caller.at_once(C, A)
        assert (again, await caller.in_turn(C)) == (a, [c])
        assert await caller.bodies() == "abc"


@every_protocol
async def test_batch_with_the_same_key_twice_sends_once(protocol: str) -> None:
    async with calling(protocol) as caller:
        a, b, again = await caller.at_once(A, B, A)
        assert a == again != b
        assert await caller.bodies() == "ab"


@every_protocol
async def test_batch_with_a_reused_key_refuses_only_that_request(protocol: str) -> None:
    """SQS has no such error, and sends the message."""
    async with calling(protocol) as caller:
        await caller.at_once(A)
        _, reused, _ = await caller.at_once(B, A._replace(body="x"), C)
        assert (reused.get("status"), await caller.bodies()) == ((None, "abxc") if protocol == "sqs" else (422, "abc"))


@every_protocol
async def test_batch_takes_requests_with_and_without_keys(protocol: str) -> None:
    async with calling(protocol) as caller:
        a, _, b, *_ = await caller.at_once(A, Asked("x"), B, Asked("y"), Asked("z"))
        assert caller.submitted() == [("keys", 5)]
        assert (await caller.in_turn(A, B), await caller.bodies()) == ([a, b], "axbyz")


@every_protocol
async def test_batch_with_keys_and_an_unknown_outcome_is_not_repeated(protocol: str) -> None:
    async with calling(protocol) as caller:
        caller.node.client.fails_with = unknown()
        assert all("the leader fell silent" in str(each) for each in await caller.at_once(A, B))
        assert caller.submitted() == [("keys", 2)]


@every_protocol
async def test_batch_has_no_keys_while_keys_of_store_format_2_may_exist(protocol: str) -> None:
    """Such a key has another name, which only a request that runs alone looks up."""
    async with calling(protocol) as caller:
        caller.node.client.has_old_idempotency_keys = True
        responses = await caller.at_once(A, B)
        assert caller.submitted() == [("alone", 1)] * 2
        assert (await caller.in_turn(A, B), await caller.bodies()) == (responses, "ab")


NATIVE_OPTIONS = [
    *({}, {"group": "g"}, {"group": "h", "dedup_id": "1"}, {"group": "g", "dedup_id": "2"}, {"delay_ms": 500}),
    *({"group": "g", "key": "k", "unique": True}, {"key": "k"}, {"attributes": {"n": 1}, "ttl_ms": 9000}),
]
ATTRIBUTE = {"MessageAttributes": {"n": {"DataType": "Number", "StringValue": "1"}}}
SQS_OPTIONS = {
    "jobs": [{}, {"DelaySeconds": 1}, {"MessageGroupId": "g"}, ATTRIBUTE],
    "jobs.fifo": [
        *({"MessageGroupId": group} for group in "gh"),
        {"MessageGroupId": "g", "MessageDeduplicationId": "1"},
        {"MessageGroupId": "h", **ATTRIBUTE},
    ],
}


@pytest.mark.extended
@every_protocol
@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize(
    ("queue", "settings"),
    [
        ("jobs", {"dedup_window_ms": 60_000}),
        ("jobs.fifo", {"fifo": True, "dedup_by": "content", "dedup_window_ms": 60_000}),
    ],
)
async def test_batch_with_options_and_traces_equals_requests_in_turn(
    protocol: str, has_keys: bool, queue: str, settings: dict
) -> None:
    rng = Random(f"{protocol} {has_keys} {queue}")
    choices = SQS_OPTIONS[queue] if protocol == "sqs" else NATIVE_OPTIONS
    choices = [each for each in choices if "group" in each or protocol == "sqs" or queue == "jobs"]
    async with AsyncExitStack() as stack:
        batched, usual = [Caller(await stack.enter_async_context(gateway()), protocol, queue) for _ in range(2)]
        for caller in (batched, usual):
            assert (await ask(caller.node, "PUT", f"/v1/queues/{queue}", settings)).status == 201
            await caller.learn(*(Asked("-", "learn" * has_keys * (1 + at), choices[0], at) for at in (0, 1)))
        for number in range(6):
            # In SQS, messages with attributes are batched apart from the others, and so get their ids in another order.
            alike = [each for each in choices if protocol != "sqs" or ("MessageAttributes" in each) == (number < 2)]
            asked = [
                Asked(rng.choice("abcdef"), f"{number}-{at}" * has_keys, rng.choice(alike), rng.randrange(3))
                for at in range(6)
            ]
            responses = await batched.at_once(*asked)
            assert batched.submitted() == [("keys" if has_keys else "plain", 6)]
            assert responses == await usual.in_turn(*asked)
            if has_keys:
                assert await batched.in_turn(*asked) == responses
        assert await batched.stored() == await usual.stored()


@every_protocol
async def test_batch_of_acks_is_one_operation(protocol: str) -> None:
    async with calling(protocol) as caller:
        await send(caller.node, "jobs", *"abcd")
        held = await receipts(caller.node, "jobs")
        responses = await caller.at_once(*(Asked(each, is_ack=True) for each in (held[2], held[0], held[1][:-1] + "f")))
        assert [len(each.claims) for each in caller.node.client.asked] == [3]
        if protocol != "sqs":
            assert [each["results"][0]["status"] for each in responses] == ["acked", "acked", "stale"]
        assert await caller.bodies() == "bd"


@pytest.mark.parametrize("protocol", ["http", "stream"])
async def test_batch_lets_only_one_of_two_acks_of_a_receipt_succeed(protocol: str) -> None:
    async with calling(protocol) as caller:
        await send(caller.node, "jobs", "a", "b")
        a, b = (Asked(each, is_ack=True) for each in await receipts(caller.node, "jobs"))
        assert [each["results"][0]["status"] for each in await caller.at_once(a, b, a)] == ["acked", "acked", "stale"]


@every_protocol
async def test_batch_acks_a_message_whose_lease_has_expired(protocol: str) -> None:
    """A receipt stays valid until the message is received again."""
    async with calling(protocol) as caller:
        await send(caller.node, "jobs", "a", "b", "c")
        held = await receipts(caller.node, "jobs", 2, lease_ms=1000)
        caller.node.client.pass_time(2000)
        await caller.at_once(*(Asked(each, is_ack=True) for each in held))
        assert await caller.bodies() == "c"


async def test_batch_takes_concurrent_sends_as_boto3_makes_them() -> None:
    """They are signed, each has an invocation id, and the body follows the head."""
    asked = [signed(sqs("SendMessage", f"amz-sdk-invocation-id: {at}", MessageBody=f"{at}")) for at in range(9)]
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        make_key(node, OTHER, "secret", "admin")
        await together(node, [asked.pop()])
        node.client.asked.clear()
        wires = [Wire(node, "127.0.0.1") for _ in asked]
        for pieces in zip(*map(head_and_body, asked), strict=True):
            await idle()
            for wire, piece in zip(wires, pieces, strict=True):
                wire.protocol.data_received(piece)
        await idle()
        [operation] = node.client.asked
        assert (operation.count, {key.owner for key in operation.keys}, len(operation.keys)) == (8, {OTHER}, 8)
        assert len({document(wire)["MessageId"] for wire in wires}) == 8
        for wire in wires:
            wire.close()
