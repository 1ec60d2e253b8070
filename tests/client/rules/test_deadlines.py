"""Rule 2: every attempt has a deadline, which includes reading the response."""

from typing import Any

import pytest

from tests.client.rules.cluster import FROZEN, UNREACHABLE, Cluster, Reply, Sender
from tests.client.rules.connections import http_response
from trimaran.client.errors import Unavailable

RESPONSE = http_response(201, {"messages": [{"message_id": 7}]})


@pytest.mark.parametrize(
    ("reply", "route"),
    [
        (UNREACHABLE, "a@0 b@2"),
        (FROZEN, "a@0 b@15"),
        (Reply(after_s=14.9), "a@0"),
        (Reply(pieces=(RESPONSE[:20],)), "a@0 b@15"),
        (Reply(pieces=(RESPONSE[:-1],)), "a@0 b@15"),
        (Reply(pieces=(RESPONSE[:-1], b""), after_s=1), "a@0 b@2"),
    ],
    ids=["connecting", "frozen", "slow", "half-head", "half-body", "cut-body"],
)
def test_deadline_of_an_attempt(cluster: Cluster, sender: Sender, reply: Reply, route: str) -> None:
    cluster.faults["a"] = reply
    assert sender()("x") == 1
    assert cluster.route() == route
    assert sum(each.is_open for each in cluster.connections) == 1


@pytest.mark.parametrize(
    ("path", "body", "deadline_s"),
    [
        ("/v1/x", {"wait_ms": 20_000}, 35),
        ("/v1/x?a=1&wait_ms=2500", None, 17.5),
        ("/v1/x", {"wait_ms": -5000}, 15),
        ("/v1/x", {"wait_ms": "long"}, 15),
        ("/v1/x?wait_ms=long", None, 15),
        ("/v1/wait_ms", None, 15),
        ("/v1/x", None, 15),
    ],
)
def test_deadline_includes_the_wait_of_a_long_poll(cluster: Cluster, path: str, body: Any, deadline_s: float) -> None:
    cluster.faults["a"] = FROZEN
    cluster.blocking_client().request("POST", path, body)
    assert cluster.route() == f"a@0 b@{deadline_s}"


def test_deadline_restarts_with_each_piece_of_a_response(cluster: Cluster, sender: Sender) -> None:
    cluster.script("send", Reply(pieces=(RESPONSE[:-9], RESPONSE[-9:-1], RESPONSE[-1:]), after_s=14))
    assert sender()("x") == 7
    assert (cluster.route(), cluster.now_s) == ("a@0", 42)


def test_deadline_restarts_with_each_piece_of_an_upload(cluster: Cluster, sender: Sender) -> None:
    cluster.upload_bytes_per_s = 5000
    body = "0123456789" * 15_000
    sender()(body)
    assert cluster.bodies("send") == [{"messages": [{"body": body}]}]
    (connection,) = cluster.connections
    assert 128 * 1024 in connection.options.values(), "the kernel's buffer would hide the progress"


def test_deadline_ends_a_stalled_upload(cluster: Cluster, sender: Sender) -> None:
    cluster.upload_bytes_per_s = 1000
    with pytest.raises(Unavailable, match="timed out") as raised:
        sender(retry_timeout=0)("x" * 70_000)
    assert (raised.value.outcome, cluster.now_s) == ("unknown", 45)


def test_deadline_of_a_receive_allows_for_the_wait_that_its_queue_may_set(cluster: Cluster) -> None:
    cluster.script("receive", FROZEN, Reply(body={}))
    cluster.blocking_client().request("POST", "/v1/queues/q/receive", {})
    assert cluster.route() == "a@0 b@35"
