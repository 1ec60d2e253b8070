"""Rule 11: a message that always fails does not come back at once for ever."""

from datetime import timedelta

import pytest

from tests.client.rules.cluster import Cluster, Reply, problem
from trimaran import Client

DEFAULTS = {"backoff": None, "attempts_max": 0}
ATTEMPTS = [1, 2, 5, 6, 7, 14, 2**32]
NONE = [None] * len(ATTEMPTS)


def fail(cluster: Cluster, client: Client, attempts: list[int], **receive: float) -> list[int | None]:
    """Fail one message at each attempt, and return the delays of all nacks."""
    queue = client.queue("q")
    for attempt in attempts:
        cluster.put(attempt=attempt)
        with queue.receive_batch(**receive)[0]:
            raise ConnectionError
    return cluster.values("nack", "delay_ms")


@pytest.mark.parametrize(
    ("option", "settings", "delays_ms"),
    [
        (None, {}, [None, None, None, 100, 200, 15_000, 15_000]),
        (None, {"attempts_max": 20}, NONE),
        (None, {"backoff": {}}, NONE),
        (0, {}, NONE),
        (0.5, {"attempts_max": 20}, [500, 1000, 8000, *[15_000] * 4]),
        (0.5, {"backoff": {"base_ms": 1}}, NONE),
        (timedelta(minutes=1), {}, [60_000] * 7),
    ],
)
def test_delay_depends_on_the_option_and_the_queue(cluster: Cluster, option, settings: dict, delays_ms: list) -> None:
    cluster.always["q"] = Reply(body={"settings": DEFAULTS | settings})
    assert fail(cluster, cluster.blocking_client(failure_delay=option), ATTEMPTS) == delays_ms
    assert len(cluster.calls("q")) == (option != 0)


@pytest.mark.parametrize(
    ("option", "wait", "delays_ms"),
    [
        (None, 0, [None, None]),
        (None, 0.5, [None, None]),
        (None, 0.55, [50, 50]),
        (None, 2, [100, 1500]),
        (None, 60, [100, 15_000]),
        (1, 0, [15_000, 15_000]),
    ],
)
def test_default_delay_is_shorter_than_the_wait_of_the_receive(cluster: Cluster, option, wait, delays_ms) -> None:
    cluster.always["q"] = Reply(body={"settings": DEFAULTS})
    assert fail(cluster, cluster.blocking_client(failure_delay=option), [6, 20], wait=wait) == delays_ms


def test_new_backoff_takes_over_within_ten_seconds(cluster: Cluster) -> None:
    cluster.script("q", Reply(body={"settings": DEFAULTS}), Reply(body={"settings": DEFAULTS | {"backoff": {}}}))
    client = cluster.blocking_client()
    queue = client.queue("q").core  # The handle keeps the settings.
    for _ in range(3):
        delays_ms = fail(cluster, client, [6])
        cluster.advance(6)
    assert (delays_ms, cluster.route(queue.name)) == ([100, 100, None], "a@0 a@12")


def test_message_is_nacked_although_the_settings_cannot_be_read(cluster: Cluster) -> None:
    cluster.always["q"] = problem(403)
    assert fail(cluster, cluster.blocking_client(), [6]) == [None]


def test_negative_delay_is_refused() -> None:
    with pytest.raises(ValueError, match="failure_delay must be at least 0"):
        Client(failure_delay=-1)
