"""Rule 10: any body may arrive, and one that cannot be decoded fails only its own message."""

import math
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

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
    [(str, b"x", "x", "x"), (list[int], '["x"]', "[1]", [1])],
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


@dataclass
class Reading:
    value: float | None = None
    at: datetime | None = None
    extra: Any = None


@dataclass
class Calibrated(Reading):
    offset: int = 0


BERLIN = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))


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
        (None, {"id": 2**80, "limit": 1e300}, '{"id":1208925819614629174706176,"limit":1e300}'),
        (set[int], {1}, "[1]"),
        (Any, [1], "[1]"),
        (dict[int, bytes], {1: b"ab"}, '{"1":"YWI="}'),
        (datetime, datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1))), '"2030-01-01T00:00:00+01:00"'),
        (Reading, Reading(1, extra=[Name("x")]), '{"value":1,"at":null,"extra":["x"]}'),
    ],
)
def test_body_survives_its_encoding(cluster: Cluster, body_type: Any, body: Any, text: str) -> None:
    queue = cluster.blocking_client().queue("q", body_type)
    queue.send(body)
    assert cluster.values("send", "messages") == [[{"body": text, "attributes": JSON}]]
    cluster.put(body=text, attributes=JSON)
    assert queue.receive_batch()[0].body == body


@pytest.mark.parametrize(
    ("body_type", "body", "text"), [(str, 1, "body type is str, not int"), (None, object(), "not JSON serializable")]
)
def test_body_of_the_wrong_type_is_not_sent(cluster: Cluster, body_type: Any, body: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        cluster.blocking_client().queue("q", body_type).send(body)


@pytest.mark.parametrize(
    ("body_type", "body", "text"),
    [
        (None, {"limit": [math.nan]}, r"float at \['limit'\]\[0\] .* no nan"),
        (None, math.inf, "no inf"),
        (float, -math.inf, "no -inf"),
        (None, Reading(math.nan), r"float at \.value"),
        (Reading, Reading(math.nan), r"float at \.value"),
        (None, {1: "a"}, r"int at +\(a key\)"),
        (None, [b"ab"], "bytes at"),
        (None, ([Decimal(1)],), "Decimal at"),
        (None, {"a": {1}}, r"set at \['a'\] would arrive as list"),
        (Reading, Reading(extra=frozenset()), r"frozenset at \.extra"),
        (None, {"id": UUID(int=7)}, "UUID at"),
        (None, [Enum("Colour", "RED").RED], "Colour at"),
        (dict, {"day": date(2030, 1, 1)}, "date at"),
        (Reading, Reading(extra={"raw": b"ab"}), r"bytes at \.extra\['raw'\]"),
        (None, Reading(at=BERLIN), "time zone Europe/Berlin"),
        (Reading, Reading(at=BERLIN), "time zone Europe/Berlin"),
        (Reading, Reading("7"), "Expected `float | null`, got `str`"),
        (Reading, Calibrated(offset=1), "would arrive as Reading"),
        (list[Reading], [{"valeu": 1}], "key 'valeu'"),
        (Point, {"x": 1, "y": 2}, "would arrive changed"),
        (float, 2**60 + 1, "would arrive as float"),
    ],
)
def test_body_that_would_arrive_changed_is_not_sent(cluster: Cluster, body_type: Any, body: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        cluster.blocking_client().queue("q", body_type).send(body)
    assert not cluster.calls()


@pytest.mark.parametrize("body_type", [None, dict[str, Any]])
def test_body_may_hold_tuples_and_records(cluster: Cluster, body_type: Any) -> None:
    body = {"a": (1, [2]), "b": Reading(at=datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")))}
    cluster.blocking_client().queue("q", body_type).send(body)
    text = '{"a":[1,[2]],"b":{"value":null,"at":"2030-01-01T00:00:00Z","extra":null}}'
    assert cluster.values("send", "messages") == [[{"body": text, "attributes": JSON}]]


@pytest.mark.parametrize("body_type", [None, str])
def test_text_is_labelled_only_if_it_looks_like_json(cluster: Cluster, body_type: Any) -> None:
    queue = cluster.blocking_client().queue("q", body_type)
    queue.send_batch(["7", " [7]"])
    queue.send("{}", attributes=JSON)
    assert cluster.values("send", "messages") == [
        [{"body": "7"}, {"body": " [7]", "attributes": {"content-type": "text/plain; implied=true"}}],
        [{"body": "{}", "attributes": JSON}],
    ]


def test_text_body_is_read_as_its_bytes_if_the_body_type_asks(cluster: Cluster) -> None:
    cluster.put(body="é")
    assert cluster.blocking_client().queue("q", bytes).receive_batch()[0].body == "é".encode()


def test_attribute_that_would_change_the_message_is_not_sent(cluster: Cluster) -> None:
    queue = cluster.blocking_client().queue("q")
    with pytest.raises(TypeError, match="would arrive as text"):
        queue.send({"file": "a.png"}, attributes={"content-type": "image/png"})
    for value in (UUID(int=7), Decimal(1), date(2030, 1, 1)):
        with pytest.raises(TypeError, match="attribute 'a'"):
            queue.send("x", attributes={"a": value})
        with pytest.raises(TypeError, match="attribute 'a'"):
            queue.reschedule(1, attributes={"a": value})
    queue.send("x", attributes={"a": IntEnum("Size", "LARGE").LARGE, "b": Name("b")})
    assert cluster.values("send", "messages") == [[{"body": "x", "attributes": {"a": 1, "b": "b"}}]]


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


@pytest.mark.parametrize("body", ["abc", b"abc", {"a": 1}])
def test_single_body_is_not_sent_as_a_batch_of_its_parts(cluster: Cluster, body: Any) -> None:
    with pytest.raises(TypeError, match="list of bodies"):
        cluster.blocking_client().queue("q").send_batch(body)
    assert not cluster.calls()
