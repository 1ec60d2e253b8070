"""The requests that each remaining method makes. The blocking methods run the asynchronous ones."""

from collections.abc import Callable
from datetime import datetime, timedelta
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest

from tests.client.rules.cluster import FROZEN, URLS, Cluster, Reply, problem
from trimaran import AsyncQueue
from trimaran.client.errors import Conflict, Full, NotFound

Q, T, S = "/v1/queues/q", "/v1/topics/t", "/v1/schedules/s"
RESPONSE = {
    "messages": [],
    "queue": "p",
    "message_id": 9,
    "reasons": ["r"],
    "events": ["e"],
    "effects": ["e"],
    "retried": 2,
    "purged": 3,
    "secret": "new",
    "state": "done",
    "moved": 4,
    "held": 0,
    "paused": True,
}
F = {"a": [1]}
HANDLE = "the handle itself"
CASES = [
    (
        lambda h: h.q.create(lease=timedelta(seconds=2), attempts_max=3),
        f"PUT {Q}",
        {"lease_ms": 2000, "attempts_max": 3},
        HANDLE,
    ),
    (
        lambda h: h.q.receive_batch(2, wait=1, lease=3, consumer="c", where=F),
        f"POST {Q}/receive",
        {"max": 2, "wait_ms": 1000, "lease_ms": 3000, "consumer": "c", "filter": F, "one_per_group": True},
        [],
    ),
    (lambda h: h.q.peek(), f"GET {Q}/messages?after=0&limit=100", None, []),
    (lambda h: h.q.peek(after=2, max_messages=3), f"GET {Q}/messages?after=2&limit=3", None, []),
    (lambda h: h.q.find("a&b"), f"GET {Q}/messages?key=a%26b", None, []),
    (lambda h: h.q.info(), f"GET {Q}", None, RESPONSE),
    (lambda h: h.q.cancel(7), f"DELETE {Q}/messages/7", None, None),
    (
        lambda h: h.q.reschedule(7, ttl=2, at=datetime.fromisoformat("2020-01-02T00:00+01:23")),
        f"PATCH {Q}/messages/7",
        {"ttl_ms": 2000, "at": "2020-01-02T00:00:00+01:23"},
        None,
    ),
    (
        lambda h: h.q.reschedule(7, at=datetime(2020, 1, 2)),
        f"PATCH {Q}/messages/7",
        {"at": datetime(2020, 1, 2).astimezone().isoformat()},
        None,
    ),
    (lambda h: h.q.retry(7), f"POST {Q}/messages/7/retry", {}, ("p", 9)),
    (lambda h: h.q.why(7), f"GET {Q}/messages/7/why", None, ["r"]),
    (lambda h: h.q.history(7), f"GET {Q}/messages/7/history", None, ["e"]),
    (lambda h: h.q.pause(), f"POST {Q}/pause", None, None),
    (lambda h: h.q.resume(), f"POST {Q}/resume", None, None),
    (lambda h: h.q.retry_now(), f"POST {Q}/retry-now", None, 2),
    (lambda h: h.q.purge(), f"POST {Q}/purge", None, 3),
    (lambda h: h.q.delete(), f"DELETE {Q}", None, ["e"]),
    (lambda h: h.q.delete(confirm=True), f"DELETE {Q}?confirm=true", None, ["e"]),
    (
        lambda h: h.q.redrive(to=h.q, reason="r"),
        f"POST {Q}/redrive",
        {"to": "q", "filter": {"dead": {"reason": [{"prefix": "r"}]}}, "rate": None},
        4,
    ),
    (
        lambda h: h.q.redrive(where=F, per_second=5),
        f"POST {Q}/redrive",
        {"to": None, "filter": {"attributes": F}, "rate": {"messages": 5, "burst": 1}},
        4,
    ),
    (
        lambda h: h.q.redrive(where_body=F, per_second=100),
        f"POST {Q}/redrive",
        {"to": None, "filter": {"body": F}, "rate": {"messages": 100, "burst": 10}},
        4,
    ),
    (lambda h: h.q.set_push_target(URLS["a"]), f"PUT {Q}/push", {"url": URLS["a"]}, RESPONSE),
    (
        lambda h: h.q.set_push_target(timeout=2, headers=MappingProxyType({"a": "b"})),
        f"PUT {Q}/push",
        {"timeout_ms": 2000, "headers": {"a": "b"}},
        RESPONSE,
    ),
    (lambda h: h.q.push_target(), f"GET {Q}/push", None, RESPONSE),
    (lambda h: h.q.test_push_target("x"), f"POST {Q}/push/test", {"body": "x"}, RESPONSE),
    (lambda h: h.q.rotate_push_secret(), f"POST {Q}/push/rotate-secret", {"overlap_ms": 86_400_000}, "new"),
    (
        lambda h: h.q.rotate_push_secret(overlap=0, secret="own"),
        f"POST {Q}/push/rotate-secret",
        {"overlap_ms": 0, "secret": "own"},
        "own",
    ),
    (lambda h: h.q.resume_push_target(), f"POST {Q}/push/resume", None, None),
    (lambda h: h.q.delete_push_target(), f"DELETE {Q}/push", None, None),
    (lambda h: h.t.create(), f"PUT {T}", {}, HANDLE),
    (lambda h: h.t.create(fifo=True), f"PUT {T}", {"fifo": True}, HANDLE),
    (
        lambda h: h.t.subscribe(h.q, name="n", pattern="a.*"),
        f"PUT {T}/subscriptions/n",
        {"queue": "q", "pattern": "a.*"},
        None,
    ),
    (lambda h: h.t.subscribe(h.q, where=F), f"PUT {T}/subscriptions/q", {"queue": "q", "filter": F}, None),
    (
        lambda h: h.t.subscribe(h.q, where_body=F),
        f"PUT {T}/subscriptions/q",
        {"queue": "q", "filter": F, "filter_on": "body"},
        None,
    ),
    (lambda h: h.t.unsubscribe("a/b"), f"DELETE {T}/subscriptions/a%2Fb", None, None),
    (lambda h: h.t.unsubscribe("a", confirm=True), f"DELETE {T}/subscriptions/a?confirm=true", None, None),
    (lambda h: h.t.delete(), f"DELETE {T}", None, None),
    (lambda h: h.t.delete(confirm=True), f"DELETE {T}?confirm=true", None, None),
    (lambda h: h.q.delete_push_target(confirm=True), f"DELETE {Q}/push?confirm=true", None, None),
    (
        lambda h: h.s.create(h.q, "x", every=2, priority=1),
        f"PUT {S}",
        {"queue": "q", "every_ms": 2000, "message": {"body": "x", "priority": 1}, "paused": True},
        HANDLE,
    ),
    (
        lambda h: h.s.create(h.t, "x", cron="@daily"),
        f"PUT {S}",
        {"topic": "t", "cron": "@daily", "message": {"body": "x"}, "paused": True},
        HANDLE,
    ),
    (lambda h: h.s.info(), f"GET {S}", None, RESPONSE),
    (lambda h: h.s.pause(), f"PATCH {S}", {"paused": True}, None),
    (lambda h: h.s.resume(), f"PATCH {S}", {"paused": False}, None),
    (lambda h: h.s.delete(), f"DELETE {S}", None, None),
]


@pytest.mark.parametrize(("method", "line", "body", "result"), CASES, ids=[case[1] for case in CASES])
def test_route_of_a_method(cluster: Cluster, method: Callable, line: str, body: Any, result: Any) -> None:
    cluster.fail_all(Reply(body=RESPONSE))
    client = cluster.blocking_client()
    handles = {"q": client.queue("q"), "t": client.topic("t"), "s": client.schedule("s")}
    assert method(SimpleNamespace(**handles)) == (handles[line[-1]] if result is HANDLE else result)
    reads = [(f"GET {S}", None)] if line == f"PUT {S}" else []
    assert [(call.line, call.body) for call in cluster.calls()] == [*reads, (line, body)]


def test_publish_sends_its_routing_key_and_an_empty_batch_sends_nothing(cluster: Cluster) -> None:
    client = cluster.blocking_client()
    client.topic("t").publish("x")
    client.topic("t").publish("x", routing_key="k")
    assert client.queue("q").send_batch([]) == []
    assert cluster.bodies("send") == [{"body": "x"}, {"body": "x", "routing_key": "k"}]


EXISTS = problem(409, "queue-exists")
STORED = Reply(body={"settings": {"fifo": True, "tags": {"a": "1", "b": "2"}, "rate": None}})


@pytest.mark.parametrize(
    ("settings", "replies", "methods", "result"),
    [
        ({}, [EXISTS], "PUT", AsyncQueue),
        ({"fifo": True}, [EXISTS], "PUT PATCH", AsyncQueue),
        ({}, [problem(409), problem(404)], "PUT GET", Conflict),
        ({"tags": {"a": "1"}}, [problem(507), STORED], "PUT GET", AsyncQueue),
        ({"fifo": True, "rate": {"burst": 1}}, [problem(507), STORED], "PUT GET", AsyncQueue),
        ({"fifo": False}, [problem(507), STORED], "PUT GET", Conflict),
        ({}, [problem(507), problem(404)], "PUT GET", Full),
    ],
)
def test_create_accepts_an_existing_queue(
    cluster: Cluster, settings: dict, replies: list, methods: str, result: type
) -> None:
    cluster.script("q", *replies)
    assert type(*cluster.gather(cluster.client().queue("q").create(**settings))) is result
    assert [call.line.split()[0] for call in cluster.calls()] == methods.split()
    assert cluster.calls()[0].headers["Trimaran-Owner"] == "program"


def test_redrive_is_polled_until_it_ends(cluster: Cluster) -> None:
    cluster.script("redrive", Reply(body={"task": 5, "state": "running"}))
    cluster.script("5", Reply(body={"task": 5, "state": "stopped", "moved": 2}))
    with pytest.raises(Conflict, match="was stopped after 2 messages") as raised:
        cluster.blocking_client().queue("q").redrive()
    assert (raised.value.status, cluster.route()) == (409, "a@0 a@0.1")


def test_listings_are_read_to_their_last_page(cluster: Cluster) -> None:
    groups = [{"reason": "rare", "count": 1}, {"reason": "usual", "count": 2}]
    cluster.script(
        "dead-letters", *[Reply(body={"groups": groups, "complete": last, "after": 8}) for last in (False, True)]
    )
    targets = [{"queue": name} for name in "abcd"]
    cluster.script("push-targets", *[Reply(body={"push_targets": page}) for page in (targets[:3], targets[3:], [])])
    client = cluster.blocking_client()
    assert list(client.queue("q").dead_letter_counts().items()) == [("usual", 4), ("rare", 2)]
    assert client.push_targets() == targets
    assert [call.line.partition("after=")[2] for call in cluster.calls()] == ["0", "8", "", "c", "d"]


@pytest.mark.parametrize(
    ("timeout_s", "state", "wait_ms", "result"),
    [(None, "gone", 20_000, dict), (25, "dead", 5000, dict), (25, "ready", 5000, TimeoutError)],
)
def test_wait_for_follows_one_message_until_its_timeout(
    cluster: Cluster, timeout_s: int | None, state: str, wait_ms: int, result: type
) -> None:
    cluster.script("await", Reply(body={"message_id": 7, "state": "leased"}, after_s=20))
    cluster.script("await", Reply(body={"message_id": 7, "state": state}, after_s=5))
    assert type(*cluster.gather(cluster.client().queue("q").wait_for(key="k", timeout=timeout_s))) is result
    assert [call.line.partition("?")[2] for call in cluster.calls()] == [
        "key=k&wait_ms=20000",
        f"message_id=7&wait_ms={wait_ms}",
    ]


def test_push_trial_gets_time_for_the_endpoint(cluster: Cluster) -> None:
    cluster.script("test", FROZEN, problem(404, "push-target-not-found"))
    with pytest.raises(NotFound, match="set_push_target"):
        cluster.blocking_client().queue("q").test_push_target()
    assert cluster.route() == "a@0 b@30"
