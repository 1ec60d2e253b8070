"""Rules 16 to 18: stopping returns every unstarted message, and takes a limited time."""

import asyncio

import pytest

from tests.client.rules.cluster import FROZEN, OK, UNTRUSTED, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer, hold
from trimaran.client.errors import Unavailable


def test_stopping_collects_the_open_poll_and_releases_its_messages(cluster: Cluster) -> None:
    cluster.script("receive", OK, Reply(after_s=5), Reply(after_s=1))
    consumer = Consumer(cluster, prefetch=2)
    cluster.put(2)
    consumer.stop()
    _, poll, repeated = cluster.calls("receive")
    assert (repeated.key, repeated.body) == (poll.key, poll.body | {"wait_ms": 0})
    assert (cluster.released, cluster.now_s, consumer.started) == (["r1", "r2"], 1, {})


def test_stopping_an_idle_consumer_leaves_nothing_behind(cluster: Cluster, stream: bool) -> None:
    consumer = Consumer(cluster, cluster.client(stream=stream))
    consumer.stop()
    assert (cluster.credit, cluster.calls("nack"), consumer.client.subscriptions) == ({}, [], set())
    cluster.run(consumer.client.close())
    assert not any(each.is_open for each in cluster.connections)
    assert (asyncio.all_tasks(cluster.loop), cluster.now_s) == (set(), 0)


def test_stopping_releases_the_messages_that_are_on_their_way_on_a_stream(cluster: Cluster) -> None:
    consumer = Consumer(cluster, cluster.client(stream=True))
    cluster.script("unsubscribe", Reply(body={}, after_s=2))
    cluster.loop.call_later(1, cluster.put)
    consumer.stop()
    assert (cluster.released, consumer.started) == (["r1"], {})


def test_stopping_releases_interrupted_and_unstarted_messages_and_awaits_acks(cluster: Cluster, stream: bool) -> None:
    cluster.put(4)
    cluster.script("ack", Reply(after_s=2))
    consumer = Consumer(cluster, cluster.client(stream=stream), prefetch=4, work_s=1)
    cluster.advance(1.5)
    consumer.stop()
    assert (cluster.receipts("ack"), cluster.released, cluster.now_s) == (["r1"], ["r2", "r3", "r4"], 3)


def test_stopping_keeps_extending_the_running_handler(cluster: Cluster) -> None:
    cluster.put(2)
    messages = cluster.blocking_client().queue("q").receive(prefetch=2, lease=6)
    running = next(messages)
    messages.close()
    assert cluster.released == ["r2"]
    cluster.advance(7)
    assert (cluster.receipts("extend"), running.is_lost) == (["r1"] * 3, False)


def test_stopping_is_final_although_a_later_ack_would_ask_for_more(cluster: Cluster) -> None:
    cluster.put(17)
    messages = cluster.blocking_client(stream=True).queue("q").receive()
    for _ in range(16):
        next(messages).ack()
    with next(messages):
        messages.close()
    cluster.advance()
    assert cluster.credit == {}


@pytest.mark.parametrize(("reply", "duration_s"), [(FROZEN, 5), (problem(403), 0)])
def test_stopping_takes_at_most_five_seconds(cluster: Cluster, stream: bool, reply: Reply, duration_s: int) -> None:
    consumer = Consumer(cluster, cluster.client(stream=stream))
    cluster.fail_all(reply)
    consumer.stop()
    assert cluster.now_s == duration_s


@pytest.mark.parametrize(("send_s", "ack_s"), [(1, 3), (3, 1)])
def test_closing_finishes_sends_and_acks_and_then_releases_the_rest(cluster: Cluster, send_s: int, ack_s: int) -> None:
    client = cluster.client()
    acked, unsettled = hold(cluster, 2, client)
    cluster.always = {"send": Reply(after_s=send_s), "ack": Reply(after_s=ack_s)}
    assert cluster.gather(client.queue("q").send("x"), acked.ack(), client.close()) == [3, None, None]
    assert cluster.released == cluster.receipts("extend") == [unsettled.receipt]
    assert cluster.route("nack") == "a@3"


def test_closing_in_an_outage_fails_pending_requests_after_its_timeout(cluster: Cluster) -> None:
    client = cluster.client()
    queue = client.queue("q")
    held = hold(cluster, 2, client, lease=12)
    cluster.fail_all(FROZEN)
    pending = []
    for work in (held[0].ack(), *map(queue.send, "abc")):
        pending.append(cluster.start(work))
        cluster.advance()
    cluster.run(client.close(timeout=4.5))
    assert [task.exception().outcome for task in pending] == ["unknown"] * 4
    assert (cluster.now_s, cluster.route("extend"), cluster.route("send")) == (9.5, "a@4", "a@0 a@0")
    assert not asyncio.all_tasks(cluster.loop)
    cluster.fail_all(UNTRUSTED)
    with pytest.raises(Unavailable, match="certificate"):
        cluster.run(queue.send("x"))


def test_closing_happens_when_a_client_is_dropped(cluster: Cluster) -> None:
    cluster.run(cluster.client().request("GET", "/v1/x"))
    cluster.clients.clear()
    cluster.advance()
    assert [each.is_open for each in cluster.connections] == [False]


def test_closing_stops_a_subscription_that_has_not_started_yet(cluster: Cluster) -> None:
    client = cluster.client()
    messages = client.queue("q").receive()
    receiving = cluster.start(anext(messages))
    cluster.run(client.close())
    cluster.put()
    assert cluster.run(receiving).id == 1
    cluster.run(messages.aclose())


def test_stopping_waits_only_once_for_a_release_that_is_stuck(cluster: Cluster) -> None:
    client = cluster.client()
    held = hold(cluster, 1, client)
    cluster.fail_all(FROZEN)
    cluster.run(client.release(held))
    cluster.run(client.close())
    assert cluster.now_s == 5
