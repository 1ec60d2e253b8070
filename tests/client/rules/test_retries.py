"""Rules 4 and 5: which failures are retried, after which pauses, and for how long."""

from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from tests.client.rules.cluster import DOWN, FROZEN, LOST, NOT_DONE, URLS, Cluster, Reply, Sender, problem, throttled
from trimaran.client.errors import (
    AccessDenied,
    APIError,
    Conflict,
    Full,
    NotFound,
    TooLarge,
    TooManyRequests,
    Unavailable,
)


@pytest.mark.parametrize(
    "reply",
    [
        DOWN,
        LOST,
        NOT_DONE,
        Reply(502, b"<html>\xff"),
        Reply(503, b""),
        Reply(504, b"[]"),
        Reply(503, {}, {"Retry-After": "9"}),
    ],
)
def test_retry_goes_to_the_next_node_at_once(cluster: Cluster, sender: Sender, reply: Reply) -> None:
    cluster.faults["a"] = reply
    assert sender()("x") == 1
    assert cluster.route() == "a@0 b@0"


def test_retry_is_not_made_after_a_rejection(cluster: Cluster, sender: Sender) -> None:
    send = sender()
    errors = {
        401: AccessDenied,
        403: AccessDenied,
        404: NotFound,
        409: Conflict,
        413: TooLarge,
        429: TooManyRequests,
        507: Full,
    }
    for status, kind in (errors | dict.fromkeys([400, 408, 500, 501, 505], APIError)).items():
        cluster.script("send", problem(status, "cause"))
        with pytest.raises(APIError) as raised:
            send("x")
        assert (type(raised.value), raised.value.status, raised.value.error_type) == (kind, status, "cause")
    assert cluster.route().split() == ["a@0"] * 12


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (Reply(403, b"x" * 300), r"^x{200}\.$"),
        (Reply(400, b'{"title": "In JSON"}'), r"^In JSON\.$"),
        (Reply(400, b""), "HTTP 400"),
        (Reply(200, b"<html>"), f"^{URLS['a']} is not a Trimaran node: <html>"),
        (Reply(307, b"", {"Location": URLS["b"]}), f"/q/messages redirects to {URLS['b']}"),
        (Reply(300, b""), "redirects to elsewhere"),
        (problem(404, "queue-not-found"), r"client.queue\('q'\).create\(\)"),
    ],
)
def test_rejection_is_explained_whatever_its_body(cluster: Cluster, sender: Sender, reply: Reply, text: str) -> None:
    cluster.script("send", reply)
    with pytest.raises(APIError, match=text):
        sender()("x")
    assert cluster.route() == "a@0"


def test_response_without_a_body_is_a_success(cluster: Cluster) -> None:
    cluster.script("x", Reply(204, b""))
    assert cluster.blocking_client().request("DELETE", "/v1/x") is None


@pytest.mark.parametrize(("header", "pause_s"), [("7", 7), ("soon", 1), ("Sat, 01 Jan 2000 00:00:00 GMT", 0.1)])
def test_retry_after_is_awaited_on_the_same_node(cluster: Cluster, sender: Sender, header: str, pause_s: float) -> None:
    cluster.script("send", Reply(429, b"slow down", {"Retry-After": header}))
    sender()("x")
    assert cluster.route() == f"a@0 a@{pause_s}"


def test_retry_after_may_be_a_date(cluster: Cluster) -> None:
    date = format_datetime(datetime.now(UTC) + timedelta(seconds=250))
    cluster.script("send", Reply(429, {}, {"Retry-After": date}))
    cluster.blocking_client(retry_timeout=300).queue("q").send("x")
    assert 150 < cluster.now_s <= 250


@pytest.mark.parametrize(("timeout_s", "route"), [(3, "a@0"), (4, "a@0 a@4"), (9, "a@0 a@4 a@8")])
def test_retry_after_beyond_the_timeout_is_not_awaited(
    cluster: Cluster, sender: Sender, timeout_s: float, route: str
) -> None:
    cluster.fail_all(throttled(4))
    with pytest.raises(TooManyRequests):
        sender(retry_timeout=timeout_s)("x")
    assert (cluster.route(), cluster.now_s) == (route, cluster.calls()[-1].at_s)


@pytest.mark.parametrize(("random_share", "factor"), [(0, 0.5), (1, 1)])
def test_backoff_after_each_round_is_random_and_grows_to_a_second(
    cluster: Cluster, sender: Sender, random_share: int, factor: float
) -> None:
    cluster.random_share = random_share
    cluster.fail_all(DOWN)
    with pytest.raises(Unavailable):
        sender(retry_timeout=5 * factor)("x")
    rounds_s = [0, 0.15, 0.45, 0.9, 1.5, 2.25, 3.15, 4.15]
    assert cluster.route().split() == [f"{node}@{at_s * factor:g}" for at_s in rounds_s for node in "abc"]
    assert cluster.now_s == 4.15 * factor


def test_retries_end_a_minute_after_the_first_failure(cluster: Cluster, sender: Sender) -> None:
    cluster.fail_all(FROZEN)
    with pytest.raises(Unavailable, match="within 60 s"):
        sender()("x")
    assert cluster.route() == "a@0 b@15 c@30 a@45.15 b@60.15"


@pytest.mark.parametrize(
    ("method", "path", "has_key", "outcome", "outage_s", "warnings"),
    [
        ("POST", "messages", True, "unknown", 250, 0),
        ("POST", "messages", True, "unknown", 290, 1),
        ("POST", "messages", True, "unknown", 700, 1),
        ("POST", "messages", True, "not_done", 700, 0),
        ("POST", "receive", True, "unknown", 700, 0),
        ("POST", "ack", False, "unknown", 700, 0),
        ("PUT", "push", True, "unknown", 700, 0),
    ],
)
def test_request_outlasts_a_long_outage_and_warns_if_it_may_be_duplicated(
    cluster: Cluster, caplog, method, path, has_key, outcome, outage_s, warnings
) -> None:
    cluster.fail_all(problem(503, after_s=14, outcome=outcome))
    cluster.loop.call_later(outage_s, cluster.fail_all, Reply(body={}))
    cluster.run(cluster.client(retry_timeout=3000).nodes.request(method, f"/v1/queues/q/{path}", deduplicate=has_key))
    assert caplog.text.count("may take effect twice") == warnings


def test_retries_are_logged_once_for_each_outage_of_more_than_a_second(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    send = cluster.blocking_client().queue("q").send
    for replies in (
        [problem(503, "short", after_s=0.9)] * 2,
        [problem(503, "long", after_s=1.1)] * 4,
        [throttled(2)] * 2,
    ):
        cluster.script("send", *replies)
        send("x")
    assert caplog.messages == [
        f"the cluster is unavailable; retrying for up to 60 s. {URLS['a']}: long",
        f"the cluster limits the rate of requests; retrying for up to 60 s. {URLS['a']}: rate",
    ]


def test_retries_are_logged_in_the_first_outage_unless_their_time_is_over(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    for timeout_s, lines in [(1, 0), (3, 1)]:
        cluster.script("send", NOT_DONE, problem(503, after_s=2))
        cluster.blocking_client(retry_timeout=timeout_s).queue("q").send("x")
        assert len(caplog.messages) == lines
