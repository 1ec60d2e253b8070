"""The kombu transport: behaviour that kombu's own suite (tests/clients/test_kombu.py) does not cover."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Consumer, Exchange, Producer, Queue

import trimaran.kombu  # noqa: F401 - it makes the transport known
from tests.api.fake_client import Gateway
from tests.api.test_https import Place, served
from tests.waiting import eventually_blocking
from trimaran import Client, Full, NotFound
from trimaran.adapters.amqp_arguments import warn_once
from trimaran.adapters.kombu_apps import is_celery_reply_queue
from trimaran.client.names import sanitize_name
from trimaran.node.certificates import CA_CERT
from trimaran.testing import InMemoryCluster, TestClient

TIMEOUT_S = 10


class Scenario:
    """A kombu connection, a Trimaran client for inspecting queues, and the messages received so far."""

    def __init__(self, url: str, connection: Connection) -> None:
        self.client, self.connection, self.received = Client(url), connection, list[Any]()

    def send(self, queue: str, *bodies: object, **options: Any) -> None:
        producer = Producer(self.connection.default_channel)
        for body in bodies:
            producer.publish(body, routing_key=queue, declare=[Queue(queue)], **options)

    def consumer(self, *queues: Queue | str, prefetch: int = 0) -> Consumer:
        wanted = [queue if isinstance(queue, Queue) else Queue(queue) for queue in queues]
        return Consumer(
            self.connection,
            wanted,
            callbacks=[lambda _, message: self.received.append(message)],
            prefetch_count=prefetch,
        )

    def next(self) -> Any:
        """Return the next message, checking that exactly one was delivered."""
        before = len(self.received)
        self.connection.drain_events(timeout=TIMEOUT_S)
        (message,) = self.received[before:]
        return message

    def states(self, queue: str) -> list[str]:
        return [message_info["state"] for message_info in self.client.queue(queue).peek()]


@pytest.fixture
def run(node: Gateway) -> Callable[[Callable[[Scenario], None]], Any]:
    """Run a blocking scenario in a thread, while the event loop serves the node."""

    @contextmanager
    def scenario() -> Iterator[Scenario]:
        with Connection(f"trimaran://127.0.0.1:{node.port}") as connection:
            opened = Scenario(f"http://127.0.0.1:{node.port}", connection)
            with opened.client:
                yield opened

    def run_scenario(check: Callable[[Scenario], None]) -> None:
        with scenario() as opened:
            check(opened)

    return lambda check: asyncio.to_thread(run_scenario, check)


def test_sanitize_name_keeps_valid_names_and_avoids_collisions() -> None:
    assert sanitize_name("celery") == "celery"
    assert sanitize_name("orders.fifo") == "orders.fifo"
    long = ["a" * 90 + end for end in ("b", "c")]
    changed = [sanitize_name(name) for name in ("a.b", "a_b", "a@b", *long)]
    assert len(set(changed)) == 5
    assert all(len(name) <= 80 and sanitize_name(name) == name for name in changed)


@pytest.mark.slow
async def test_prefetch_polls_busy_queues_round_robin_within_the_limit(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("a", 1, 2)
        scenario.send("b", 1, 2)
        with scenario.consumer("a", "b", prefetch=1):
            for _ in range(4):
                message = scenario.next()
                # The previous ack is in flight.
                eventually_blocking(
                    lambda: (scenario.states("a") + scenario.states("b")).count("leased") <= 1, timeout_s=TIMEOUT_S
                )
                message.ack()
        queues = [message.delivery_info["routing_key"] for message in scenario.received]
        assert queues in (["a", "b", "a", "b"], ["b", "a", "b", "a"])

    await run(check)


async def test_added_queue_is_polled_next(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("a", 1, 2)
        scenario.send("b", 1)
        with scenario.consumer("a", prefetch=1) as consumer:
            first = scenario.next()
            consumer.add_queue(Queue("b"))
            consumer.consume()
            first.ack()
            assert scenario.next().delivery_info["routing_key"] == "b"

    await run(check)


async def test_busy_consumer_leaves_new_messages_to_others(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        with scenario.consumer("a", "b", prefetch=1):
            scenario.send("a", "long work")  # Sent while both queues are being long-polled.
            scenario.next()
            scenario.send("b", "for others")
            found = scenario.client.queue("b").receive_batch(wait=TIMEOUT_S)
            assert [message.attempt for message in found] == [1]

    await run(check)


async def test_close_releases_unsettled_messages(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("q", "first", "second")
        with scenario.consumer("q", prefetch=1):
            assert not scenario.next().delivery_info["redelivered"]
        assert scenario.states("q") == ["leased", "ready"], "a cancelled consumer may go on with what it has"
        scenario.connection.release()
        assert scenario.states("q") == ["ready", "ready"]

    await run(check)


@pytest.mark.slow
async def test_close_flushes_pending_acks(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("q", *range(50))
        with scenario.consumer("q"):
            while len(scenario.received) < 50:
                scenario.connection.drain_events(timeout=TIMEOUT_S)
            for message in scenario.received:
                message.ack()
        scenario.connection.release()
        assert scenario.states("q") == []

    await run(check)


async def test_reject_requeues_or_dead_letters(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("q", "x")
        with scenario.consumer("q"):
            scenario.next().requeue()
            message = scenario.next()
            assert message.delivery_info["redelivered"]
            message.reject()
        assert scenario.states("q") == ["dead"]

    await run(check)


@pytest.mark.parametrize(("backoff", "requeues"), [(None, 2), ({}, 1)])
async def test_requeue_waits_from_the_second_time_or_with_a_backoff(run: Any, backoff, requeues) -> None:
    def check(scenario: Scenario) -> None:
        scenario.client.queue("q").create(backoff=backoff)
        scenario.send("q", "x")
        with scenario.consumer("q"):
            for _ in range(requeues):
                scenario.next().requeue()
        assert scenario.states("q") == ["delayed"]

    await run(check)


async def test_foreign_message_is_dead_lettered_without_stopping_the_consumer(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        queue = scenario.client.queue("q").create()
        queue.send("{}")
        scenario.send("q", "x")
        with scenario.consumer("q"):
            scenario.connection.drain_events(timeout=TIMEOUT_S)
        assert [message.payload for message in scenario.received] == ["x"]
        assert queue.history(1)[-1]["reason"] == "not a kombu message"

    await run(check)


async def test_celery_task_has_its_id_as_key_and_waits_for_its_eta(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        eta = datetime.now(UTC) + timedelta(days=400)
        scenario.send("q", [], headers={"task": "greet", "id": "7", "eta": eta.isoformat()}, priority=4)
        (message_info,) = scenario.client.queue("q").find("7")
        assert (message_info["state"], message_info["priority"]) == ("delayed", 4)
        assert abs(datetime.fromisoformat(message_info["due"]) - eta) < timedelta(seconds=1)

    await run(check)


async def test_exclusive_queue_is_deleted_with_its_consumer(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        mailbox = Queue("mailbox", Exchange("news", type="fanout"), exclusive=True)
        with scenario.consumer(mailbox):
            Producer(scenario.connection).publish("x", exchange="news")
            assert scenario.next().payload == "x"
        with pytest.raises(NotFound):
            scenario.client.queue("mailbox").info()
        assert scenario.client.request("GET", "/v1/topics/news/subscriptions")["subscriptions"] == []

    await run(check)


async def test_publish_to_a_missing_queue_fails_unless_transient(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        producer = Producer(scenario.connection)
        producer.publish("x", routing_key="nowhere", delivery_mode="transient")
        with pytest.raises(NotFound):
            producer.publish("x", routing_key="nowhere")

    await run(check)


async def test_consumer_gets_an_error_when_its_queue_is_deleted(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("q", "x")
        with scenario.consumer("q"):
            scenario.next().ack()
            scenario.client.queue("q").delete()
            scenario.send("other", "wakes whoever waits")
            with pytest.raises(scenario.connection.channel_errors):
                scenario.connection.drain_events(timeout=TIMEOUT_S)

    await run(check)


@pytest.mark.slow
async def test_closing_in_a_forked_child_does_not_affect_the_parent(run: Any) -> None:
    def check(scenario: Scenario) -> None:
        scenario.send("q", "x")
        with scenario.consumer(Queue("q"), Queue("mailbox", exclusive=True)):
            message = scenario.next()
            if not (child := os.fork()):
                try:
                    scenario.connection.release()
                    os._exit(0)
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0)[1] == 0
            assert scenario.states("q") == ["leased"]
            assert scenario.states("mailbox") == []
            message.ack()

    await run(check)


async def test_https_connection_trusts_the_given_ca(tmp_path: Path) -> None:
    place = Place(tmp_path / "ca")

    def check(port: int) -> None:
        trusted = {"ca_certs": str(place.directory / CA_CERT)}
        with Connection(f"trimaran://127.0.0.1:{port}", ssl=trusted) as connection:
            assert connection.connect()

    async with served(place) as port:
        await asyncio.to_thread(check, port)


def test_broker_url_without_a_scheme_is_rejected() -> None:
    with pytest.raises(ValueError, match="must start with trimaran://"):
        Connection("trimaran://a:7700;b:7700").connect()


@pytest.fixture
def cluster() -> Iterator[TestClient]:
    with InMemoryCluster() as client:
        yield client


@pytest.fixture
def scenario(cluster: TestClient) -> Iterator[Scenario]:
    with Connection(cluster.url.replace("http", "trimaran")) as connection:
        opened = Scenario(cluster.url, connection)
        with opened.client:
            yield opened


def queue_names(client: Client) -> list[str]:
    return [each["queue"] for each in client.request("GET", "/v1/queues")["queues"]]


def advance(cluster: TestClient, seconds: int) -> None:
    """Advance the clock in steps, because a late timer gives an unused queue a longer grace period."""
    for _ in range(0, seconds, 10):
        cluster.advance_time(10)


@pytest.mark.slow
def test_kombu_expires_deletes_an_unused_queue_and_a_declaration_is_a_use(scenario, cluster):
    Queue("q", expires=300)(scenario.connection.channel()).declare()
    assert cluster.queue("q").info()["settings"]["retention_ms"] == 0
    advance(cluster, 250)
    Queue("q", expires=300)(scenario.connection.channel()).declare()
    advance(cluster, 250)
    assert queue_names(cluster) == ["q"]
    advance(cluster, 200)
    assert queue_names(cluster) == []


def test_kombu_consumer_continues_if_its_queue_expired_during_a_stall(scenario, cluster):
    with scenario.consumer(Queue("mailbox", Exchange("news", type="fanout"), expires=10)):
        cluster.queue("mailbox").delete()
        eventually_blocking(lambda: queue_names(cluster))
        Producer(scenario.connection).publish("x", exchange="news")
        assert scenario.next().payload == "x"


def test_kombu_consumer_binds_a_queue_that_someone_else_has_created_again(scenario, cluster, monkeypatch):
    monkeypatch.setattr("trimaran.adapters.kombu_topology.BINDING_CHECK_INTERVAL_S", 0.01)
    scenario.send("tasks", "long")
    channel = scenario.connection.default_channel
    channel.basic_qos(prefetch_count=1)
    busy = channel.basic_get("tasks")
    with scenario.consumer(Queue("mailbox", Exchange("news", type="fanout"))):
        cluster.queue("mailbox").delete()
        cluster.advance_time(1)
        cluster.queue("mailbox").create()
        eventually_blocking(lambda: cluster.request("GET", "/v1/topics/news")["subscriptions"])
    busy.ack()


def test_kombu_exclusive_queue_is_deleted_with_its_connection_but_an_unconsumed_auto_delete_queue_is_not(scenario):
    for queue in (Queue("mine", exclusive=True), Queue("ours", auto_delete=True)):
        queue(scenario.connection.channel()).declare()
    scenario.connection.release()
    assert queue_names(scenario.client) == ["ours"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "waiting",
    [pytest.param("", marks=pytest.mark.extended), "with suppress(Exception): result.get(timeout=0.2)"],
    ids=["sent", "awaited"],
)
def test_celery_rpc_caller_leaves_no_queue_and_its_late_result_is_dropped(scenario, cluster, waiting):
    program = (
        "import atexit, sys, threading, trimaran.client.blocking\n"
        "atexit.register(threading.Event().wait, 0.5)  # Time for the consumer to notice the deletion.\n"
        "import celery, trimaran.kombu\n"
        "from contextlib import suppress\n"
        "app = celery.Celery(broker=sys.argv[1], backend='rpc://')\n"
        "result = app.send_task('greet')\n"
        f"{waiting}\n"
        "print(app.thread_oid)"
    )
    url = cluster.url.replace("http", "trimaran")
    done = subprocess.run([sys.executable, "-c", program, url], capture_output=True, text=True, check=True, timeout=60)
    assert (queue_names(cluster), done.stderr) == (["celery"], "")
    Producer(scenario.connection).publish("result", routing_key=done.stdout.strip(), correlation_id="7")


def test_kombu_ack_multiple_acks_earlier_deliveries_only(scenario):
    scenario.send("q", 1, 2, 3)
    messages = [Queue("q")(scenario.connection.default_channel).get() for _ in range(3)]
    messages[1].ack(multiple=True)
    scenario.connection.release()
    assert [each["message_id"] for each in scenario.client.queue("q").peek()] == [3]


@pytest.mark.parametrize(
    ("kind", "binding", "matches"),
    [("direct", "a.*", ["a.*"]), ("direct", "#", ["#"]), ("direct", "a*", ["a*"]), ("topic", "a.*", ["a.b", "a.*"])],
)
def test_kombu_wildcards_are_literal_on_a_direct_exchange(scenario, kind, binding, matches):
    queue = Queue("q", Exchange("x", type=kind), routing_key=binding)(scenario.connection.default_channel)
    queue.declare()
    for key in ("a.b", "a.*", "#", "a*"):
        Producer(scenario.connection).publish(key, exchange="x", routing_key=key)
    assert [message.payload for message in iter(queue.get, None)] == matches


@pytest.mark.slow
def test_kombu_consumer_uses_the_lease_of_each_queue(scenario, cluster):
    cluster.queue("long").create(lease=600)
    scenario.send("long", 1, 2)
    held = Queue("long")(scenario.connection.default_channel).get()
    with scenario.consumer("short", "long"):
        scenario.next()
        cluster.advance_time(500)
        assert scenario.states("long") == ["leased", "leased"]
        assert [each["attempts"] for each in cluster.queue("long").peek()] == [1, 1]
    held.ack()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "kept"),
    [({}, [3, 4]), ({"x-overflow": "reject-publish", "count_only_ready": True}, [2, 3])],
    ids=["drop-head", "reject-publish"],
)
def test_kombu_max_length_counts_only_ready_messages(scenario, arguments, kept):
    queue = Queue("q", max_length=2, queue_arguments=arguments)(scenario.connection.default_channel)
    queue.declare()
    publish = partial(Producer(scenario.connection).publish, routing_key="q")
    for number in range(2):
        publish(number)
        assert queue.get().payload == number
    publish("later", headers={"eta": (datetime.now(UTC) + timedelta(days=1)).isoformat()})
    publish(2)
    publish(3)
    with pytest.raises(Full) if arguments else nullcontext():
        publish(4)
    assert [message.payload for message in iter(queue.get, None)] == kept


@pytest.mark.parametrize("arguments", [{"x-overflow": "reject-publish"}, {"count_only_ready": False}])
def test_kombu_max_length_can_bound_unacked_messages(scenario, arguments):
    queue = Queue("q", max_length=1, queue_arguments=arguments)(scenario.connection.default_channel)
    queue.declare()
    Producer(scenario.connection).publish(0, routing_key="q")
    queue.get()
    with pytest.raises(Full):
        Producer(scenario.connection).publish(1, routing_key="q")


def test_celery_without_its_private_list_of_apps_uses_the_current_one_and_warns(monkeypatch, caplog):
    current, other = Celery(set_as_current=False), Celery(set_as_current=False)
    monkeypatch.setattr("celery._state._tls.current_app", current)
    warn_once.cache_clear()
    assert is_celery_reply_queue(other.thread_oid)
    assert not caplog.text
    monkeypatch.delattr("celery._state._get_active_apps")
    assert is_celery_reply_queue(current.thread_oid)
    assert "only the current application" in caplog.text
