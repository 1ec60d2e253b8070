"""kombu's transport: what its own tests do not ask (those run in tests/clients/test_kombu.py)."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection, Consumer, Exchange, Producer, Queue

import trimaran.kombu  # noqa: F401 - it makes the transport known
from tests.api.fake_client import Gateway
from tests.api.test_https import Place, served
from trimaran import Client, NotFound
from trimaran.client.names import sanitize_name
from trimaran.node.certificates import CA_CERT

PATIENCE_S = 10


class Story:
    """A connection, a client beside it, and what has come."""

    def __init__(self, url: str, connection: Connection) -> None:
        self.client, self.connection, self.came = Client(url), connection, list[Any]()

    def send(self, queue: str, *bodies: object, **options: Any) -> None:
        producer = Producer(self.connection.default_channel)
        for body in bodies:
            producer.publish(body, routing_key=queue, declare=[Queue(queue)], **options)

    def consumer(self, *queues: Queue | str, prefetch: int = 0) -> Consumer:
        wanted = [queue if isinstance(queue, Queue) else Queue(queue) for queue in queues]
        return Consumer(
            self.connection, wanted, callbacks=[lambda _, message: self.came.append(message)], prefetch_count=prefetch
        )

    def next(self) -> Any:
        """What comes next, alone."""
        before = len(self.came)
        self.connection.drain_events(timeout=PATIENCE_S)
        (message,) = self.came[before:]
        return message

    def states(self, queue: str) -> list[str]:
        return [told["state"] for told in self.client.queue(queue).peek()]


@pytest.fixture
def run(node: Gateway) -> Callable[[Callable[[Story], None]], Any]:
    """Runs a story beside the loop that serves it."""

    @contextmanager
    def story() -> Iterator[Story]:
        with Connection(f"trimaran://127.0.0.1:{node.port}") as connection:
            opened = Story(f"http://127.0.0.1:{node.port}", connection)
            with opened.client:
                yield opened

    def whole(tell: Callable[[Story], None]) -> None:
        with story() as opened:
            tell(opened)

    return lambda tell: asyncio.to_thread(whole, tell)


def test_names_stay_apart_and_as_they_are_if_they_can() -> None:
    assert sanitize_name("celery") == "celery"
    assert sanitize_name("orders.fifo") == "orders.fifo"
    long = ["a" * 90 + end for end in ("b", "c")]
    changed = [sanitize_name(name) for name in ("a.b", "a_b", "a@b", *long)]
    assert len(set(changed)) == 5
    assert all(len(name) <= 80 and sanitize_name(name) == name for name in changed)


async def test_busy_queues_take_turns_and_nothing_is_hoarded(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("a", 1, 2)
        story.send("b", 1, 2)
        with story.consumer("a", "b", prefetch=1):
            for _ in range(4):
                message = story.next()
                until_s = time.monotonic() + PATIENCE_S
                while (story.states("a") + story.states("b")).count("leased") > 1:  # the last ack is on its way
                    assert time.monotonic() < until_s, "more than one is held"
                message.ack()
        queues = [message.delivery_info["routing_key"] for message in story.came]
        assert queues in (["a", "b", "a", "b"], ["b", "a", "b", "a"])

    await run(tell)


async def test_a_queue_that_is_added_has_the_next_turn(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("a", 1, 2)
        story.send("b", 1)
        with story.consumer("a", prefetch=1) as consumer:
            first = story.next()
            consumer.add_queue(Queue("b"))
            consumer.consume()
            first.ack()
            assert story.next().delivery_info["routing_key"] == "b"

    await run(tell)


async def test_who_is_busy_leaves_what_comes_to_others(run: Any) -> None:
    def tell(story: Story) -> None:
        with story.consumer("a", "b", prefetch=1):
            story.send("a", "long work")  # while both queues are waited at
            story.next()
            story.send("b", "for others")
            found = story.client.queue("b").receive_batch(wait=PATIENCE_S)
            assert [message.attempt for message in found] == [1]

    await run(tell)


async def test_what_was_not_settled_is_handed_back_at_once(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("q", "first", "second")
        with story.consumer("q", prefetch=1):
            assert not story.next().delivery_info["redelivered"]
        assert story.states("q") == ["leased", "ready"], "a cancelled consumer may go on with what it has"
        story.connection.release()
        assert story.states("q") == ["ready", "ready"]

    await run(tell)


async def test_what_was_acked_before_the_end_is_done(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("q", *range(50))
        with story.consumer("q"):
            while len(story.came) < 50:
                story.connection.drain_events(timeout=PATIENCE_S)
            for message in story.came:
                message.ack()
        story.connection.release()
        assert story.states("q") == []

    await run(tell)


async def test_what_is_rejected_comes_again_or_is_a_dead_letter(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("q", "x")
        with story.consumer("q"):
            story.next().requeue()
            message = story.next()
            assert message.delivery_info["redelivered"]
            message.reject()
        assert story.states("q") == ["dead"]

    await run(tell)


async def test_a_message_that_kombu_has_not_sent_stops_nobody(run: Any) -> None:
    def tell(story: Story) -> None:
        queue = story.client.queue("q").create()
        queue.send("{}")
        story.send("q", "x")
        with story.consumer("q"):
            story.connection.drain_events(timeout=PATIENCE_S)
        assert [message.payload for message in story.came] == ["x"]
        assert queue.history(1)[-1]["reason"] == "kombu has not sent it"

    await run(tell)


async def test_a_task_can_be_found_and_waits_in_the_cluster(run: Any) -> None:
    def tell(story: Story) -> None:
        eta = datetime.now(UTC) + timedelta(days=400)
        story.send("q", [], headers={"task": "greet", "id": "7", "eta": eta.isoformat()}, priority=4)
        (told,) = story.client.queue("q").find("7")
        assert (told["state"], told["priority"]) == ("delayed", 4)
        assert abs(datetime.fromisoformat(told["due"]) - eta) < timedelta(seconds=1)

    await run(tell)


async def test_the_queue_of_a_consumer_goes_with_it(run: Any) -> None:
    def tell(story: Story) -> None:
        mailbox = Queue("mailbox", Exchange("news", type="fanout"), exclusive=True)
        story.client.queue("mailbox", str).create().send("for one who died")
        with story.consumer(mailbox):
            Producer(story.connection).publish("x", exchange="news")
            assert story.next().payload == "x"
        with pytest.raises(NotFound):
            story.client.queue("mailbox").info()
        assert story.client.request("GET", "/v1/topics/news/subscriptions")["subscriptions"] == []

    await run(tell)


async def test_a_message_without_a_queue_is_refused_unless_it_may_be_lost(run: Any) -> None:
    def tell(story: Story) -> None:
        producer = Producer(story.connection)
        producer.publish("x", routing_key="nowhere", delivery_mode="transient")
        with pytest.raises(NotFound):
            producer.publish("x", routing_key="nowhere")

    await run(tell)


async def test_who_consumes_hears_that_the_queue_is_gone(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("q", "x")
        with story.consumer("q"):
            story.next().ack()
            story.client.queue("q").delete()
            story.send("other", "wakes whoever waits")
            with pytest.raises(story.connection.channel_errors):
                story.connection.drain_events(timeout=PATIENCE_S)

    await run(tell)


async def test_a_fork_that_closes_the_connection_leaves_it_to_its_parent(run: Any) -> None:
    def tell(story: Story) -> None:
        story.send("q", "x")
        with story.consumer(Queue("q"), Queue("mailbox", exclusive=True)):
            message = story.next()
            if not (child := os.fork()):
                try:
                    story.connection.release()
                    os._exit(0)
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0)[1] == 0
            assert story.states("q") == ["leased"]
            assert story.states("mailbox") == []
            message.ack()

    await run(tell)


async def test_it_speaks_https(tmp_path: Path) -> None:
    place = Place(tmp_path / "ca")

    def tell(port: int) -> None:
        trusted = {"ca_certs": str(place.directory / CA_CERT)}
        with Connection(f"trimaran://127.0.0.1:{port}", ssl=trusted) as connection:
            assert connection.connect()

    async with served(place) as port:
        await asyncio.to_thread(tell, port)


def test_every_address_is_whole() -> None:
    with pytest.raises(ValueError, match="begins with trimaran://"):
        Connection("trimaran://a:7700;b:7700").connect()
