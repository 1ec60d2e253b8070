"""The client on the stream: what it carries, its failures, and the fallback to HTTP."""

import asyncio
import gc
from contextlib import aclosing
from types import SimpleNamespace

import pytest
from aiohttp import web

from tests.api.fake_client import gateway
from tests.api.keys import keyed_gateway, make_key
from tests.client.proxies import UPGRADE, nginx, without_stream
from tests.tcp_proxy import Link
from tests.waiting import eventually
from trimaran import AccessDenied, AsyncClient, Client, NotFound, TooLarge
from trimaran.client import receiver
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.transport import stream
from trimaran.client.transport.attempts import RESPONSE_TIMEOUT_S
from trimaran.testing import InMemoryCluster

COUNT = 3 * receiver.SHORT_WORK_STREAK


@pytest.fixture(autouse=True)
def all_work_is_short(monkeypatch):
    monkeypatch.setattr(receiver, "SHORT_WORK_S", 3600)
    monkeypatch.setattr(receiver, "AWAY_S", 3600)


@pytest.fixture
async def link(node):
    async with Link(node.port) as link:
        yield link


@pytest.fixture
async def queue(node, link):
    """A queue whose client has a stream through the link, and the node's own address as its second URL."""
    async with AsyncClient(f"{link.url},http://127.0.0.1:{node.port}") as client:
        queue = await client.queue("q", int).create()
        assert await client.nodes.stream()
        link.forget_requests()
        yield queue


@pytest.fixture
async def step(monkeypatch):
    loop, steps = asyncio.get_running_loop(), []
    real = loop.time
    monkeypatch.setattr(loop, "time", lambda: real() + sum(steps))
    return steps.append


async def consume(queue, count, **arguments):
    bodies = []
    async with asyncio.timeout(60), aclosing(queue.receive(**arguments)) as messages:
        async for message in messages:
            async with message:
                bodies.append(message.body)
            if len(bodies) == count:
                break
    return bodies


async def states(queue):
    return [(item["state"], item["attempts"]) for item in await queue.peek()]


@pytest.mark.slow
async def test_stream_carries_sends_publishes_deliveries_and_settling(queue, link, client):
    await (await client.topic("t").create()).subscribe(queue)
    assert await queue.send(1, idempotency_key="é k") == await client.queue("q", int).send(1, idempotency_key="é k")
    assert await queue.client.topic("t", int).publish(2) == ["q"]
    async with aclosing(queue.receive(lease=30)) as messages:
        first = await anext(messages)
        await first.note("half way")
        await first.dead_letter()
        await (await anext(messages)).ack()
    with pytest.raises(NotFound, match="Create it"):
        await queue.client.queue("nowhere").send("x")
    assert link.requests == []
    assert [item["state"] for item in await queue.peek()] == ["dead"]


@pytest.mark.extended
async def test_stream_splits_many_frames_and_leaves_large_requests_to_http(queue, link):
    text = queue.client.queue("q", str)
    sends = [text.send("x" * (100_000 if number < 20 else 1), idempotency_key=str(number)) for number in range(1100)]
    assert len(set(await asyncio.gather(*sends))) == 1100
    assert link.requests == []
    with pytest.raises(TooLarge):
        await text.send("x" * 2_000_000)
    assert link.requests == ["messages"]


async def test_stream_is_opened_by_the_second_request(node, link):
    async with AsyncClient(link.url) as client:
        queue = await client.queue("q", int).create()
        await queue.send(1)
        await queue.info()
        assert "stream" not in link.requests
        await queue.send(2)
        await eventually(lambda: "stream" in link.requests, "the stream is opened")


@pytest.mark.parametrize(("argument", "variable"), [(False, "true"), (None, "False"), (None, "0")])
async def test_stream_can_be_turned_off(link, monkeypatch, argument, variable):
    monkeypatch.setenv("TRIMARAN_STREAM", variable)
    async with AsyncClient(link.url, stream=argument) as client:
        queue = await client.queue("q", int).create()
        await queue.send_batch(range(3))
        assert await consume(queue, 3) == [0, 1, 2]
    assert "stream" not in link.requests


def test_stream_variable_is_validated(monkeypatch):
    monkeypatch.setenv("TRIMARAN_STREAM", "never")
    with pytest.raises(ValueError, match="TRIMARAN_STREAM is 'never': set it to true or false"):
        Client()


@pytest.mark.parametrize("fault", ["disconnect", "freeze"])
@pytest.mark.parametrize("during", ["send", "ack"])
async def test_request_in_flight_on_a_failing_stream_takes_effect_once(queue, link, step, fault, during):
    await queue.send(1)
    (message,) = await queue.receive_batch(lease=600)
    link.is_cut = True
    working = asyncio.create_task(queue.send(2) if during == "send" else message.ack())
    await link.has_lost.wait()
    link.disconnect() if fault == "disconnect" else step(RESPONSE_TIMEOUT_S + 1)
    await working
    counts = (await queue.info())["counts"]
    assert (counts["sent"], counts["acked"]) == ((2, 0) if during == "send" else (1, 1))
    link.disconnect()


@pytest.mark.parametrize("fault", ["disconnect", "freeze"])
async def test_subscription_moves_to_another_node(queue, link, node, step, fault):
    consuming = asyncio.create_task(anext(messages := queue.receive(lease=30)))
    await node.client.waiting.wait()
    if fault == "freeze":
        link.is_cut = True
        step(stream.HEARTBEAT_S + 1)
        await link.has_lost.wait()
        step(stream.HEARTBEAT_S / 2 + 1)
        await eventually(lambda: queue.client.nodes.urls[0] != link.url, "the client leaves the node")
    link.disconnect()
    await node.client.cancelled.wait()
    await queue.send(1)
    assert (await consuming).attempt == 1
    await messages.aclose()
    assert link.requests == []


@pytest.mark.slow
async def test_draining_node_is_left_without_failed_calls(node):
    async with gateway(node.client) as leaving:
        urls = f"http://127.0.0.1:{leaving.port},http://127.0.0.1:{node.port}"
        async with AsyncClient(urls, retry_timeout=0) as client:
            queue = await client.queue("q", int).create()
            consuming = asyncio.create_task(consume(queue, COUNT))
            await node.client.waiting.wait()
            for number in range(COUNT):
                if number == COUNT // 2:
                    stopping = asyncio.create_task(leaving.stop())
                await queue.send(number)
            assert sorted(await consuming) == list(range(COUNT))
            await stopping
            assert (await client.nodes.stream()).url == f"http://127.0.0.1:{node.port}"


async def test_subscription_raises_the_error_of_a_receive(queue):
    with pytest.raises(NotFound, match="Create it"):
        await consume(queue.client.queue("nowhere"), 1)
    with pytest.raises(ValueError, match="prefetch must be at least 1"):
        await consume(queue, 1, prefetch=0)


@pytest.mark.parametrize("uses_stream", [True, False])
async def test_subscription_reports_a_missing_queue_without_a_long_poll(uses_stream, monkeypatch):
    monkeypatch.setattr("trimaran.client.subscription.WAIT_S", 3600)
    async with InMemoryCluster() as cluster, AsyncClient(cluster.url, stream=uses_stream) as client:
        with pytest.raises(NotFound, match="Create it"):
            await consume(client.queue("nowhere"), 1)


@pytest.mark.slow
async def test_consumer_with_long_work_gets_messages_only_while_it_waits(queue, client, monkeypatch):
    monkeypatch.setattr(receiver, "SHORT_WORK_S", 0)
    await queue.send_batch(range(COUNT + 1))
    async with aclosing(queue.receive(prefetch=2)) as messages:
        for _ in range(COUNT + 1):
            await (await anext(messages)).ack()
        await queue.send(-1)
        assert await states(queue) == [("ready", 0)]


async def test_consumer_with_short_work_fetches_ahead_even_if_acks_are_slow(queue, node, monkeypatch):
    monkeypatch.setattr(receiver, "time", SimpleNamespace(monotonic=lambda: 10_000 * len(node.client.asked)))
    await queue.send_batch(range(COUNT))
    async with aclosing(queue.receive()) as messages:
        for _ in range(receiver.SHORT_WORK_STREAK + 1):
            await (await anext(messages)).ack()
        await eventually(lambda: queue.client.leases._held, "the next message has arrived")


@pytest.mark.slow
@pytest.mark.parametrize("prefetch", [1, 10])
async def test_consumer_with_short_work_fetches_ahead_and_releases_at_close(queue, link, prefetch):
    await queue.send_batch(range(COUNT + 20))
    async with aclosing(queue.receive(prefetch=prefetch)) as messages:
        for number in range(COUNT):
            async with await anext(messages) as message:
                assert message.body == number
        await queue.flush()
        await eventually(lambda: queue.client.leases._held, "the next message has arrived")
        assert (await queue.info())["leased"] <= prefetch
    assert await states(queue) == [("ready", 0)] * 20
    assert "receive" not in link.requests


@pytest.mark.slow
@pytest.mark.parametrize("uses_stream", [True, False])
async def test_consumer_that_stays_away_after_an_ack_holds_no_message(node, monkeypatch, uses_stream):
    monkeypatch.setattr(receiver, "AWAY_S", 0.2)
    async with AsyncClient(f"http://127.0.0.1:{node.port}", stream=uses_stream) as client:
        queue = await client.queue("q", int).create()
        await queue.send_batch(range(COUNT + 1))
        async with aclosing(queue.receive(prefetch=1)) as messages:
            for _ in range(COUNT):
                await (await anext(messages)).ack()
            async with asyncio.timeout(10):
                [taken_over] = await queue.receive_batch(wait=20)
            assert (taken_over.body, taken_over.attempt) == (COUNT, 1)
            await queue.send(-1)
            assert (await anext(messages)).body == -1


async def test_consumer_whose_work_becomes_long_withdraws_its_credit(queue, node, monkeypatch):
    monkeypatch.setattr(receiver, "AWAY_S", 0.2)
    await queue.send_batch(range(COUNT))
    async with aclosing(queue.receive(prefetch=10)) as messages:
        for _ in range(COUNT - 1):
            await (await anext(messages)).ack()
        slow = await anext(messages)
        [subscription] = queue.client.subscriptions
        async with asyncio.timeout(10):
            await eventually(lambda: not subscription.credit, "the credit is withdrawn")
        await slow.note("the credit frame precedes this one")
        await queue.send(-1)
        assert [state for state, _ in await states(queue)] == ["leased", "ready"]


async def test_messages_on_their_way_are_released_when_the_client_closes(queue, client, node):
    prefetcher = Prefetcher(lambda error: None)
    await prefetcher.add_queue(queue)
    await node.client.waiting.wait()
    await client.queue("q", int).send_batch(range(5))
    await prefetcher.close()
    await queue.client.close()

    async def are_ready():
        return await states(client.queue("q")) == [("ready", 0)] * 5

    await eventually(are_ready, "all messages are ready")


async def test_prefetcher_holds_no_more_than_its_limit(queue, link):
    prefetcher = Prefetcher(lambda error: None)
    await prefetcher.resume(3)
    await prefetcher.add_queue(queue)
    for number in range(5):
        await queue.send(number)
    await eventually(lambda: len(prefetcher.fetched) == 3, "the buffer is full")
    assert [state for state, _ in await states(queue)] == ["leased"] * 3 + ["ready"] * 2
    await prefetcher.close()
    assert link.requests.count("receive") == 1


@pytest.mark.slow
async def test_idle_stream_is_closed(queue, step):
    opened = await queue.client.nodes.stream()

    def is_closed():
        step(1)
        return opened.task.done()

    step(stream.IDLE_S - 1)
    await queue.send(1)
    step(stream.IDLE_S)
    await eventually(is_closed, "the stream is closed")
    assert await queue.send(2) == 2


@pytest.mark.slow
async def test_fallback_carries_most_acks_in_its_polls(node, caplog):
    async with without_stream(node, lambda _: web.Response(status=426)) as (url, seen), AsyncClient(url) as client:
        queue = await client.queue("q", int).create()
        await queue.send_batch(range(COUNT))
        assert await consume(queue, COUNT) == list(range(COUNT))
        assert await states(queue) == []
        assert sum("ack" in body for _, body in seen) in range(COUNT // 2, COUNT)
    assert "could not settle" not in caplog.text


async def test_fallback_tries_the_stream_again_later_and_follows_no_redirect(node, link, step):
    upgrades = []

    def redirect(request):
        upgrades.append(request)
        return web.Response(status=307, headers={"Location": f"{link.url}/v1/stream"})

    async with without_stream(node, redirect) as (url, _), AsyncClient(url) as client:
        queue = await client.queue("q", int).create()
        await queue.send_batch(range(4))
        await consume(queue, 3)
        assert len(upgrades) == 1
        step(stream.REOPEN_AFTER_REFUSAL_S + 1)
        await consume(queue, 1)
        await eventually(lambda: len(upgrades) == 2, "the stream is tried again")
    assert link.requests == []


@pytest.mark.extended
@pytest.mark.parametrize("headers", [UPGRADE, ""], ids=["with upgrade", "without upgrade"])
async def test_stream_or_fallback_through_nginx(node, tmp_path, headers):
    async with nginx(node, tmp_path, headers) as url:
        with Client(url) as blocking:
            await asyncio.to_thread(lambda: blocking.queue("q", int).create().send(0))
        async with AsyncClient(url) as client:
            queue = client.queue("q", int)
            await queue.send_batch(range(1, COUNT))
            assert await consume(queue, COUNT) == list(range(COUNT))
            assert await states(queue) == []
    log = (tmp_path / "access").read_text()
    if headers:
        assert "/receive" not in log
        assert "/ack" not in log
    else:
        assert '/v1/stream HTTP/1.1" 426' in log
        assert 0 < log.count("/ack") < COUNT // 2


async def test_stream_is_authenticated_and_a_revoked_key_raises_access_denied():
    async with keyed_gateway() as node:
        url = f"http://127.0.0.1:{node.port}"
        make_key(node, "THEADMINOFTESTS1", "secret", "admin")
        make_key(node, "THEOTHERADMIN002", "secret", "admin")
        async with AsyncClient(url) as anonymous:
            with pytest.raises(AccessDenied):
                await consume(anonymous.queue("q"), 1)
        async with (
            AsyncClient(url, key="THEADMINOFTESTS1:secret") as admin,
            AsyncClient(url, key="THEOTHERADMIN002:secret") as client,
        ):
            queue = await client.queue("q", int).create()
            assert await client.nodes.stream()
            consuming = asyncio.create_task(consume(queue, 1))
            await node.client.waiting.wait()
            await admin.request("DELETE", "/v1/keys/THEOTHERADMIN002")
            await admin.queue("q", int).send(1)
            with pytest.raises(AccessDenied):
                await consuming
            with pytest.raises(AccessDenied):
                await queue.send(2)


@pytest.mark.slow
async def test_stream_moves_to_a_later_event_loop_and_closes_with_a_garbage_collected_client(node):
    clients, streams = [AsyncClient(f"http://127.0.0.1:{node.port}")], []

    async def use():
        queue = await clients[0].queue("q", int).create()
        await queue.send(7)
        assert await consume(queue, 1) == [7]
        streams.append(await clients[0].nodes.stream())

    await asyncio.to_thread(asyncio.run, use())
    await use()
    assert [each.is_open for each in streams] == [False, True]

    def is_closed():
        clients.clear()
        gc.collect()
        return streams[1].task.done()

    await eventually(is_closed, "the stream is closed")
