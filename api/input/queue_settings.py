"""Parsing the value of a queue setting that was typed as text, in a command or in a form."""

from __future__ import annotations

import json
from typing import Any, Literal, get_origin

import msgspec

from trimaran.api.input.values import parse_bool, parse_by_name, parse_count
from trimaran.storage.settings import QueueSettings

_TYPES = {field.name: field.type for field in msgspec.structs.fields(QueueSettings)}


class NotAnIntegerError(ValueError):
    """A setting needs a whole number, and has another value."""


def parse_queue_setting(name: str, text: str) -> Any:
    """Return the JSON value that `text` means for the setting `name`. Raises `ValueError`.

    Only the form is parsed. The node checks the value, and whether there is such a setting.
    """
    text = text.strip()
    kind = _TYPES.get(name)
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        value = text
    if value is None:
        return None
    if kind == str | None:  # a queue's name, even if it looks like a number
        return value if isinstance(value, str) else text
    if kind is bool:
        return parse_bool(str(value))
    if get_origin(kind) is Literal:
        return str(value).lower()
    if isinstance(value, dict) and get_origin(kind) is not dict:  # a backoff or a rate
        return {field: _with_unit(field, each) for field, each in value.items()}
    value = _with_unit(name, value)
    if kind is int and type(value) is not int:
        try:
            return parse_count(value if isinstance(value, str) else text)
        except ValueError as error:
            raise NotAnIntegerError(str(error)) from None
    return value


def _with_unit(name: str, value: Any) -> Any:
    parsed = parse_by_name(name, value) if isinstance(value, str) else None
    return value if parsed is None else parsed
