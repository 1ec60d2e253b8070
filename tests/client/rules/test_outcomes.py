"""Rule 6: the outcome is `not_done` only if no attempt can have taken effect."""

import pytest

from tests.client.rules.cluster import (
    DOWN,
    FROZEN,
    LOST,
    NOT_DONE,
    UNKNOWN,
    UNREACHABLE,
    Cluster,
    Reply,
    Sender,
    problem,
    throttled,
)
from trimaran.client.errors import APIError, Unavailable, Unencodable

FAILURES = {
    "down": (DOWN, "not_done"),
    "unreachable": (UNREACHABLE, "not_done"),
    "503-not-done": (NOT_DONE, "not_done"),
    "503-unknown": (UNKNOWN, "unknown"),
    "503-of-proxy": (Reply(503, b"busy"), "unknown"),
    "502": (Reply(502, b""), "unknown"),
    "504": (Reply(504, b""), "unknown"),
    "lost": (LOST, "unknown"),
    "frozen": (FROZEN, "unknown"),
}


@pytest.mark.parametrize(("reply", "outcome"), FAILURES.values(), ids=FAILURES)
def test_outcome_depends_on_every_attempt(cluster: Cluster, sender: Sender, reply: Reply, outcome: str) -> None:
    send = sender(retry_timeout=0)
    for node in "abc":
        for connection in cluster.connections:
            connection.close()
        cluster.fail_all(DOWN)
        cluster.faults[node] = reply
        with pytest.raises(Unavailable) as raised:
            send("x")
        assert raised.value.outcome == outcome, node


@pytest.mark.parametrize("reply", [problem(403), throttled(100)], ids=["rejected", "throttled"])
@pytest.mark.parametrize(("first", "outcome"), [(DOWN, "not_done"), (LOST, "unknown")])
def test_outcome_of_a_rejection_depends_on_earlier_attempts(
    cluster: Cluster, sender: Sender, first: Reply, reply: Reply, outcome: str
) -> None:
    cluster.faults = {"a": first, "b": NOT_DONE, "c": reply}
    with pytest.raises(APIError) as raised:
        sender()("x")
    assert (raised.value.status, raised.value.outcome) == (reply.status, outcome)


@pytest.mark.parametrize(("status", "outcome"), [(400, "not_done"), (507, "not_done"), (500, "unknown")])
def test_outcome_of_a_single_error(cluster: Cluster, sender: Sender, status: int, outcome: str) -> None:
    cluster.script("send", problem(status))
    with pytest.raises(APIError) as raised:
        sender()("x")
    assert raised.value.outcome == outcome


def test_outcome_of_an_unencodable_request_is_that_nothing_was_sent(cluster: Cluster, sender: Sender) -> None:
    with pytest.raises(Unencodable):
        sender()("\ud800")
    assert not cluster.calls()
