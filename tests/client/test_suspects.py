"""Each framework holds one suspect at a time, with only the role `consumer`. `rules/test_suspects.py` has the rule."""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing, closing
from pathlib import Path

import dramatiq
import kombu
import pytest

import trimaran.dramatiq
import trimaran.kombu
import trimaran.taskiq
from tests.waiting import WAIT_TIMEOUT_S
from trimaran.adapters.payloads import to_body
from trimaran.client import suspects
from trimaran.testing import InMemoryCluster, TestClient


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setattr(suspects, "SPACING_S", 600)
    (tmp_path / "queues.toml").write_text("[queues.q]\nattempts_max = 5\n")
    with InMemoryCluster(grants=["consumer:q"], definitions=tmp_path / "queues.toml") as client:
        yield client


def fill(client: TestClient, suspected: list[str], healthy: str) -> None:
    """Send messages whose leases then expire twice, and one more message."""
    client.queue("q", str).send_batch(suspected)
    for _ in range(2):
        client.request("POST", "/v1/queues/q/receive", {"max": len(suspected), "lease_ms": 1000})
        client.advance_time(2)
    client.queue("q", str).send(healthy)


def test_suspects_in_taskiq_outnumber_the_events_of_their_history(client: TestClient) -> None:
    fill(client, ["suspect"] * 90, "healthy")

    async def listen() -> list[bytes]:
        broker = trimaran.taskiq.TrimaranBroker(client.url, key=client.application_key, queue="q")
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S), aclosing(broker.listen()) as messages:
                return [each.data for each in [await anext(messages), await anext(messages)]]
        finally:
            await broker.shutdown()

    assert asyncio.run(listen()) == [b"suspect", b"healthy"]
    assert client.queue("q").info()["delayed"] == 89


def test_suspects_in_dramatiq(client: TestClient) -> None:
    suspect, healthy = (to_body(dramatiq.Message("q", name, (), {}, {}).encode()) for name in ("suspect", "healthy"))
    fill(client, [suspect] * 3, healthy)
    broker = trimaran.dramatiq.TrimaranBroker(client.url, key=client.application_key, middleware=[])
    with closing(broker), closing(broker.consume("q", 20)) as consumer:
        messages = filter(None, consumer)
        assert [next(messages).actor_name, next(messages).actor_name] == ["suspect", "healthy"]


def test_suspects_in_kombu(client: TestClient) -> None:
    envelope = '{"body": "%s", "content-type": "text/plain", "headers": {}, "properties": {"delivery_info": {}}}'
    fill(client, [envelope % "suspect"] * 3, envelope % "healthy")
    received: list[kombu.Message] = []
    with (
        kombu.Connection(client.url.replace("http://", f"trimaran://{client.application_key}@")) as connection,
        kombu.Consumer(connection, [kombu.Queue("q", no_declare=True)], on_message=received.append),
    ):
        while len(received) < 2:
            connection.drain_events(timeout=WAIT_TIMEOUT_S)
    assert [message.payload for message in received] == ["suspect", "healthy"]
