"""Rule 10: any body may arrive, and one that cannot be decoded fails only its own message."""

from datetime import UTC, datetime
from typing import Any, TypedDict

import pydantic
import pytest

from tests.client.rules.cluster import Cluster, Sender
from tests.client.rules.consumers import Consumer

JSON = {"content-type": "application/json"}


def test_body_of_any_kind_is_delivered_and_an_invalid_one_fails_alone(cluster: Cluster, stream: bool) -> None:
    for body, attributes in [("", {}), (b"\xff", {}), ("{", JSON), ("null", JSON), ("null", {}), ("[0]", JSON)]:
        cluster.put(body=body, attributes=attributes)
    bodies = []
    Consumer(cluster, cluster.client(stream=stream), prefetch=6, finish=lambda message: bodies.append(message.body))
    assert bodies == ["", b"\xff", None, "null", [0]]
    assert (cluster.receipts("nack"), sorted(cluster.receipts("ack"))) == (["r3"], ["r1", "r2", "r4", "r5", "r6"])


@pytest.mark.parametrize(
    ("body_type", "invalid", "valid", "decoded"),
    [(str, b"x", "x", "x"), (bytes, "x", b"x", b"x"), (list[int], '["x"]', "[1]", [1])],
)
def test_body_is_checked_against_its_type_when_it_is_read(
    cluster: Cluster, body_type: type, invalid: Any, valid: Any, decoded: Any
) -> None:
    cluster.put(body=invalid)
    cluster.put(body=valid)
    first, second = cluster.blocking_client().queue("q", body_type).receive_batch(2)
    with pytest.raises(ValueError, match="cannot decode the body"):
        _ = first.body
    assert second.body == decoded
    assert second.body is second.body


def test_message_fields_may_be_absent(cluster: Cluster) -> None:
    cluster.put()
    cluster.put(key="k", group="g", priority=3, attempt=2, timestamp="2020-01-02T00:00:00Z")
    messages = cluster.blocking_client().queue("q").receive_batch(2)
    assert [(each.key, each.group, each.priority, each.attempt) for each in messages] == [
        ("", "", 0, 1),
        ("k", "g", 3, 2),
    ]
    assert messages[1].sent_at == datetime(2020, 1, 2, tzinfo=UTC)


class Point(TypedDict):
    x: int


class Model(pydantic.BaseModel):
    x: int = pydantic.Field(alias="X")


class Name(str):
    pass


@pytest.mark.parametrize(
    ("body_type", "body", "text"),
    [
        (Point, {"x": 1}, '{"x":1}'),
        (float, 1, "1"),
        (Model, Model(X=1), '{"X":1}'),
        (list[Model], [Model(X=1)], '[{"X":1}]'),
        (str | None, "x", '"x"'),
        (None, [Name("x")], '["x"]'),
        (None, None, "null"),
    ],
)
def test_body_survives_its_encoding(cluster: Cluster, body_type: Any, body: Any, text: str) -> None:
    queue = cluster.blocking_client().queue("q", body_type)
    queue.send(body)
    assert cluster.values("send", "messages") == [[{"body": text} | ({} if body_type else {"attributes": JSON})]]
    cluster.put(body=text, attributes=JSON)
    assert queue.receive_batch()[0].body == body


@pytest.mark.parametrize(
    ("body_type", "body", "text"), [(str, 1, "body type is str, not int"), (None, object(), "not JSON serializable")]
)
def test_body_of_the_wrong_type_is_not_sent(cluster: Cluster, body_type: Any, body: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        cluster.blocking_client().queue("q", body_type).send(body)


@pytest.mark.parametrize("body_type", [None, dict[str, str]])
def test_json_with_half_a_surrogate_pair_is_decoded(cluster: Cluster, body_type: Any) -> None:
    cluster.put(body=r'{"text":"cut \ud83d"}', attributes=JSON)
    cluster.put(body=r'{"text":"cut \ud83d', attributes=JSON)
    whole, truncated = cluster.blocking_client().queue("q", body_type).receive_batch(2)
    assert whole.body == {"text": "cut \ud83d"}
    with pytest.raises(ValueError, match="cannot decode the body"):
        _ = truncated.body


def test_unknown_option_is_refused_before_anything_is_sent(cluster: Cluster, sender: Sender) -> None:
    with pytest.raises(TypeError, match="option 'dealy'"):
        sender()("x", dealy=1)
    assert not cluster.calls()
