"""Subscriptions: credit, pools, order, fairness and their end."""

import asyncio

import pytest

from tests.api.fake_client import Gateway, gateway, unknown
from tests.api.validated_requests import ask, send
from tests.stream.peer import bodies, connect, counts, receipts, streams_of
from tests.waiting import eventually
from trimaran.api.stream import frames
from trimaran.storage.operations.receive import Receive


def pools(node: Gateway) -> list:
    return [pool for each in streams_of(node)._callers.values() for pool in each.pools.by_key.values()]


@pytest.mark.slow
async def test_credit_limits_deliveries_and_only_credit_frames_raise_it(node: Gateway) -> None:
    await send(node, "jobs", *"abcdef")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=2)
        held = await peer.messages(1, 2)
        await peer.call("ack", "jobs", receipts(held))
        assert (await peer.call("credit", 1, 0), await counts(node)) == ({"credit": 0}, (4, 0))
        await peer.write(["credit", 0, 1, 3])
        assert bodies(await peer.messages(1, 3)) == ["c", "d", "e"]
        assert await counts(node) == (1, 3)


async def test_idle_subscription_waits_longer_than_a_long_poll(node: Gateway) -> None:
    async with connect(node) as peer:
        for number in range(1, 21):
            await peer.subscribe(number, "jobs", consumer=f"worker-{number}")
        await peer.call("credit", 1, 0)
    waits = {each.wait_ms for each in node.client.asked if isinstance(each, Receive)}
    assert min(waits) >= 20_000
    assert 20_000 < max(waits) < 200_000


async def test_credit_can_be_lowered_while_a_receive_waits(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=10)
        await node.client.waiting.wait()
        assert await peer.call("credit", 1, -8) == {"credit": 2}
        await send(node, "jobs", *"abcde")
        assert bodies(await peer.messages(1, 2)) == ["a", "b"]
        assert await counts(node) == (3, 2)
        assert await peer.call("credit", 1, -8) == {"credit": 0}
        assert await peer.call("credit", 99, 5) == {"credit": 0}
        assert await peer.call("credit", 1, 2**60) == {"credit": frames.CREDIT_MAX}


async def test_credit_and_unsubscribe_may_follow_subscribe_at_once(node: Gateway) -> None:
    await send(node, "jobs", *"abc")
    async with connect(node) as peer:
        await peer.write(
            ["subscribe", 1, "jobs", {"credit": 5}],
            ["unsubscribe", 0, 1],
            ["subscribe", 2, "jobs", {"credit": 0}],
            ["credit", 0, 2, 2],
        )
        assert bodies(await peer.messages(2, 2)) == ["a", "b"]
        assert [frame[:2] for frame in peer.frames] == [["ok", 1], ["ok", 2]]
        assert await counts(node) == (1, 2)


@pytest.mark.parametrize("by_unsubscribe", [True, False])
async def test_subscription_end_keeps_delivered_leases_and_takes_no_more(node: Gateway, by_unsubscribe: bool) -> None:
    await send(node, "jobs", "a")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=5)
        held = await peer.messages(1, 1)
        await node.client.waiting.wait()
        await (peer.call("unsubscribe", 1) if by_unsubscribe else peer.socket.close())
        await node.client.cancelled.wait()
        await send(node, "jobs", "b")
        assert (await counts(node), pools(node)) == ((1, 1), [])
    assert (await ask(node, "POST", "/v1/queues/jobs/ack", receipts(held)))["results"][0]["status"] == "acked"


async def test_messages_whose_credit_was_withdrawn_are_released_without_an_attempt(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    formatting, proceed = asyncio.Event(), asyncio.Event()

    async def slow_formatting(_: object) -> None:
        formatting.set()
        await proceed.wait()

    monkeypatch.setattr("trimaran.api.stream.pools.unquote_json", slow_formatting)
    await send(node, "jobs", *"abc")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=3, body_json=True)
        await formatting.wait()
        await peer.call("credit", 1, -2)
        proceed.set()
        assert bodies(await peer.messages(1, 1)) == ["a"]
        assert await counts(node) == (2, 1)
        await peer.call("credit", 1, 2)
        assert [(each["body"], each["attempt"]) for each in await peer.messages(1, 2)] == [("b", 1), ("c", 1)]


async def test_pool_shares_receives_and_deals_each_message_to_one_member_in_turn(node: Gateway) -> None:
    async with connect(node) as first, connect(node) as second:
        members = [(peer, number) for peer in (first, second) for number in (1, 2)]
        for peer, number in members:
            await peer.subscribe(number, "jobs", credit=100)
        assert len(pools(node)) == 1
        for body in "abcd":
            await send(node, "jobs", body)
        assert [bodies(await peer.messages(number, 1)) for peer, number in members] == [["a"], ["b"], ["c"], ["d"]]
        await send(node, "jobs", *map(str, range(40)))
        shares = [bodies(await peer.messages(number, 10)) for peer, number in members]
    assert [len(share) for share in shares] == [10] * 4
    assert sorted(int(body) for share in shares for body in share) == list(range(40))


async def test_pool_is_not_shared_by_subscriptions_that_differ(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", filter={"kind": ["x"]}, consumer="one", lease_ms=5000, body_json=True)
        for number, body in enumerate(({"consumer": "two"}, {"lease_ms": 9000}, {"body_json": True}, {}, {}), 2):
            await peer.subscribe(number, "jobs", credit=0, **body)
        assert len(pools(node)) == 5
        batch = [{"body": "other"}, {"body": "[1]", "attributes": {"kind": "x"}}]
        await ask(node, "POST", "/v1/queues/jobs/messages", {"messages": batch})
        assert (await peer.messages(1, 1))[0]["body_json"] == [1]
    assert {(each.consumer, each.lease_ms) for each in node.client.asked if type(each) is Receive} == {("one", 5000)}


@pytest.mark.parametrize(("fields", "bodies"), [({}, ["a", "c"]), ({"one_per_group": False}, ["a", "b", "c"])])
async def test_fifo_group_is_delivered_one_message_at_a_time_by_default(node: Gateway, fields, bodies) -> None:
    await ask(node, "PUT", "/v1/queues/line", {"fifo": True})
    batch = [{"body": body, "group": group} for body, group in ("ag", "bg", "ch")]
    await ask(node, "POST", "/v1/queues/line/messages", {"messages": batch})
    async with connect(node) as peer:
        await peer.subscribe(1, "line", credit=5, **fields)
        assert [each["body"] for each in await peer.messages(1, 2)] == bodies
        assert await counts(node, "line") == (3 - len(bodies), len(bodies))


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_fifo_group_goes_to_one_subscription_at_a_time(node: Gateway, is_recreated: bool) -> None:
    """With `is_recreated`, the subscriptions share a pool: they began on an ordinary queue of the same name and age."""
    await ask(node, "PUT", "/v1/queues/line", {"fifo": not is_recreated})
    async with connect(node) as peer:
        for number in (1, 2, 3):
            await peer.subscribe(number, "line", credit=0, one_per_group=False)
        if is_recreated:
            streams_of(node)._checks.cancel()  # a check between the next two requests would end the subscriptions
            await ask(node, "DELETE", "/v1/queues/line")
            await ask(node, "PUT", "/v1/queues/line", {"fifo": True})
        batch = [{"body": str(number), "group": "g"} for number in range(6)]
        await ask(node, "POST", "/v1/queues/line/messages", {"messages": batch})
        await peer.write(*(["credit", 0, number, 2] for number in (1, 2, 3)))
        seen = []
        while len(seen) < 6:
            while not (delivery := next((frame for frame in peer.frames if frame[0] == "messages"), None)):
                await peer._read()
            held = await peer.messages(delivery[1], 1)
            assert await counts(node, "line") == (6 - len(seen) - len(held), len(held))
            seen += [(each["body"], each["attempt"]) for each in held]
            await peer.call("ack", "line", receipts(held))
    assert seen == [(str(number), 1) for number in range(6)]


async def test_expired_lease_is_delivered_again_and_its_receipt_is_stale(node: Gateway) -> None:
    await send(node, "jobs", "a")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", lease_ms=1000)
        lost = await peer.messages(1, 1)
        node.client.pass_time(60_000)
        node.client.pass_time(60_000)
        await peer.call("credit", 1, 1)
        assert (await peer.messages(1, 1))[0]["attempt"] == 2
        assert (await peer.call("ack", "jobs", receipts(lost)))["results"][0]["status"] == "stale"


async def test_deleted_queue_ends_its_subscriptions_but_not_the_stream(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs")
        await peer.subscribe(2, "jobs")
        await ask(node, "DELETE", "/v1/queues/jobs")
        for number in (1, 2):
            assert (await peer.take(number, "unsubscribed"))[1]["type"] == "urn:trimaran:queue-not-found"
        assert (await peer.refusal("subscribe", "jobs", {}))["status"] == 404
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await peer.subscribe(1, "jobs")
        await send(node, "jobs", "a")
        assert bodies(await peer.messages(1, 1)) == ["a"]


async def test_unavailable_cluster_ends_a_subscription_with_503(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=0)
        node.client.fails_with = unknown()
        await peer.write(["credit", 0, 1, 1])
        assert (await peer.take(1, "unsubscribed"))[1]["status"] == 503


async def test_subscribe_is_refused_for_bad_input_and_beyond_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "SUBSCRIPTIONS_MAX", 3)
    async with (
        gateway(connections_max=4, connections_per_address_max=99) as node,
        connect(node) as peer,
        connect(node) as other,
    ):
        await ask(node, "PUT", "/v1/queues/jobs", {})
        for body in ({"credit": -1}, {"max": 2}, {"filter": {"a": 1}}, {"lease_ms": -1}, 7):
            assert (await peer.refusal("subscribe", "jobs", body))["status"] == 400
        await peer.subscribe(1, "jobs")
        for frame_id in (0, 1):
            await peer.write(["subscribe", frame_id, "jobs", {}])
            assert (await peer.take(frame_id, "error"))[1]["field"] == "id"
        await peer.subscribe(2, "jobs")
        await peer.subscribe(3, "jobs")
        assert (await peer.refusal("subscribe", "jobs", {}))["limit"] == 3
        await other.subscribe(1, "jobs")
        assert (await other.refusal("subscribe", "jobs", {}))["limit"] == 4


async def test_drain_announces_finishes_requests_and_closes_with_1001(monkeypatch: pytest.MonkeyPatch) -> None:
    async with gateway() as node, connect(node) as peer:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await peer.subscribe(1, "jobs")
        await node.client.waiting.wait()
        submit, submitted, proceed = node.client.submit, asyncio.Event(), asyncio.Event()

        async def slow_submit(*arguments: object, **options: object) -> object:
            submitted.set()
            await proceed.wait()
            return await submit(*arguments, **options)

        monkeypatch.setattr(node.client, "submit", slow_submit)
        await peer.write(["send", 2, "jobs", {"body": "in flight"}])
        await submitted.wait()
        stopping = asyncio.create_task(node.stop())
        await peer.take(0, "draining")
        assert (await peer.refusal("subscribe", "jobs", {}))["outcome"] == "not_done"
        await eventually(lambda: streams_of(node).is_closing)
        assert (await peer.refusal("send", "jobs", {"body": "late"}))["outcome"] == "not_done"
        proceed.set()
        await peer.take(2, "ok")
        assert await peer.closed() == (1001, {})
        await stopping
        assert await counts(node) == (1, 0)
