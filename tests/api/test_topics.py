"""Topics over HTTP: subscriptions, dry runs, publishing and validation."""

import json
from typing import Any
from unittest.mock import patch

import pytest

from tests.api.fake_client import Gateway
from tests.api.validated_requests import MSGPACK, Answer, ask
from trimaran.storage.filters import subscriptions
from trimaran.storage.operations.topics import PutSubscription, PutTopic
from trimaran.storage.rules import publish as publishing

pytestmark = pytest.mark.slow

RED = {"colour": ["red"]}


async def prepare(node: Gateway) -> None:
    """Create a topic `t` that routes red messages to `red`, orders to `orders`, and everything to `all`."""
    for queue in ("red", "orders", "all"):
        await ask(node, "PUT", f"/v1/queues/{queue}", {})
    await ask(node, "PUT", "/v1/topics/t", {})
    await subscribe(node, "s1", queue="red", filter=RED)
    await subscribe(node, "s2", queue="orders", pattern="orders.#")
    await subscribe(node, "s3", queue="all")


async def subscribe(node: Gateway, name: str, **wish: Any) -> Answer:
    return await ask(node, "PUT", f"/v1/topics/t/subscriptions/{name}", wish)


async def publish(node: Gateway, *messages: dict[str, Any], query: str = "", **headers: str) -> Answer:
    return await ask(node, "POST", f"/v1/topics/t/messages{query}", {"messages": list(messages)}, **headers)


async def bodies(node: Gateway, queue: str) -> list[str]:
    return [message["body"] for message in (await ask(node, "GET", f"/v1/queues/{queue}/messages"))["messages"]]


async def test_publish_reaches_the_queues_of_all_matching_subscriptions(node: Gateway) -> None:
    await prepare(node)
    red = {"body": "a red order", "routing_key": "orders.de", "attributes": {"colour": "red"}, "key": "k"}
    reported = await publish(node, red, {"body": "else"})
    assert reported.status == 201
    first, second = reported["messages"]
    assert [(each["queue"], each["subscription"], each["message_id"]) for each in first["queues"]] == [
        ("red", "s1", 1),
        ("orders", "s2", 1),
        ("all", "s3", 1),
    ]
    assert (second["message_id"], [each["queue"] for each in second["queues"]]) == (2, ["all"])
    assert [await bodies(node, queue) for queue in ("red", "orders", "all")] == [
        ["a red order"],
        ["a red order"],
        ["a red order", "else"],
    ]
    (received,) = (await ask(node, "POST", "/v1/queues/red/receive", {}))["messages"]
    assert (received["topic"], received["topic_message_id"], received["routing_key"]) == ("t", 1, "orders.de")
    assert (await ask(node, "GET", "/v1/topics/t/messages/2"))["queues"] == second["queues"]
    assert (await ask(node, "GET", "/v1/topics/t"))["published"] == 2


async def test_publish_reports_each_messages_position_correctly(node: Gateway) -> None:
    await prepare(node)
    await publish(node, *({"body": str(number)} for number in range(3)))
    received = (await ask(node, "POST", "/v1/queues/all/receive", {"max": 3}))["messages"]
    assert [(each["body"], each["topic_message_id"]) for each in received] == [("0", 1), ("1", 2), ("2", 3)]


async def test_publish_dry_run_lists_matches_and_explains_the_rest(node: Gateway) -> None:
    await prepare(node)
    await subscribe(node, "s4", queue="all")
    await ask(node, "DELETE", "/v1/queues/orders")
    await node.client.submit(PutSubscription("t", "s2", "orders", "orders.#", early=True), timeout_ms=1)
    reported = await publish(node, {"body": "", "routing_key": "orders"}, query="?dry_run=true")
    assert reported["messages"][0]["subscriptions"][1]["why"] == "there is no queue orders"
    await ask(node, "PUT", "/v1/queues/orders", {})
    reported = await publish(node, {"body": "", "routing_key": "orders"}, {"body": ""}, query="?dry_run=true")
    assert reported.status == 200
    first, second = reported["messages"]
    assert (first["queues"], second["queues"]) == (["orders", "all"], ["all"])
    assert {each["subscription"]: each.get("why") for each in first["subscriptions"]} == {
        "s1": 'the filter does not match: /colour: wanted ["red"], found nothing',
        "s2": None,
        "s3": None,
        "s4": "queue all gets it by another subscription",
    }
    (why,) = (each["why"] for each in second["subscriptions"] if each["subscription"] == "s2")
    assert why == "the routing key '' does not fit the pattern 'orders.#'"
    assert await bodies(node, "all") == [], "nothing was sent"


async def test_publish_with_an_idempotency_key_takes_effect_once(node: Gateway) -> None:
    await prepare(node)
    one = await publish(node, {"body": "once"}, Idempotency_Key="k")
    again = await publish(node, {"body": "once"}, Idempotency_Key="k")
    assert one.document == again.document
    assert await bodies(node, "all") == ["once"]


async def test_subscriptions_are_created_updated_and_deleted(node: Gateway) -> None:
    await prepare(node)
    assert (await subscribe(node, "s1", queue="red", filter=RED)).status == 200
    changed = await subscribe(node, "s1", queue="red", filter={"a": [1]}, filter_on="body")
    assert (changed.status, changed["changed"]) == (200, True)
    reported = await ask(node, "GET", "/v1/topics/t/subscriptions/s1")
    assert (reported["filter"], reported["filter_on"], reported["queue_exists"]) == ({"a": [1]}, "body", True)
    assert reported["dead_letter_queue"] is None
    assert (await subscribe(node, "s1", queue="red", dead_letter_queue="x y")).status == 400
    await subscribe(node, "s1", queue="red", dead_letter_queue="all")
    assert (await ask(node, "GET", "/v1/topics/t/subscriptions/s1"))["dead_letter_queue"] == "all"
    listed = (await ask(node, "GET", "/v1/topics/t/subscriptions?after=s1&limit=1"))["subscriptions"]
    assert [each["subscription"] for each in listed] == ["s2"]
    assert (await ask(node, "DELETE", "/v1/topics/t/subscriptions/s1")).status == 204
    assert (await ask(node, "GET", "/v1/topics/t/subscriptions/s1")).status == 404
    assert [each["topic"] for each in (await ask(node, "GET", "/v1/topics?consistency=local"))["topics"]] == ["t"]
    assert (await ask(node, "DELETE", "/v1/topics/t")).status == 204
    assert (await publish(node, {"body": ""})).status == 404


async def test_topic_shows_its_sns_attributes(node: Gateway) -> None:
    await ask(node, "PUT", "/v1/topics/t", {})
    assert "labels" not in (await ask(node, "GET", "/v1/topics/t")).document
    labels = {"DisplayName": "Orders", "tag:team": "=shop"}
    await node.client.submit(PutTopic("t", False, labels), timeout_ms=1000)
    assert (await ask(node, "GET", "/v1/topics/t"))["labels"] == labels


async def test_topics_accept_msgpack_like_json(node: Gateway) -> None:
    await prepare(node)
    path = "/v1/topics/t/subscriptions/s1"
    put = await ask(node, "PUT", path, {"queue": "red", "filter": RED}, form=MSGPACK)
    assert (put.status, put["filter"]) == (200, RED)
    message = {"body": b"\x00\xff", "attributes": {"colour": "red"}}
    reported = await ask(node, "POST", "/v1/topics/t/messages", message, form=MSGPACK)
    assert [each["queue"] for each in reported["messages"][0]["queues"]] == ["red", "all"]


async def test_publish_rejected_by_a_queue_names_it_and_delivers_nothing(node: Gateway) -> None:
    await prepare(node)
    await ask(node, "PUT", "/v1/queues/red", {"messages_max": 1})
    await publish(node, {"body": "1", "attributes": {"colour": "red"}})
    refused = await publish(node, {"body": "2", "attributes": {"colour": "red"}})
    assert (refused.status, refused["queue"]) == (507, "red")
    await ask(node, "PUT", "/v1/queues/red", {"body_bytes_max": 3})
    refused = await publish(node, {"body": "ok"}, {"body": "too long", "attributes": {"colour": "red"}})
    assert (refused.status, refused["queue"], refused["field"]) == (413, "red", "$.messages[1].body")
    assert await bodies(node, "all") == ["1"]


async def test_publish_refuses_a_body_that_no_queue_accepts_even_if_nothing_matches(node: Gateway) -> None:
    await ask(node, "PUT", "/v1/topics/t", {})
    largest = {"body": "x" * 1024 * 1024}
    assert (await publish(node, largest)).status == 201
    refused = await publish(node, {"body": ""}, {"body": largest["body"] + "x"})
    assert (refused.status, refused["field"], refused["limit"]) == (413, "$.messages[1].body", 1024 * 1024)


async def test_publish_limits(node: Gateway) -> None:
    await prepare(node)
    with patch.object(publishing, "PUBLISH_COPIES_MAX", 1):
        reported = await publish(node, {"body": ""}, {"body": ""})
        assert (reported.status, reported["limit"]) == (413, 1)
    with patch.object(subscriptions, "PUBLISH_STEPS_MAX", -1):
        assert (await publish(node, {"body": ""})).status == 413
    reported = await publish(node, *[{"body": ""}] * 11, query="?dry_run=true")
    assert (reported.status, reported["field"], reported["limit"]) == (400, "$.messages", 10)
    assert await bodies(node, "all") == []


REFUSED = {
    "a topic's name": ("PUT", "/v1/topics/a%20b", {}, 400, "topic"),
    "a subscription's name": ("PUT", "/v1/topics/t/subscriptions/%C3%A9", {"queue": "all"}, 400, "subscription"),
    "another kind": ("PUT", "/v1/topics/t", {"fifo": True}, 409, None),
    "no queue named": ("PUT", "/v1/topics/t/subscriptions/s", {}, 400, "$"),
    "no such queue": ("PUT", "/v1/topics/t/subscriptions/s", {"queue": "none"}, 404, None),
    "no such topic": ("PUT", "/v1/topics/none/subscriptions/s", {"queue": "all"}, 404, None),
    "a queue of another kind": ("PUT", "/v1/topics/t/subscriptions/s", {"queue": "line.fifo"}, 409, None),
    "a pattern": ("PUT", "/v1/topics/t/subscriptions/s", {"queue": "all", "pattern": "a.b*"}, 400, "$.pattern"),
    "a filter": (
        "PUT",
        "/v1/topics/t/subscriptions/s",
        {"queue": "all", "filter": {"a": [{"prefix": 1}]}},
        400,
        "$.filter/a/0/prefix",
    ),
    "a filter that is none": ("PUT", "/v1/topics/t/subscriptions/s", {"queue": "all", "filter": 7}, 400, "$.filter"),
    "filtered on what": (
        "PUT",
        "/v1/topics/t/subscriptions/s",
        {"queue": "all", "filter_on": "subject"},
        400,
        "$.filter_on",
    ),
    "a routing key": ("POST", "/v1/topics/t/messages", {"body": "", "routing_key": "a..b"}, 400, "$.routing_key"),
    "two forms": ("POST", "/v1/topics/t/messages", {"body": "", "messages": [{"body": ""}]}, 400, "$.messages"),
    "no body": ("POST", "/v1/topics/t/messages", {"messages": [{}]}, 400, "$.messages[0].body"),
    "a dry run of sorts": ("POST", "/v1/topics/t/messages?dry_run=1", {"body": ""}, 400, "dry_run"),
    "no such subscription": ("DELETE", "/v1/topics/t/subscriptions/none", None, 404, None),
    "a message's id": ("GET", "/v1/topics/t/messages/x", None, 400, "message_id"),
    "an id never given": ("GET", "/v1/topics/t/messages/1", None, 404, None),
}


@pytest.mark.parametrize(("method", "path", "content", "status", "field"), REFUSED.values(), ids=REFUSED)
async def test_invalid_topic_requests_are_rejected_and_change_nothing(
    node: Gateway, method: str, path: str, content: Any, status: int, field: str | None
) -> None:
    await prepare(node)
    await ask(node, "PUT", "/v1/queues/line.fifo", {"fifo": True})
    before = list(node.client.store.scan(b"b"))
    reported = await ask(node, method, path, content)
    assert reported.status == status, reported.document
    assert reported.document.get("field") == field, reported.document
    assert reported["remedy"]
    assert list(node.client.store.scan(b"b")) == before
    assert await bodies(node, "all") == []


@pytest.mark.parametrize(("scope", "ids"), [("topic", [1, 1, 1]), ("group", [1, 1, 3])])
async def test_fifo_topic_returns_the_original_for_a_duplicate(node: Gateway, scope: str, ids: list[int]) -> None:
    await ask(node, "PUT", "/v1/queues/audit", {})
    await ask(node, "PUT", "/v1/topics/t", {"fifo": True, "dedup_scope": scope})
    await ask(node, "PUT", "/v1/topics/t/subscriptions/s", {"queue": "audit"})
    answers = [
        await ask(node, "POST", "/v1/topics/t/messages", {"body": group, "group": group, "dedup_id": "x"})
        for group in "ggh"
    ]
    first, repeat, _ = published = [answer["messages"][0] for answer in answers]
    assert [each["message_id"] for each in published] == ids
    assert repeat == first | {"duplicate": True, "queues": [first["queues"][0] | {"duplicate": True}]}
    assert await bodies(node, "audit") == (["g"] if scope == "topic" else ["g", "h"])
    assert (await ask(node, "PUT", "/v1/topics/other", {"dedup_scope": scope})).status == 400


async def test_publish_routes_the_largest_body_and_refuses_one_that_a_filter_cannot_evaluate(node: Gateway) -> None:
    await prepare(node)
    await subscribe(node, "s1", queue="red", filter=RED, filter_on="body")
    large = await publish(node, {"body_json": {"colour": "red", "scan": "x" * 1_000_000}})
    assert [each["queue"] for each in large["messages"][0]["queues"]] == ["red", "all"]
    for costly in ({"colour": ["blue"] * 30_000 + ["red"]}, {"colour": "red", "n": 10**700}):
        refused = await publish(node, {"body": "fine"}, {"body": json.dumps(costly)})
        assert (refused.status, refused["field"]) == (413, "$.messages[1]")
        assert "s1" in refused["detail"]
    assert len(await bodies(node, "all")) == 1


async def test_topic_keeps_working_without_a_deleted_queue_and_a_new_one_gets_nothing(node: Gateway) -> None:
    await prepare(node)
    order = {"body": "x", "routing_key": "orders.de"}
    await ask(node, "DELETE", "/v1/queues/orders")
    assert (await publish(node, order)).status == 201
    await ask(node, "PUT", "/v1/queues/orders", {})
    assert (await publish(node, order)).status == 201
    assert (await bodies(node, "all"), await bodies(node, "orders")) == (["x", "x"], [])


async def test_cloud_event_is_not_published_as_if_its_data_were_the_request(node: Gateway) -> None:
    await prepare(node)
    event = {"ce-specversion": "1.0", "ce-id": "7", "ce-source": "/forum", "ce-type": "comment.added"}
    assert (await ask(node, "POST", "/v1/topics/t/messages", {"body": "a comment"}, **event)).status == 400
    assert (await ask(node, "GET", "/v1/queues/all"))["ready"] == 0
