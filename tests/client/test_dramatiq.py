"""The dramatiq broker and result backend, and their documentation."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

import dramatiq
import pytest
from dramatiq.common import current_millis
from dramatiq.errors import QueueJoinTimeout
from dramatiq.results import ResultFailure, ResultMissing, Results, ResultTimeout

from tests.client.framework_pages import open_shop
from tests.client.odd_values import NOT_FINITE, PLAIN, has_only, values
from tests.waiting import eventually_blocking
from trimaran import Full, Queue, Unavailable
from trimaran.adapters.payloads import from_body, from_note, to_body, to_note
from trimaran.dramatiq import TrimaranBroker, TrimaranResults
from trimaran.testing import InMemoryCluster, TestClient

TIMEOUT_MS = 10_000
DAY_S = 24 * 3600


@contextmanager
def worker(broker: Any, **options: Any) -> Iterator[dramatiq.Worker]:
    running = dramatiq.Worker(broker, worker_threads=2, worker_timeout=100, **options)
    running.start()
    try:
        yield running
    finally:
        running.stop()


@pytest.fixture
def client() -> Iterator[TestClient]:
    with InMemoryCluster() as client:
        yield client


@pytest.mark.slow
def test_dramatiq_docs_samples_run(
    client: TestClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shop, others = open_shop("dramatiq", client.url, monkeypatch)
    variables: dict[str, Any] = {}
    with worker(shop.broker):
        exec(others, variables)
        assert capsys.readouterr().out == "Ahoy, Ann!\n"
        queue = client.queue("default")
        assert [item["state"] for item in queue.find(variables["later"].message_id)] == ["delayed"]
        with pytest.raises(ResultTimeout):
            variables["later"].get_result(block=True, timeout=0)
        with pytest.raises(QueueJoinTimeout):
            shop.broker.join("default", timeout=0)
        client.advance_time(3600)
        assert variables["later"].get_result(block=True) == "Ahoy, Bob!"
        shop.broker.join("default", timeout=TIMEOUT_MS)
    shop.broker.close()


@pytest.mark.slow
def test_dramatiq_failure_is_retried_and_then_dead_lettered(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = open_shop("dramatiq", client.url, monkeypatch)
    tries = list[int]()

    @dramatiq.actor(max_retries=1, min_backoff=1, max_backoff=2)
    def stumble(times: int) -> int:
        tries.append(times)
        if tries.count(times) <= times:
            raise ValueError("no wind")
        return len(tries)

    with worker(shop.broker):
        once = stumble.send(1)
        assert once.get_result(block=True, timeout=TIMEOUT_MS) == 2
        twice = stumble.send(2)
        with pytest.raises(ResultFailure, match="actor raised ValueError: no wind"):
            twice.get_result(block=True, timeout=TIMEOUT_MS)
        client.queue("default").send("dramatiq has not sent this")
        shop.broker.join("default", timeout=TIMEOUT_MS)
        assert stumble.send(0).get_result(block=True, timeout=TIMEOUT_MS) == 5
    assert [item["state"] for item in client.queue("default").peek()] == ["dead", "dead"]
    path = "/v1/queues/default/messages/{message_id}"
    failed, foreign = (client.request("GET", path.format(**item)) for item in client.queue("default").peek())
    assert ("in stumble" in failed["traceback"], "traceback" in foreign) == (True, False)
    shop.broker.flush_all()
    shop.broker.close()


def test_dramatiq_consumer_releases_unprocessed_messages_on_close(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = open_shop("dramatiq", client.url, monkeypatch)
    for _ in range(3):
        shop.greet.send("Ann")
    consumer = shop.broker.consume("default", prefetch=2, timeout=TIMEOUT_MS)
    first = next(consumer)
    consumer.ack(first)
    consumer.requeue([next(consumer)])
    consumer.close()
    assert [(item["state"], item["attempts"]) for item in client.queue("default").peek()] == [("ready", 0)] * 2
    shop.broker.close()


def test_dramatiq_actors_import_without_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    shop, _ = open_shop("dramatiq", "http://127.0.0.1:1", monkeypatch)
    assert shop.broker.get_declared_queues() == {"default"}


@pytest.fixture
def broker(client: TestClient, monkeypatch: pytest.MonkeyPatch) -> Iterator[TrimaranBroker]:
    monkeypatch.setattr("trimaran.adapters.intake.REVIEW_INTERVAL_S", 0.02)
    shop, _ = open_shop("dramatiq", client.url, monkeypatch)
    yield shop.broker
    shop.broker.close()


def fill(broker: TrimaranBroker, count: int) -> Queue[Any]:
    queue = broker.queue("default").create()
    queue.send_batch([broker.get_actor("greet").message("Ann").encode().decode()] * count)
    return queue


def take(consumer: Any) -> Any:
    return next(filter(None, islice(consumer, 10)))


@pytest.mark.parametrize(("value", "cause"), [("x" * 70_000, "70,002 bytes"), ({1}, "set")], ids=["large", "not JSON"])
def test_dramatiq_result_that_cannot_be_stored_ends_once_with_a_reason(broker, value, cause):
    runs = []
    actor = dramatiq.actor(lambda: runs.append(1) or value, actor_name="report")
    with worker(broker), pytest.raises(ResultFailure, match=f"succeeded, but its result could not be stored.*{cause}"):
        actor.send().get_result(block=True, timeout=TIMEOUT_MS)
    assert (runs, broker.queue("default").peek()) == ([1], [])


def test_dramatiq_pickle_encoder_carries_arguments_and_results(broker, monkeypatch):
    monkeypatch.setattr("dramatiq.message.global_encoder", dramatiq.PickleEncoder())
    backend = broker.get_results_backend()
    backend.encoder = dramatiq.PickleEncoder()
    actor = dramatiq.actor(lambda data: {data}, actor_name="wrap")
    with worker(broker):
        assert actor.send(b"\xff\0").get_result(block=True, timeout=TIMEOUT_MS) == {b"\xff\0"}


@pytest.mark.parametrize("data", [b'"J\xc3\xb6rg"', b"\xff\0", b"base64:AAAA", b"\0\1", b""])
def test_adapter_payloads_arrive_intact(client, data):
    queue = client.queue("q").create()
    message_id = queue.send(to_body(data))
    (message,) = queue.receive_batch()
    assert from_body(message) == data
    message.ack(to_note(data))
    assert from_note(queue.wait_for(message_id).get("note", "")) == data


def test_dramatiq_json_messages_are_sent_as_text(broker):
    message = broker.get_actor("greet").send("Jörg")
    assert broker.queue("default").peek()[0]["body"] == message.encode().decode()


def test_dramatiq_consumer_uses_the_lease_of_its_queue(broker, client):
    queue = fill(broker, 1).create(lease=600)
    consumer = broker.consume("default", timeout=TIMEOUT_MS)
    take(consumer)
    client.advance_time(500)
    assert [item["state"] for item in queue.peek()] == ["leased"]
    consumer.close()


def test_dramatiq_dead_letter_has_its_reason_without_the_private_attribute(broker):
    broker.enqueue(dramatiq.Message("default", "sail", (), {}, {}))
    consumer = broker.consume("default", timeout=100)
    message = eventually_blocking(lambda: next(consumer), "the message arrives")
    message.stuff_exception(ValueError("no wind"))
    vars(message).pop("_exception", None)
    consumer.nack(message)
    consumer.close()
    assert broker.queue("default").wait_for(key=message.message_id, timeout=0)["reason"] == "ValueError: no wind"


def test_dramatiq_prefetch_grows_with_short_tasks_and_shrinks_behind_long_ones(broker, monkeypatch):
    monkeypatch.setattr("trimaran.adapters.intake.WINDOW_S", 3600)
    queue = fill(broker, 200)
    consumer = broker.consume("default", prefetch=2, timeout=1000)
    eventually_blocking(lambda: queue.info()["leased"] == 2)
    for _ in range(60):
        consumer.ack(take(consumer))
    eventually_blocking(lambda: queue.info()["backlog"] == 140 and queue.info()["leased"] > 20)
    running = [take(consumer), take(consumer)]
    monkeypatch.setattr("trimaran.adapters.intake.WINDOW_S", 0)
    eventually_blocking(lambda: queue.info()["leased"] == 2)
    for message in running:
        consumer.ack(message)
    consumer.close()
    assert {(item["state"], item["attempts"]) for item in queue.peek(max_messages=200)} == {("ready", 0)}
    assert queue.info()["ready"] == 138


@pytest.mark.slow
def test_dramatiq_worker_that_stops_mid_backlog_repeats_and_holds_nothing(broker):
    runs, enough = [], threading.Event()

    @dramatiq.actor
    def count(number):
        runs.append(number)
        if len(runs) >= 300:
            enough.set()
            stopping.wait(TIMEOUT_MS / 1000)

    stopping = threading.Event()
    queue = broker.queue("default").create()
    queue.send_batch([count.message(number).encode().decode() for number in range(1000)])
    with worker(broker) as running:
        assert enough.wait(TIMEOUT_MS / 1000)
        for thread in running.workers:
            thread.stop()
        stopping.set()
    info = queue.info()
    assert (info["leased"], info["ready"], len(set(runs))) == (0, 1000 - len(runs), len(runs))


@pytest.mark.slow
def test_dramatiq_worker_continues_after_its_queue_is_deleted(broker):
    greet = broker.get_actor("greet")
    with worker(broker):
        assert greet.send("Ann").get_result(block=True, timeout=TIMEOUT_MS) == "Ahoy, Ann!"
        broker.queue("default").delete()
        eventually_blocking(lambda: broker.client.request("GET", "/v1/queues")["queues"])
        assert greet.send("Bob").get_result(block=True, timeout=TIMEOUT_MS) == "Ahoy, Bob!"


def test_dramatiq_consumer_can_stop_while_its_first_node_is_frozen():
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        broker = TrimaranBroker(f"http://127.0.0.1:{frozen.getsockname()[1]}")
        broker.client.core.nodes.retry_timeout_s = 0
        waiting, stopping = (broker.consume("default", timeout=1) for _ in range(2))
        assert next(stopping) is None
        stopping.close()
    with pytest.raises(Unavailable):
        eventually_blocking(lambda: next(waiting))
    waiting.close()
    broker.close()


def test_dramatiq_retry_that_cannot_be_sent_is_a_dead_letter(broker):
    queue = broker.queue("default").create(messages_max=1)
    message = dramatiq.actor(lambda: 1 / 0, actor_name="divide").send()
    with worker(broker):
        broker.join("default", timeout=TIMEOUT_MS)
    assert [(each["key"], each["state"]) for each in queue.peek()] == [(message.message_id, "dead")]


@pytest.mark.parametrize("place", ["actor", "message"])
def test_dramatiq_result_lasts_as_long_as_its_ttl(broker, client, place):
    week = {"result_ttl": 7 * DAY_S * 1000}
    actor = dramatiq.actor(lambda: 7, actor_name="report", **(week if place == "actor" else {}))
    with worker(broker):
        message = actor.send_with_options(**(week if place == "message" else {}))
        assert message.get_result(block=True, timeout=TIMEOUT_MS) == 7
    client.advance_time(6 * DAY_S)
    assert message.get_result() == 7
    client.advance_time(2 * DAY_S)
    with pytest.raises(ResultMissing):
        message.get_result()


def test_dramatiq_result_with_a_short_ttl_expires_before_the_others(broker, monkeypatch):
    brief = dramatiq.actor(lambda: 7, actor_name="brief", result_ttl=60_000)
    with worker(broker):
        messages = brief.send(), broker.get_actor("greet").send("Ann")
        assert [each.get_result(block=True, timeout=TIMEOUT_MS) for each in messages] == [7, "Ahoy, Ann!"]
    monkeypatch.setattr("trimaran.dramatiq.current_millis", lambda: current_millis() + 3_600_000)
    assert messages[1].get_result() == "Ahoy, Ann!"
    with pytest.raises(ResultMissing):
        messages[0].get_result()


def test_dramatiq_step_whose_successor_cannot_be_sent_is_a_dead_letter(broker):
    queue, greet = broker.queue("default").create(messages_max=1), broker.get_actor("greet")
    first, _ = (greet.message("Ann") | greet.message()).run().messages
    with worker(broker):
        broker.join("default", timeout=TIMEOUT_MS)
    assert [(each["key"], each["state"]) for each in queue.peek()] == [(first.message_id, "dead")]


def test_dramatiq_message_whose_callback_cannot_be_sent_is_a_dead_letter(broker):
    broker.queue("full").create(messages_max=1).send("filler")
    callback = dramatiq.actor(lambda *_: None, actor_name="callback", queue_name="full")

    @dramatiq.actor
    def careful():
        with pytest.raises(Full):
            callback.send()

    lost, _ = broker.get_actor("greet").send_with_options(args=["Ann"], on_success=callback), careful.send()
    with worker(broker, queues={"default"}):
        broker.join("default", timeout=TIMEOUT_MS)
    assert [(each["key"], each["state"]) for each in broker.queue("default").peek()] == [(lost.message_id, "dead")]


@pytest.mark.parametrize("place", ["actor", "middleware"])
def test_dramatiq_worker_starts_if_its_key_cannot_apply_a_result_ttl(place, tmp_path, caplog):
    week = {"result_ttl": 7 * DAY_S * 1000}
    (tmp_path / "queues.toml").write_text("[queues.default]")
    with InMemoryCluster(grants=["consumer:default"], definitions=tmp_path / "queues.toml") as client:
        broker = TrimaranBroker(client.url, key=client.application_key, middleware=[])
        results = Results(backend=TrimaranResults(broker), store_results=True, **(week if place != "actor" else {}))
        broker.add_middleware(results)
        dramatiq.actor(print, broker=broker, **(week if place == "actor" else {}))
        dramatiq.actor(len, broker=broker, queue_name="unserved", **week)
        with worker(broker, queues={"default"}):
            assert caplog.text.count("queues set default history=") == 1
        broker.close()


@pytest.mark.slow
@pytest.mark.parametrize("encoder", [dramatiq.JSONEncoder, dramatiq.PickleEncoder])
def test_dramatiq_value_returns_as_it_was_sent_or_the_send_fails(broker, monkeypatch, encoder):
    monkeypatch.setattr("dramatiq.message.global_encoder", encoder())
    broker.get_results_backend().encoder = encoder()
    echo = dramatiq.actor(lambda value: value, actor_name="echo")
    with worker(broker):
        for value in values():
            if encoder is dramatiq.PickleEncoder or has_only(value, PLAIN + NOT_FINITE):
                assert repr(echo.send(value).get_result(block=True, timeout=TIMEOUT_MS)) == repr(value)
            else:
                with pytest.raises(TypeError):
                    echo.send(value)
