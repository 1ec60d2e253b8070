"""Rule 11: a message that always fails does not come back at once for ever."""

from datetime import timedelta
from math import inf, nan

import pytest

from tests.client.rules.cluster import Cluster, Reply, problem
from tests.client.rules.consumers import hold, process
from trimaran import Client, RetryLater

DEFAULTS = {"backoff": None, "attempts_max": 0}
ATTEMPTS = [1, 2, 5, 6, 7, 14, 2**32]
NONE = [None] * len(ATTEMPTS)


def fail(cluster: Cluster, client: Client, attempts: list[int], **receive: float) -> list[int | None]:
    """Fail one message at each attempt, and return the delays of all nacks."""
    queue = client.queue("q")
    for attempt in attempts:
        cluster.put(attempt=attempt)
        with queue.receive_batch(lease=30, **receive)[0]:
            raise ConnectionError
    return cluster.values("nack", "delay_ms")


@pytest.mark.parametrize(
    ("option", "settings", "delays_ms"),
    [
        (None, {}, [None, None, None, 100, 200, 15_000, 15_000]),
        (None, {"attempts_max": 20}, [1000, 2000, *[15_000] * 5]),
        (None, {"attempts_max": 20, "backoff": {}}, NONE),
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


@pytest.mark.parametrize(
    ("delay", "delay_ms", "is_reported"),
    [(2, 2000, False), (-0.5, 0, False), (timedelta(days=-1), 0, False)]
    + [(invalid, 0, True) for invalid in (nan, inf, 1.8e9, "30", None)],
)
def test_retry_later_with_any_delay_returns_the_message_without_an_attempt(
    cluster: Cluster, caplog, delay, delay_ms, is_reported
) -> None:
    cluster.run(process(hold(cluster)[0], RetryLater(delay)))
    assert (cluster.values("nack", "failed"), cluster.values("nack", "delay_ms")) == ([False], [delay_ms])
    assert (repr(delay) in caplog.text) == is_reported


@pytest.mark.parametrize(("method", "invalid_ms"), [("release", 0), ("nack", None)])
def test_invalid_delay_raises_after_the_message_has_been_returned(cluster: Cluster, method, invalid_ms) -> None:
    first, second = hold(cluster, 2)
    cluster.run(getattr(first, method)(delay=-1))
    with pytest.raises(ValueError, match="nan"):
        cluster.run(getattr(second, method)(delay=nan))
    assert cluster.values("nack", "delay_ms") == [0, invalid_ms]


@pytest.mark.parametrize("limit", ["rate", "group_rate"])
def test_retry_later_is_not_refunded_to_a_rate_limit(cluster: Cluster, limit) -> None:
    cluster.always["q"] = Reply(body={"settings": {limit: {"messages": 1}}})
    cluster.run(process(hold(cluster)[0], RetryLater()))
    assert cluster.values("nack", "delay_ms") == [1]


def test_negative_delay_is_refused() -> None:
    with pytest.raises(ValueError, match="failure_delay must be at least 0"):
        Client(failure_delay=-1)
