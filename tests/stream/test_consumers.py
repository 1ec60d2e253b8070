"""Consumers that are silent, slow, paused or gone."""

import asyncio
import socket
import time
from unittest.mock import Mock

import pytest
from aiohttp import WSMsgType

from tests.api.fake_client import Gateway, unknown
from tests.api.validated_requests import ask, send
from tests.shards.offline import OfflineRouter
from tests.stream.peer import MSGPACK, TIMEOUT_S, bodies, connect, counts, receipts, streams_of
from tests.stream.test_subscriptions import pools
from tests.waiting import eventually
from trimaran.api.stream import channel
from trimaran.api.stream import pools as pools_module
from trimaran.api.stream.departures import Departures
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.search import FindAbandonedLeases

pytestmark = pytest.mark.slow

LARGE = "a" * 200_000


async def expire(node: Gateway, milliseconds: int) -> None:
    """Advance cluster time, and wake the receives that are waiting."""
    node.client.pass_time(milliseconds)
    async with node.client._sent:
        node.client._sent.notify_all()


async def departed(node: Gateway, streams_left: int = 0) -> None:
    await eventually(
        lambda: len(streams_of(node).open) == streams_left and not streams_of(node).departures._pending,
        timeout_s=TIMEOUT_S,
    )
    await expire(node, 1)


# --- silence ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_found_by_check", [False, True])
async def test_stream_that_let_a_lease_expire_in_silence_gets_nothing_until_it_responds(node, is_found_by_check):
    async with connect(node, autoping=False) as peer:
        await peer.subscribe(1, "jobs", credit=10, lease_ms=600_000, consumer="worker")
        await send(node, "jobs", "a")
        await peer.messages(1, 1)
        [stream] = streams_of(node).open
        assert 590 < stream.respond_by_s - stream.heard_s < 630
        stream.respond_by_s -= 600
        if is_found_by_check:
            await streams_of(node).check_silence(time.monotonic())
        await expire(node, 600_000)
        assert (await peer.socket.receive()).type is WSMsgType.PING
        await eventually(lambda: not pools(node)[0]._running)
        assert (await counts(node), ("jobs", "worker") in node.client.announcer) == ((1, 0), False)
        await peer.socket.pong()
        assert [each["attempt"] for each in await peer.messages(1, 1)] == [2], "the second delivery cost no attempt"
        assert ("jobs", "worker") in node.client.announcer


async def test_stream_that_was_heard_from_gets_its_expired_message_without_a_ping(node):
    async with connect(node, autoping=False) as peer:
        await peer.subscribe(1, "jobs", credit=10, lease_ms=600_000)
        await send(node, "jobs", "a")
        await peer.messages(1, 1)
        [stream] = streams_of(node).open
        stream.respond_by_s -= 600
        await peer.call("credit", 1, 0)
        await expire(node, 600_000)
        assert [each["attempt"] for each in await peer.messages(1, 1)] == [2]


@pytest.mark.parametrize("silence_ms", [10_000, 600_000])
async def test_client_chooses_its_silence_limit(node, silence_ms):
    async with connect(node, autoping=False) as peer:
        assert (await peer.refusal("subscribe", "jobs", {"silence_ms": 9_999}))["status"] == 400
        await peer.subscribe(1, "jobs", silence_ms=silence_ms)
        [stream] = streams_of(node).open
        connection = stream._transport.get_extra_info("socket")
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == max(silence_ms, 30_000)
        for _ in range(2):
            await streams_of(node).check_silence(stream.heard_s + silence_ms / 1000 - 0.1)
            assert stream.is_open
        await streams_of(node).check_silence(stream.heard_s + silence_ms / 1000 + 0.1)
        await eventually(lambda: node._server.meter.stream_closes == {4408: 1}, timeout_s=TIMEOUT_S)


# --- slow links -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("subprotocol", ["trimaran.v1.json", MSGPACK])
async def test_large_deliveries_come_in_pieces(node, monkeypatch, subprotocol):
    monkeypatch.setattr(pools_module, "HOLD_S", 3600)
    monkeypatch.setattr(channel, "STALL_S", 3600)
    await send(node, "jobs", *["a" * 100_000] * 5, "", "a" * 262_144, "b")
    async with connect(node, subprotocol) as peer:
        await peer.subscribe(1, "jobs", credit=10, lease_ms=3_600_000)
        assert [len(await peer.messages(1, 1)) for _ in range(5)] == [2, 2, 2, 1, 1]


async def test_leased_messages_of_a_fifo_group_arrive_in_one_frame(node):
    await ask(node, "PUT", "/v1/queues/line", {"fifo": True})
    await ask(node, "POST", "/v1/queues/line/messages", {"messages": [{"body": "a" * 100_000, "group": "g"}] * 5})
    async with connect(node) as peer:
        await peer.subscribe(1, "line", credit=5, one_per_group=False)
        assert (len(await peer.messages(1, 1)), await counts(node, "line")) == (2, (3, 2))


@pytest.mark.extended
@pytest.mark.parametrize("end", ["reads on", "disconnects"])
async def test_messages_that_a_slow_link_has_not_taken_are_released_without_an_attempt(node, end):
    await send(node, "jobs", *[LARGE] * 30)
    async with connect(node, MSGPACK) as peer:
        transport = peer.socket._conn.transport
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        transport.pause_reading()
        await peer.write(["subscribe", 1, "jobs", {"credit": 30, "lease_ms": 600_000}])
        [stream] = streams_of(node).open
        await eventually(lambda: stream.is_congested)
        if end == "disconnects":
            transport.abort()
        await eventually(lambda: not stream.is_open or stream.is_stalled, timeout_s=TIMEOUT_S)
        await eventually(lambda: not any(pool._running for pool in pools(node)))
        ready, leased = await counts(node)
        assert (ready + leased, leased <= 3) == (30, True)
        if end == "disconnects":
            listed = (await ask(node, "GET", "/v1/queues/jobs/messages?limit=30"))["messages"]
            assert [each["attempts"] for each in listed] == [1] * leased + [0] * ready
            return
        node.client.asked.clear()
        transport.resume_reading()
        held = await peer.messages(1, 30)
        assert [(each["message_id"], each["attempt"]) for each in held] == [(number, 1) for number in range(1, 31)]
        assert next(each for each in node.client.asked if type(each) is Receive).messages_max <= 3


async def test_reader_that_makes_progress_is_not_closed(node):
    async with connect(node, MSGPACK) as peer:
        transport = peer.socket._conn.transport
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        transport.pause_reading()
        [stream] = streams_of(node).open
        stream.write("ok", 1, bytes(8 * 2**20))
        await eventually(lambda: stream.is_stalled)
        connection = transport.get_extra_info("socket").dup()
        with connection:
            for _ in range(3):
                unsent, heard_s = stream._unsent_bytes(), stream.heard_s
                while stream._unsent_bytes() >= unsent:
                    await asyncio.get_running_loop().sock_recv(connection, 65_536)
                    await asyncio.sleep(0)
                stream._timer._run()
                assert (stream.is_open, stream.heard_s > heard_s) == (True, True)
            for _ in range(2):
                stream._timer._run()
            assert node._server.meter.stream_closes == {1008: 1}
            transport.abort()


# --- presence ---------------------------------------------------------------------------------------------------------


async def visit(node: Gateway, now_s: float) -> None:
    await eventually(lambda: not streams_of(node)._tasks, timeout_s=TIMEOUT_S)
    streams_of(node).check_pools(time.monotonic() + now_s)
    await eventually(lambda: not streams_of(node)._tasks, timeout_s=TIMEOUT_S)


async def test_subscription_without_credit_keeps_its_queue(node):
    await ask(node, "PUT", "/v1/queues/inbox", {"delete_unused_after_ms": 60_000})
    await send(node, "inbox", "for later")
    async with connect(node) as peer:
        await peer.subscribe(1, "inbox", credit=0)
        for seconds in range(0, 200, 5):
            await visit(node, seconds)
            node.client.pass_time(5000)
        assert await counts(node, "inbox") == (1, 0)
        await peer.call("unsubscribe", 1)
        for seconds in range(200, 300, 5):
            await visit(node, seconds)
            node.client.pass_time(5000)
    assert (await node.http.get("/v1/queues/inbox")).status == 404


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("resumes", [False, True])
async def test_subscription_without_credit_ends_with_its_queue(node, is_recreated, resumes):
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=0)
        for seconds in (0, 1):
            await visit(node, seconds)
        await ask(node, "DELETE", "/v1/queues/jobs")
        if is_recreated:
            node.client.pass_time(1)
            await ask(node, "PUT", "/v1/queues/jobs", {})
            await send(node, "jobs", "for the new queue")
        await (peer.write(["credit", 0, 1, 1]) if resumes else visit(node, 10))
        kind, problem = await peer.take(1, "unsubscribed", "messages")
        assert (kind, problem["type"]) == ("unsubscribed", "urn:trimaran:queue-not-found")


# --- returning a consumer's messages ----------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["close", "abort"])
async def test_leases_end_with_the_stream_if_it_asked_for_that_and_count_as_attempts(node, end):
    await ask(node, "PATCH", "/v1/queues/jobs", {"attempts_max": 2, "lease_ms": 600_000})
    await send(node, "jobs", "kept", "acked", "poison")
    async with connect(node) as other:
        await other.subscribe(1, "jobs")
        await other.messages(1, 1)
    for attempt in (1, 2):
        async with connect(node) as peer:
            assert (await peer.call("subscribe", "jobs", {"credit": 2, "return_after_ms": 0}))["consumer"]
            *acked, held = await peer.messages(1000, 3 - attempt)
            assert (held["body"], held["attempt"]) == ("poison", attempt)
            if acked:
                await peer.call("ack", "jobs", receipts(acked))
            if end == "abort":
                peer.socket._conn.transport.abort()
        await departed(node)
    info = await ask(node, "GET", "/v1/queues/jobs")
    assert (info["ready"], info["leased"], info["dead"]) == (0, 1, 1)


async def test_consumers_that_are_lost_together_share_the_scans_of_their_queue(node, monkeypatch):
    """A scan for each would cost consumers times leases, and hold up the reads of all other queues."""
    count, departures = 30, streams_of(node).departures
    submit, scanned, may_scan = node.client.submit, [], asyncio.Event()

    async def submit_slowly(operation, *arguments, **options):
        if isinstance(operation, FindAbandonedLeases):
            scanned.append(operation.consumers)
            await may_scan.wait()
        return await submit(operation, *arguments, **options)

    monkeypatch.setattr(node.client, "submit", submit_slowly)
    await send(node, "jobs", *map(str, range(count)))
    async with connect(node) as peer:
        for number in range(1, 1 + count):
            await peer.subscribe(number, "jobs", consumer=f"c{number}", lease_ms=600_000, return_after_ms=0)
            await peer.messages(number, 1)
    await eventually(lambda: sum(map(len, [*scanned, *departures._due.values()])) == count)
    may_scan.set()
    await departed(node)
    assert len(scanned) <= 2
    assert (await counts(node), departures._due, departures._sweepers) == ((count, 0), {}, {})


async def test_lease_that_is_extended_after_the_scan_stays_with_its_consumer(node, monkeypatch):
    submit, has_scanned, may_end = node.client.submit, asyncio.Event(), asyncio.Event()

    async def submit_slowly(operation, *arguments, **options):
        reply = await submit(operation, *arguments, **options)
        if isinstance(operation, FindAbandonedLeases):
            has_scanned.set()
            await may_end.wait()
        return reply

    monkeypatch.setattr(node.client, "submit", submit_slowly)
    await send(node, "jobs", "extended", "abandoned")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", credit=2, consumer="worker", lease_ms=60_000, return_after_ms=0)
        extended, _ = await peer.messages(1, 2)
    await has_scanned.wait()
    await ask(node, "POST", "/v1/queues/jobs/extend", receipts([extended]) | {"lease_ms": 600_000})
    may_end.set()
    await departed(node)
    received = await ask(node, "POST", "/v1/queues/jobs/receive", {"max": 2, "wait_ms": 5000})
    assert [message["body"] for message in received["messages"]] == ["abandoned"]


@pytest.mark.parametrize("event", ["reconnected", "unsubscribed", "in the grace period"])
async def test_leases_stay_if_the_consumer_is_not_gone(node, event):
    fields = {"consumer": "worker", "lease_ms": 600_000, "return_after_ms": 60_000 if "grace" in event else 0}
    await send(node, "jobs", "a")
    async with connect(node) as second:
        async with connect(node) as first:
            await first.subscribe(1, "jobs", **fields)
            await first.messages(1, 1)
            if event == "reconnected":
                await second.subscribe(1, "jobs", credit=0, **fields)
            elif event == "unsubscribed":
                await first.call("unsubscribe", 1)
        if "grace" in event:
            await eventually(lambda: streams_of(node).departures._pending)
            await expire(node, 1)
        else:
            await departed(node, streams_left=1)
        assert await counts(node) == (0, 1)


@pytest.mark.parametrize(
    ("event", "is_returned"),
    [("died", True), ("was refused", True), ("unsubscribed", False), ("resubscribed", False), ("moved", False)],
)
async def test_leases_end_with_the_stream_after_an_outage_has_ended_the_subscription(node, event, is_returned):
    fields = {"consumer": "worker", "lease_ms": 600_000, "return_after_ms": 0}
    await send(node, "jobs", "a")
    async with connect(node) as second:
        async with connect(node) as first:
            await first.subscribe(1, "jobs", **fields)
            await first.messages(1, 1)
            node.client.fails_with = unknown()
            await first.write(["credit", 0, 1, 1])
            assert (await first.take(1, "unsubscribed"))[1]["status"] == 503
            if event == "was refused":
                node.client.fails_with = unknown()
                assert (await first.refusal("subscribe", "jobs", fields))["status"] == 503
            node.client.fails_with = None
            if event == "unsubscribed":
                await first.call("unsubscribe", 1)
            elif event == "resubscribed":
                await first.subscribe(2, "jobs", credit=0, consumer="worker")
            elif event == "moved":
                await second.subscribe(1, "jobs", credit=0, **fields)
        await departed(node, streams_left=1)
        assert await counts(node) == ((1, 0) if is_returned else (0, 1))


@pytest.mark.parametrize("holds_message", [False, True])
async def test_standby_takes_over_from_an_active_consumer_that_is_gone(node, holds_message):
    await ask(node, "PATCH", "/v1/queues/jobs", {"single_active": True, "lease_ms": 600_000})
    await send(node, "jobs", "a", "b")
    async with connect(node) as standby:
        async with connect(node) as main:
            await main.subscribe(1, "jobs", consumer="main", return_after_ms=0)
            held = await main.messages(1, 1)
            await standby.subscribe(1, "jobs", consumer="standby")
            if not holds_message:
                await main.call("ack", "jobs", receipts(held))
        await departed(node, streams_left=1)
        assert bodies(await standby.messages(1, 1)) == ["a" if holds_message else "b"]


async def test_unsubscribe_does_not_replace_the_grace_period_of_a_stream_that_has_ended(node):
    fields = {"consumer": "worker", "return_after_ms": 60_000}
    async with connect(node) as second:
        await second.subscribe(1, "jobs", **fields)
        async with connect(node) as first:
            await first.subscribe(1, "jobs", **fields)
        await eventually(lambda: streams_of(node).departures._pending)
        pending = dict(streams_of(node).departures._pending)
        await second.call("unsubscribe", 1)
        assert streams_of(node).departures._pending == pending


async def test_grace_period_starts_again_if_the_cluster_had_no_leader(node, monkeypatch):
    await send(node, "jobs", "a")
    departures, seen = streams_of(node).departures, []

    def leaders(queue):
        seen.append(len(node.client.asked))
        return [(None, 1)] if len(seen) == 1 else [("n1", 2)]

    monkeypatch.setattr(departures, "_leaders", leaders)
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", consumer="worker", return_after_ms=0)
        await peer.messages(1, 1)
    await departed(node)
    assert (len(seen), len(set(seen[:4])), await counts(node)) == (5, 1, (1, 0))


@pytest.mark.parametrize(
    "leaders", [[None] * 4, [("n1", 1), ("n1", 1), None], [("n1", 1), ("n1", 1), ("n2", 2)]], ids=str
)
async def test_leases_stay_unless_one_leader_served_from_the_grace_period_to_the_sweep(node, monkeypatch, leaders):
    monkeypatch.setattr("trimaran.api.stream.departures.RETRY_S", 0)
    await send(node, "jobs", "a")
    departures, script = streams_of(node).departures, [*leaders, None, None]
    monkeypatch.setattr(departures, "_leaders", lambda queue: [("n1", 1), script.pop(0) if script else None])
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", consumer="worker", lease_ms=600_000, return_after_ms=0)
        await peer.messages(1, 1)
    await eventually(lambda: not script or not (departures._pending or streams_of(node).open), timeout_s=TIMEOUT_S)
    await expire(node, 1)
    assert await counts(node) == (0, 1)
    monkeypatch.setattr(departures, "_leaders", lambda queue: [("n1", 1), ("n2", 2)])
    await departed(node)
    assert await counts(node) == (1, 0)


async def test_leases_return_after_an_outage_of_many_grace_periods(node, monkeypatch):
    monkeypatch.setattr("trimaran.api.stream.departures.RETRY_S", 0)
    await send(node, "jobs", "a")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", consumer="worker", lease_ms=600_000, return_after_ms=0)
        await peer.messages(1, 1)
        node.client.fails_with = ClusterError("not_done", "there is no leader")
    await eventually(lambda: sum(isinstance(each, FindAbandonedLeases) for each in node.client.asked) > 50)
    node.client.fails_with = None
    await departed(node)
    assert await counts(node) == (1, 0)


@pytest.mark.parametrize(("grace_ms", "expected"), [(500, (1, 0)), (60_000, (0, 1))])
async def test_stopping_gateway_returns_the_leases_whose_grace_period_ends_soon(node, grace_ms, expected):
    await send(node, "jobs", "a")
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs", consumer="worker", lease_ms=600_000, return_after_ms=grace_ms)
        await peer.messages(1, 1)
    await eventually(lambda: not streams_of(node).open, timeout_s=TIMEOUT_S)
    await streams_of(node).close()
    await expire(node, 1)
    assert await counts(node) == expected


@pytest.mark.parametrize("shard", range(4))
async def test_grace_period_ignores_the_elections_of_unrelated_shards(shard):
    router = OfflineRouter()
    departures = Departures(router, 1)
    before = departures._leaders("billing")
    router.report_all(shard, term=99)
    after = departures._leaders("billing")
    await router.close()
    assert (after != before) == (shard in (0, router.routes.shard_of("billing")))


async def test_keyless_node_names_the_header_that_makes_a_client_look_like_a_browser(node):
    headers = {"Origin": f"http://127.0.0.1:{node.port}", "Upgrade": "websocket", "Connection": "Upgrade"}
    headers |= {"Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "AAECAwQFBgcICQoLDA0ODw=="}
    problem = await (await node.http.get("/v1/stream", headers=headers)).json()
    assert (problem["status"], "Origin" in problem["detail"], "suppress_origin" in problem["remedy"]) == (
        401,
        True,
        True,
    )


async def test_returning_consumer_is_present_before_the_requests_that_follow_its_subscription(node, monkeypatch):
    """Otherwise a sweep could end a lease whose extension has just been confirmed."""
    turn = asyncio.Event()
    monkeypatch.setattr("trimaran.api.stream.stream.time_slice", Mock(wait_for_next=turn.wait))
    async with connect(node) as peer:
        await peer.write(["subscribe", 900, "jobs", {"credit": 0, "consumer": "worker", "return_after_ms": 300}])
        await peer.call("send", "jobs", {"body": "a"})
        is_present = ("jobs", "worker") in node.client.announcer
        turn.set()
    assert is_present
