"""The check of a large body refuses exactly what the check of its odd part refuses."""

import dataclasses
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from tests.costs import python_calls
from trimaran.client.codec import to_json

Colour = Enum("Colour", {"RED": "red"})
Size = IntEnum("Size", {"SMALL": 1})


@dataclasses.dataclass
class Row:
    value: Any
    name: str = "row"


class Single(msgspec.Struct):
    value: Any


def with_extra_attribute():
    row = Row(1)
    row.extra = 2
    return row


PARTS = [
    *(None, 1.5, 1e308, 2**70, "é", (1, [2]), {"a": {}}, Row(1), Single((1, 2)), Row(date.min), with_extra_attribute()),
    *(float("nan"), float("-inf"), {1: 2}, {"a": 1, 1.5: 2}, {Colour.RED: 1}, {1}, b"x", Decimal(1), date.min),
    *(Colour.RED, Size.SMALL, Row(float("nan")), Single({1: 2}), datetime(2020, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))),
]


def is_accepted(value, value_type):
    try:
        to_json(value, value_type)
    except TypeError:
        return False
    return True


@pytest.mark.parametrize(
    ("wrap", "value_type"),
    [
        (lambda part: {"k": [part]}, None),
        (lambda part: {"k": [part]}, list),
        (Row, None),
        (Row, list[Row]),
        (Single, list[Single]),
    ],
)
def test_large_body_is_checked_like_a_small_one(wrap, value_type):
    small = [is_accepted([wrap(part)], value_type) for part in PARTS]
    large = [is_accepted([wrap(1e300)] * 400 + [wrap(part)], value_type) for part in PARTS]
    assert large == small
    assert set(small) == {True, False}


def test_large_list_of_records_is_refused_for_an_attribute_that_is_no_field():
    assert not is_accepted([Row(1)] * 400 + [with_extra_attribute()], list[Row])


@pytest.mark.parametrize("value_type", [None, list[Row]])
def test_large_body_is_checked_without_a_python_call_for_each_item(value_type):
    rows = [Row([number, None]) for number in range(2000)]
    to_json(rows[:1], value_type)  # the first use of a class fills caches
    names = python_calls(lambda: to_json(rows, value_type))
    assert len([name for name in names if name != "__init__"]) < 200
