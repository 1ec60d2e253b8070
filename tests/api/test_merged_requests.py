"""Sends that take the hot path together share one operation, and each gets the response that it would get alone."""

import asyncio
import gc
from collections.abc import AsyncIterator
from functools import partial
from random import Random
from types import FrameType, SimpleNamespace

import msgspec
import pytest

from tests.api.fake_client import Gateway, gateway, unknown
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.test_hot_path_fuzzed import REQUEST_BODIES
from tests.api.validated_requests import JSON, MSGPACK, ask
from tests.api.wires import (
    ADMIN,
    OTHER,
    PATH,
    QUEUE_URL,
    SEND,
    Wire,
    arrive,
    document,
    idle,
    parsed,
    request,
    sending,
    signed,
    sqs,
    statuses,
    still_clock,
    together,
)
from trimaran.api.access import key_cache
from trimaran.api.access.request_rates import Throttle
from trimaran.api.gateway import taskless
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.meter import ABANDONED
from trimaran.storage.operations.access_keys import RevokeAccessKey

pytestmark = pytest.mark.slow

__all__ = ["still_clock"]

ROUTE = "POST /v1/queues/{queue}/messages"
LARGEST = UNCOUNTED_BYTES - len('{"body":""}')
"""The largest message body that takes the hot path."""


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    async with gateway() as opened:
        await ask(opened, "PUT", "/v1/queues/jobs", {})
        await learn(opened, SEND())
        yield opened


async def learn(node: Gateway, asked: bytes, **headers: str) -> None:
    """Cache the route of the request's head, and remove the traces of that request."""
    assert statuses(await together(node, [asked])) == [201]
    await ask(node, "POST", "/v1/queues/jobs/purge", {}, **headers)
    node.client.asked.clear()


def operation_sizes(node: Gateway) -> list[int]:
    return [operation.count for operation in node.client.asked]


async def stored(node: Gateway) -> dict[int, str]:
    listed = await ask(node, "GET", f"{PATH}?limit=1000")
    return {message["message_id"]: message["body"] for message in listed["messages"]}


async def confirmed_bodies(node: Gateway, wires: list[Wire]) -> list[list[str]]:
    """Return, for each response, the stored bodies of its message ids. There must be no other messages."""
    bodies = await stored(node)
    found = [[bodies.pop(each["message_id"]) for each in document(wire).get("messages", [])] for wire in wires]
    assert not bodies
    return found


def hold_operations(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Make the cluster respond only once the returned event is set."""
    released, submit = asyncio.Event(), node.client.submit

    async def held(*arguments, **options):
        await released.wait()
        return await submit(*arguments, **options)

    monkeypatch.setattr(node.client, "submit", held)
    return released


async def test_hot_batch_gives_each_request_the_ids_of_its_own_messages(node: Gateway) -> None:
    bodies = [[""], ["a", "", "c"], ["\0"], ["x" * (UNCOUNTED_BYTES - len('{"messages":[{"body":""}]}'))]]
    wires = await together(node, [sending({"messages": [{"body": body} for body in each]}) for each in bodies])
    assert operation_sizes(node) == [6]
    assert await confirmed_bodies(node, wires) == bodies
    assert node._server.meter.read(0).requests[ROUTE] == {201: 1 + len(bodies)}


async def test_hot_batch_takes_options_and_leaves_out_an_invalid_request(node: Gateway) -> None:
    asked = [{"body": "a"}, {"body": "late", "delay_ms": 9000}, {"bod": 1}, {"body": "b"}]
    wires = await together(node, list(map(sending, asked)))
    assert statuses(wires) == [201, 201, 400, 201]
    assert operation_sizes(node) == [3]
    assert await confirmed_bodies(node, wires) == [["a"], ["late"], [], ["b"]]
    assert (await ask(node, "GET", "/v1/queues/jobs"))["delayed"] == 1


@pytest.mark.parametrize(
    ("invalid", "status", "field"),
    [
        ({"body": "too long"}, 413, "$.body"),
        ({"body": "b", "attributes": {"": 1}}, 400, "$.attributes"),
        ({}, 400, "$.body"),
    ],
)
async def test_hot_batch_refuses_only_the_invalid_request(
    node: Gateway, invalid: dict, status: int, field: str
) -> None:
    await ask(node, "PATCH", "/v1/queues/jobs", {"body_bytes_max": 4})
    wires = await together(node, [sending({"body": "a"}), sending(invalid), sending({"body": "c"})])
    assert statuses(wires) == [201, status, 201]
    assert document(wires[1])["field"] == field
    assert await confirmed_bodies(node, wires) == [["a"], [], ["c"]]


async def test_hot_batch_fills_a_bounded_queue_exactly(node: Gateway) -> None:
    await ask(node, "PATCH", "/v1/queues/jobs", {"messages_max": 3})
    wires = await together(node, [sending({"body": letter}) for letter in "abcde"])
    assert await confirmed_bodies(node, wires) == [["a"], ["b"], ["c"], [], []]


async def test_hot_batch_with_an_unknown_outcome_is_not_repeated(node: Gateway) -> None:
    node.client.fails_with = unknown()
    wires = await together(node, [SEND()] * 3)
    assert operation_sizes(node) == [3]
    assert [(document(wire)["status"], document(wire)["outcome"]) for wire in wires] == [(503, "unknown")] * 3
    counted = node._server.meter.read(0)
    assert (counted.requests[ROUTE], counted.refusals) == ({201: 1, 503: 3}, {"cluster-trouble": 3})


@pytest.mark.parametrize(("size", "expected"), [(0, [256, 4]), (LARGEST, [127, 127, 6])], ids=str)
async def test_hot_batch_has_a_limited_size(node: Gateway, size: int, expected: list[int]) -> None:
    wires = await together(node, [sending({"body": "x" * size})] * 260)
    assert operation_sizes(node) == expected
    assert statuses(wires) == [201] * 260


async def test_hot_send_needs_no_task(node: Gateway) -> None:
    before = asyncio.all_tasks()
    tasks = []
    wires = await arrive(node, [SEND()], lambda _: tasks.append((node.client._relay.in_flight, asyncio.all_tasks())))
    [(submitted, running)] = tasks
    assert (submitted, running - before) == (1, {wires[0].protocol._task_handler})
    assert statuses(wires) == [201]
    wires[0].close()


async def test_hot_batch_leaves_out_a_request_with_many_messages(node: Gateway) -> None:
    bodies = [[f"{number}"] * count for number, count in enumerate((20, 13, 200, 12))]
    wires = await together(node, [sending({"messages": [{"body": body} for body in each]}) for each in bodies])
    assert operation_sizes(node) == [33, 200, 12]
    assert len(wires[2]._written) > UNCOUNTED_BYTES
    assert await confirmed_bodies(node, wires) == bodies
    assert node.budget.held == 0


async def test_hot_batch_omits_a_request_whose_connection_is_already_lost(node: Gateway) -> None:
    asked = [sending({"body": letter}) for letter in "abc"]
    wires = await arrive(node, asked, lambda wires: wires[0].protocol.connection_lost(None))
    assert await confirmed_bodies(node, wires[1:]) == [["b"], ["c"]]


async def test_hot_batch_outlives_a_lost_connection(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    released = hold_operations(node, monkeypatch)
    wires = await arrive(node, [sending({"body": letter}) for letter in "abc"])
    wires[0].close()
    await idle()
    released.set()
    await idle()
    bodies = await stored(node)
    assert [bodies[document(wire)["messages"][0]["message_id"]] for wire in wires[1:]] == ["b", "c"]
    assert node._server.meter.read(0).requests[ROUTE] == {201: 3, ABANDONED: 1}


@pytest.mark.parametrize("count", [1, 3])
async def test_hot_batch_is_cancelled_with_its_last_connection(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """Otherwise clients that give up during an outage would leave their bodies in memory."""
    released = hold_operations(node, monkeypatch)
    gc.disable()
    try:
        wires = await together(node, [SEND()] * count)
        released.set()
        await idle()
        assert node.client.asked == []
        assert [each for each in gc.get_referrers(wires[0].protocol) if isinstance(each, FrameType)] == []
    finally:
        gc.enable()
    assert node._server.meter.read(0).requests[ROUTE] == {201: 1, ABANDONED: count}
    assert not any(wire.protocol._request_in_progress for wire in wires), "a shutdown would wait for them"


async def test_hot_batch_that_is_cancelled_before_its_start_takes_no_later_request(node: Gateway) -> None:
    await arrive(node, [SEND()], lambda wires: wires[0].protocol.connection_lost(None))
    assert statuses(await together(node, [SEND()] * 2)) == [201, 201]


async def test_hot_batch_keeps_the_order_of_pipelined_requests(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    released = hold_operations(node, monkeypatch)
    wires = await arrive(node, [sending({"body": letter}) for letter in "ab"])
    for wire, letter in zip(wires, "cd", strict=True):
        wire.protocol.data_received(sending({"body": letter}))
    released.set()
    await idle()
    assert [wire._written.count(b"201 Created") for wire in wires] == [2, 2]
    assert list((await stored(node)).values()) == list("abcd")


async def test_hot_batch_does_not_wait_for_a_client_that_does_not_read(node: Gateway) -> None:
    node.client.fails_with = unknown()
    wires = await arrive(node, [SEND()] * 3, lambda wires: wires[1].protocol.pause_writing())
    assert [not wire.protocol._request_in_progress for wire in wires] == [True, False, True]
    assert statuses(wires) == [503] * 3
    for wire in wires:
        wire.close()


async def test_hot_batch_closes_its_connections_during_shutdown(node: Gateway) -> None:
    wires = await arrive(node, [SEND()] * 2, lambda _: node.drain.begin())
    assert operation_sizes(node) == [2]
    assert statuses(wires) == [201, 201]
    assert all(b"Connection: close" in wire._written and wire.is_closing() for wire in wires)


async def test_hot_batch_respects_access_keys_and_rate_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_cache, "Throttle", partial(Throttle, monotonic=lambda: 100.0))
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        for key_id in (ADMIN, OTHER):
            make_key(node, key_id, "secret", "admin")
        admin = {"Authorization": basic(ADMIN, "secret")}
        asked = SEND(f"Authorization: {basic(OTHER, 'secret')}")
        await learn(node, asked, **admin)
        assert statuses(await together(node, [asked, SEND(), asked])) == [201, 401, 201]
        assert operation_sizes(node) == [2]
        await ask(node, "PUT", "/v1/quotas/jobs", {"requests_per_s": 4}, **admin)
        assert statuses(await together(node, [asked])) == [201]
        assert statuses(await together(node, [asked] * 5)) == [201, 201, 201, 429, 429]
        node.client._apply(RevokeAccessKey(OTHER))
        assert statuses(await together(node, [asked])) == [401]


async def test_hot_batch_is_not_stopped_by_a_quota_on_another_queue(node: Gateway) -> None:
    await ask(node, "PUT", "/v1/quotas/other", {"requests_per_s": 1})
    await learn(node, SEND())
    assert statuses(await together(node, [SEND()] * 5)) == [201] * 5
    assert operation_sizes(node) == [5]


async def test_hot_batch_does_not_mix_callers_with_different_rights() -> None:
    async with keyed_gateway() as node:
        for name in ("jobs", "other"):
            await ask(node, "PUT", f"/v1/queues/{name}", {})
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, OTHER, "secret", "manager", "other")
        send = partial(sqs, "SendMessage", MessageBody="x")
        allowed, forbidden = signed(send(), ADMIN), signed(send(), OTHER)
        assert statuses(await together(node, [allowed, signed(send(QueueUrl=QUEUE_URL[:-4] + "other"))])) == [200] * 2
        before = parsed(node)
        assert statuses(await together(node, [allowed, forbidden, allowed])) == [200, 403, 200]
        assert parsed(node) == before


async def test_hot_batch_takes_the_next_request_of_a_connection_while_it_responds(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end of the first batch must neither respond to the second request nor start it alone."""
    released = hold_operations(node, monkeypatch)
    wires = await arrive(node, [SEND()] * 3)
    for wire in wires:
        wire.protocol.data_received(SEND())
    released.set()
    await idle()
    assert operation_sizes(node) == [3, 3]
    assert [wire._written.count(b"HTTP/1.1") for wire in wires] == [2] * 3
    assert node._server.meter.read(0).requests[ROUTE] == {201: 7}


async def test_hot_batch_ends_with_its_time_slice(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    used_up = iter([False, False, True, False, True])

    async def wait_for_next() -> None:
        for _ in range(2):
            await asyncio.sleep(0)

    time_slice = SimpleNamespace(is_used_up=lambda: next(used_up, False), wait_for_next=wait_for_next)
    monkeypatch.setattr(taskless, "time_slice", time_slice)
    released = hold_operations(node, monkeypatch)
    wires = await arrive(node, [sending({"body": letter}) for letter in "abcde"])
    released.set()
    await idle()
    for wire in wires:
        wire.close()
    assert operation_sizes(node) == [2, 2, 1]
    assert list((await stored(node)).values()) == list("abcde")
    assert await confirmed_bodies(node, wires) == [[letter] for letter in "abcde"]


async def test_hot_batch_responds_in_the_next_time_slice_to_the_clients_that_are_left(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, next_slice = hold_operations(node, monkeypatch), asyncio.Event()
    wires = await arrive(node, [SEND()] * 3)
    time_slice = SimpleNamespace(is_used_up=lambda: not next_slice.is_set(), wait_for_next=next_slice.wait)
    monkeypatch.setattr(taskless, "time_slice", time_slice)
    released.set()
    await idle()
    assert statuses(wires) == [0, 0, 0]
    wires[1].protocol.connection_lost(None)
    next_slice.set()
    await idle()
    assert statuses(wires) == [201, 0, 201]
    for wire in wires[::2]:
        wire.close()


@pytest.mark.extended
@pytest.mark.parametrize("form", [JSON, MSGPACK])
@pytest.mark.parametrize(
    "settings", [{}, {"fifo": True}, {"body_bytes_max": 100}, {"dedup_by": "content", "dedup_window_ms": 60_000}]
)
async def test_hot_batch_responds_like_requests_in_turn(form: str, settings: dict) -> None:
    rng, codec = Random(f"{form}{settings}"), msgspec.json if form == JSON else msgspec.msgpack
    grouped = {"body": "first", "group": "g"}

    def encoded(document: object) -> bytes:
        return request(PATH, codec.encode(document)).replace(JSON.encode(), form.encode())

    def without_ids(wire: Wire) -> tuple[object, int]:
        found = document(wire)
        return len(found["messages"]) if "messages" in found else found, statuses([wire])[0]

    async with gateway() as batched, gateway() as in_turn:
        for node in (batched, in_turn):
            await ask(node, "PUT", "/v1/queues/jobs", settings)
            await learn(node, encoded(grouped))
        for _ in range(10):
            choices = [*REQUEST_BODIES["messages"], grouped, {"body": ""}, {"messages": []}, [], {"body_json": [1]}]
            asked = [encoded(rng.choice(choices)) for _ in range(8)]
            expected = [without_ids((await together(in_turn, [each]))[0]) for each in asked]
            assert list(map(without_ids, await together(batched, asked))) == expected
        assert sorted((await stored(batched)).values()) == sorted((await stored(in_turn)).values())
