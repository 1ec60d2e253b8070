"""Convert message attributes between SQS's typed form and the native values that the cluster stores.

    SQS                          stored value; stored type     other APIs
    String "a"                   "a"                           "a"
    String.json "{}"             "{}"; String.json             "{}"
    Number "42", Number.x "1.10" 42, 1.1; Number.x 1.10        42, 1.1
    Number "1e999"               "1e999"; Number               "1e999"
    Binary                       bytes; Binary                 base64 in JSON, bytes in msgpack
    String "true"                true                          true, if it was sent through another API

The stored type lets SQS return an attribute exactly as it was sent. See `storage.properties`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import isfinite
from typing import Any

from trimaran.api.aws.digests import Attribute
from trimaran.storage.properties import AttributeType

_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,5})?", re.ASCII)
_NUMBER_CHARACTERS_MAX = 256
"""Length limit of a number. SQS numbers have at most 38 digits, and parsing very long ones takes superlinear time."""
_INTEGER = re.compile(r"[+-]?\d{1,20}", re.ASCII)
_PLAIN = {str: "String", bool: "String", int: "Number", float: "Number", bytes: "Binary"}
"""The default SQS type for each Python type."""


def is_number(text: str) -> bool:
    """Whether SQS accepts the text as a number."""
    return len(text) <= _NUMBER_CHARACTERS_MAX and _NUMBER.fullmatch(text) is not None


def keep(attributes: Mapping[str, Attribute]) -> tuple[dict[str, Any], dict[str, AttributeType]]:
    """Convert SQS attributes to native values, plus the types that cannot be inferred from those values."""
    values: dict[str, Any] = {}
    types: dict[str, AttributeType] = {}
    for name, (kind, text) in attributes.items():
        value = values[name] = _number(text) if isinstance(text, str) and kind.startswith("Number") else text
        own = _text(value)
        if kind != _PLAIN[type(value)] or own != text or kind == "Binary":
            types[name] = AttributeType(kind, None if own == text else str(text))
    return values, types


def show(values: Mapping[str, Any], types: Mapping[str, AttributeType]) -> dict[str, Attribute]:
    """Convert stored attributes back to SQS attributes."""
    shown: dict[str, Attribute] = {}
    for name, value in values.items():
        told = types.get(name)
        if told is None:
            shown[name] = Attribute(_PLAIN[type(value)], _text(value))
        else:
            shown[name] = Attribute(told.type, _text(value) if told.text is None else told.text)
    return shown


def _number(text: str) -> int | float | str:
    """Parse a number. Return the text unchanged if it overflows a 64-bit float."""
    if _INTEGER.fullmatch(text):
        whole = int(text)
        if -(2**63) <= whole < 2**64:
            return whole
    number = float(text)
    return number if isfinite(number) else text


def _text(value: Any) -> str | bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
