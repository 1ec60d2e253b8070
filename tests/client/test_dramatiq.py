"""The dramatiq broker and result backend, and their documentation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import dramatiq
import pytest
from dramatiq.errors import QueueJoinTimeout
from dramatiq.results import ResultFailure, ResultTimeout

from tests.client.pages import open_shop
from trimaran.testing import InMemoryCluster, TestClient

TIMEOUT_MS = 10_000


@contextmanager
def worker(broker: Any) -> Iterator[dramatiq.Worker]:
    running = dramatiq.Worker(broker, worker_threads=2, worker_timeout=100)
    running.start()
    try:
        yield running
    finally:
        running.stop()


@pytest.fixture
def client() -> Iterator[TestClient]:
    with InMemoryCluster() as client:
        yield client


def test_dramatiq_docs_samples_run(client: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, others = open_shop("dramatiq.md", client.url, monkeypatch)
    variables: dict[str, Any] = {}
    with worker(shop.broker):
        exec(others, variables)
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


def test_dramatiq_failure_is_retried_and_then_dead_lettered(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = open_shop("dramatiq.md", client.url, monkeypatch)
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
    shop.broker.flush_all()
    shop.broker.close()


def test_dramatiq_consumer_releases_unprocessed_messages_on_close(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = open_shop("dramatiq.md", client.url, monkeypatch)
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
    shop, _ = open_shop("dramatiq.md", "http://127.0.0.1:1", monkeypatch)
    assert shop.broker.get_declared_queues() == {"default"}
