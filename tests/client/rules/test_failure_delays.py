"""Rule 11: the cluster decides when a failed message returns, unless the handler asks for a delay."""

from datetime import timedelta
from math import inf, nan

import pytest

from tests.client.rules.cluster import Cluster
from tests.client.rules.consumers import hold, process
from trimaran import RetryLater


def test_failed_message_is_nacked_without_a_delay(cluster: Cluster) -> None:
    cluster.run(process(hold(cluster)[0], ConnectionError()))
    assert cluster.values("nack", "delay_ms") == [None]


@pytest.mark.parametrize(
    ("delay", "delay_ms", "is_reported"),
    [(2, 2000, False), (-0.5, 1, False), (timedelta(days=-1), 1, False)]
    + [("30", 30_000, False), ("0", 1000, False), ("Sun, 06 Nov 1994 08:49:37 GMT", 1000, False)]
    + [(invalid, 0, True) for invalid in (nan, inf, 1.8e9, "soon", None)],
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


def test_retry_later_is_not_refunded_to_a_rate_limit(cluster: Cluster) -> None:
    cluster.run(process(hold(cluster)[0], RetryLater()))
    assert cluster.values("nack", "delay_ms") == [1]
