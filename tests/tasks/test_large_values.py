"""The quick tests of large values agree with the exact check, and make few calls for each item."""

import math
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from itertools import product
from random import Random
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from tests.costs import python_calls
from trimaran.client.codec import to_json
from trimaran.tasks.signature import Signature, read_body

Colour = StrEnum("Colour", ["RED"])
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class Line:
    price: Decimal
    at: datetime | None
    other: Any


class Item(pydantic.BaseModel, extra="allow"):
    colour: Colour
    other: Any


class Order(pydantic.BaseModel):
    items: list[Item]


class Pair(NamedTuple):
    colour: Colour
    other: Any


class Box(msgspec.Struct):
    other: Any


class Crate(Box):
    pass


class Meeting(pydantic.BaseModel):
    at: datetime

    @pydantic.field_serializer("at")
    def in_utc(self, at):
        return at.astimezone(UTC)


PARTS = [
    *(None, True, 1, 1.0, math.nan, "a", b"a", Decimal("1.50"), UUID(int=7), Colour.RED, (1,), {1}, {1: 2}, Counter()),
    *(frozendict(a=1), NOON, NOON.astimezone(ZoneInfo("Europe/Paris")), datetime(2030, 1, 1, fold=1), ["a", {"b": []}]),
]
WRAPPERS = [
    (Line, lambda part: Line(Decimal("1.50"), NOON, part)),
    (Item, lambda part: Item(colour="red", other=part)),
    (Item, lambda part: Item(colour="red", other=1, extra=part)),
    (Pair, lambda part: Pair(Colour.RED, part)),
    (Pair, lambda part: Pair("red", part)),
    (Box, Box),
    (Box, Crate),
    (tuple[int, Any], lambda part: (1, part)),
    (dict[str, Any], lambda part: {"a": 1, "b": part}),
    (Any, lambda part: [part]),
]


def signature_for(hint):
    def task(value: hint): ...

    return Signature(task, "task")


def outcomes(value, hint):
    """Return the encodings or the refusals of a value, as an argument and as a body, with and without its hint."""
    found = []
    for encode in (
        lambda: signature_for(hint).body({"value": value}),
        lambda: signature_for(Any).body({"value": value}),
        lambda: to_json(value, hint),
        lambda: to_json(value),
    ):
        try:
            found.append(encode())
        except TypeError as error:
            found.append(error.args)
    return found


def test_large_value_is_encoded_or_refused_as_without_the_quick_tests(monkeypatch):
    random = Random(0)
    cases = []
    for (hint, wrap), part in product(WRAPPERS, PARTS):
        mixed = [wrap(random.choice([1.5, "a" * 200, None])) for _ in range(40)]
        mixed[random.randrange(len(mixed))] = wrap(part)
        cases += [(mixed, list[hint]), ([wrap(part)] * random.choice([2, 9]), list[hint])]
    quick = [outcomes(*case) for case in cases]
    assert {type(outcome) for each in quick for outcome in each} == {str, tuple}

    for name in (
        "client.codec.is_identical",
        "client.codec.has_only_json_values",
        "client.values.changes.is_identical",
        "tasks.values.codec.is_identical",
        "tasks.values.details.has_only_built_ins",
        "tasks.values.shapes.has_only_built_ins",
    ):
        monkeypatch.setattr(f"trimaran.{name}", lambda *_, **__: False)
    assert quick == [outcomes(*case) for case in cases]


def test_model_that_changes_the_offset_of_a_time_is_refused():
    meeting = Meeting(at=NOON.astimezone(timezone(timedelta(hours=2))))
    with pytest.raises(TypeError, match=r"datetime at \[0\].at would arrive changed"):
        to_json([meeting] * 20, list[Meeting])


def test_class_in_a_shape_does_not_convert_a_field_unnoticed():
    with pytest.raises(TypeError, match="would arrive as Colour"):
        signature_for(list[Pair]).body({"value": [Pair("red", 1), {"a": (1,)}]})


ITEMS = 300
ORDER = Order(items=[Item(colour="red", other=[number]) for number in range(ITEMS)])
LINES = [Line(Decimal(number), NOON if number % 2 else None, "a") for number in range(ITEMS)]
ROWS = [{"id": number, "tags": ["a"]} for number in range(ITEMS)]


@pytest.mark.parametrize(
    ("value", "hint", "calls_max"),
    [
        (ORDER, Order, 4),
        (LINES, list[Line], 4),
        ([(number, "a", 1.5) for number in range(ITEMS)], Any, 3),
        ([{"at": NOON, "price": Decimal(number)} for number in range(ITEMS)], Any, 14),
        ({"at": NOON, "rows": ROWS}, Any, 1),
    ],
    ids=["model", "dataclasses", "tuples", "dates", "one date"],
)
def test_large_argument_takes_few_calls_for_each_item(value, hint, calls_max):
    signature = signature_for(hint)
    assert signature.read(read_body(signature.body({"value": value}))) == {"value": value}
    assert len(python_calls(lambda: signature.body({"value": value}))) < calls_max * ITEMS


@pytest.mark.parametrize("value", [ORDER, LINES], ids=["model", "dataclasses"])
def test_large_body_without_a_type_takes_few_calls_for_each_item(value):
    to_json(value)
    assert len(python_calls(lambda: to_json(value))) < 3 * ITEMS  # pydantic makes two for each enum
