"""Fields that filters look at: the attributes of a message, or the members of its body.

Both are maps from names to values: text, numbers, `True`, `False`, `None`, lists of values, and in bodies maps again.
Numbers are exact: an integer, or a `Decimal` as it was written. An attribute that came as a 64-bit float stands for the
shortest decimal that reads back as it, 0.1 for 0.1.

Every replica must read the same out of the same bytes, so nothing here depends on a setting, a locale or the depth of
the stack: what a parser might take here and refuse there is refused before it sees it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from decimal import Decimal
from itertools import accumulate
from typing import Any

import msgspec

from trimaran.storage.limits import (
    FILTER_BODY_BRACKETS_MAX,
    FILTER_BODY_BYTES_MAX,
    FILTER_BODY_DIGITS_MAX,
    FILTER_BODY_NESTING_MAX,
)
from trimaran.storage.properties import AttributeType

Fields = Mapping[str, Any]
"""Names and values of one message."""

_NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,4})?", re.ASCII)
_NUMBER_CHARACTERS_MAX = FILTER_BODY_DIGITS_MAX
_BRACKETS = b"{[}]"
_BUT_BRACKETS = bytes(byte for byte in range(256) if byte not in _BRACKETS)
_STEPS = {ord("{"): 1, ord("["): 1, ord("}"): -1, ord("]"): -1}
_DIGITS_AS_ZERO = bytes(ord("0") if chr(byte) in "0123456789" else ord(" ") for byte in range(256))
_TOO_MANY_DIGITS = b"0" * (FILTER_BODY_DIGITS_MAX + 1)


class _Properties(msgspec.Struct):
    """The properties of a message that filters need: attributes, and their types in SQS."""

    a: dict[str, Any] = {}
    t: dict[str, AttributeType] = {}


def _decimal(text: str) -> Decimal:
    if ("e" in text or "E" in text) and len(text.lower().partition("e")[2].lstrip("+-")) > 4:
        raise ValueError("an exponent has at most four digits")
    return Decimal(text)


_decode_properties = msgspec.msgpack.Decoder(_Properties).decode
_decode_json = msgspec.json.Decoder(float_hook=_decimal).decode


def attribute_fields(properties: bytes | memoryview) -> Fields:
    """Read the attributes in a message's encoded properties; none if these are empty or cannot be read.

    As in SNS, a String.Array is its elements, one value that stands alone, or none if it is no JSON; a Number is exact,
    and bytes do not exist for filters. What else stands after a dot in a type is a label.
    """
    if not properties:
        return {}
    try:
        found = _decode_properties(properties)
    except msgspec.DecodeError:
        return {}
    fields = found.a
    if bytes in map(type, fields.values()):
        fields = {name: value for name, value in fields.items() if type(value) is not bytes}
    for name, kind in found.t.items():
        text = kind.text or fields.get(name)
        if type(text) is not str:
            continue
        if kind.type == "String.Array":
            fields[name] = _elements(text)
        elif kind.type.startswith("Number") and (exactly := number(text)) is not None:
            fields[name] = exactly
    return fields


def _elements(text: str) -> list[Any]:
    found = _json(text.encode("utf-8", "replace"))
    if type(found) is list:
        return found
    return [] if found is None or type(found) is dict else [found]


def body_fields(body: bytes | memoryview) -> Fields | None:
    """Read the members of a body; None if it is no JSON object within the limits `storage.limits.FILTER_BODY_…`."""
    found = _json(bytes(body)) if len(body) <= FILTER_BODY_BYTES_MAX else None
    return found if type(found) is dict else None


def _json(data: bytes) -> Any:
    """Parse JSON; None if it cannot be read."""
    if not _is_tame(data):
        return None
    try:
        return _decode_json(data)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def _is_tame(data: bytes) -> bool:
    """Whether no JSON parser has to go deeper, or to read longer numbers, than every one of them does."""
    if len(data) <= FILTER_BODY_DIGITS_MAX and data.count(b"{") + data.count(b"[") <= FILTER_BODY_NESTING_MAX:
        return True
    bare = without_texts(data)
    if sum(map(bare.count, (b"{", b"[", b"]", b"}"))) > FILTER_BODY_BRACKETS_MAX:
        return False
    return nesting(bare) <= FILTER_BODY_NESTING_MAX and _TOO_MANY_DIGITS not in bare.translate(_DIGITS_AS_ZERO)


def without_texts(data: bytes) -> bytes:
    """Cut the strings out of JSON, with a space for each. Right up to the first error, if it is no JSON."""
    return b" ".join(without_escapes(data).split(b'"')[::2])


def without_escapes(data: bytes) -> bytes:
    """Cut escaped quotes and backslashes out of JSON: each quote that is left begins or ends a string."""
    return data.replace(b"\\\\", b"").replace(b'\\"', b"")


def nesting(bare: bytes) -> int:
    """Count how deep objects and arrays stand within each other, in JSON `without_texts`."""
    return max(accumulate(map(_STEPS.__getitem__, bare.translate(None, _BUT_BRACKETS))), default=0)


def number(text: str) -> int | Decimal | None:
    """Read a decimal text as an exact number; None if it is none."""
    text = text.strip(" ")
    if len(text) > _NUMBER_CHARACTERS_MAX or not _NUMBER.fullmatch(text):
        return None
    return exact(Decimal(text))


def exact(value: object) -> int | Decimal | None:
    """Make a value an exact number; None if it is none. Booleans are no numbers."""
    if type(value) is int or type(value) is Decimal:
        return value
    if type(value) is float and math.isfinite(value):
        return Decimal(repr(value))
    return None
