"""Finds where a decoded value differs from the value that was encoded.

Some differences are not changes:

- A conversion that the type hint asks for, such as a tuple to `list[int]`, or a dictionary to a dataclass.
- A subclass of a built-in type, such as `OrderedDict` or a `StrEnum`, that arrives as an equal value of that type.
- A time zone that arrives as its UTC offset.
"""

from __future__ import annotations

from collections.abc import Hashable
from datetime import date, datetime, time
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import inspect as types

from trimaran.client.errors import TaskFailed
from trimaran.tasks.values.records import field_names, fields_of, is_model, is_record

_SEQUENCES = (list, tuple)
_SETS = (set, frozenset)
_BINARY = (bytes, bytearray, memoryview)
_SCALARS = (str, int, float)
_COMPARABLE = frozenset({str, int, float, bool, type(None), bytes, date, UUID})
"""Two equal values of one of these types are the same in every respect."""


class Change(NamedTuple):
    """The part of a value that would not arrive intact. `path` locates it, as in `[0].name`."""

    path: str
    sent: Any
    received: Any


def is_identical(sent: Any, received: Any) -> bool:
    """A quick test for common values. If it returns False, `find_change` decides."""
    if type(sent) is not type(received):
        return False
    kind: Any = type(sent)
    if kind in _COMPARABLE:
        return bool(sent == received)
    if kind in _SEQUENCES:
        return len(sent) == len(received) and all(map(is_identical, sent, received))
    if kind is dict:
        return is_identical([*sent, *sent.values()], [*received, *received.values()])
    if (names := field_names(kind)) is None:
        return False
    return all(is_identical(getattr(sent, name, ...), getattr(received, name, ...)) for name in names)


def find_change(sent: Any, received: Any, declared: types.Type | None, path: str = "") -> Change | None:
    """Return the first change, or None. `declared` describes the type hint, and is None if any type is allowed."""
    declared = _member(declared, received)
    change = Change(path, sent, received)
    pairs: list[tuple[str, Any, Any, Any]]
    if is_record(type(received)):
        if type(sent) is not type(received):
            return None if isinstance(sent, dict) else change
        fields = fields_of(received)
        kind: Any = type(received)
        declared = _model_type(kind) if is_model(kind) else declared
        pairs = [(f".{name}", name, value, fields.get(name)) for name, value in fields_of(sent).items()]
    elif isinstance(received, dict):
        if not isinstance(sent, dict):
            return None if declared is not None else change
        if len(sent) != len(received):
            return change
        pairs = []
        for key, received_key in zip(sent, list(sent) if sent.keys() == received.keys() else received, strict=True):
            if key_change := find_change(key, received_key, getattr(declared, "key_type", None), f"{path} (a key)"):
                return key_change
            pairs.append((f"[{key!r}]", key, sent[key], received[received_key]))
    elif isinstance(received, _SETS):
        return None if _is_same_set(sent, received, declared) else change
    elif isinstance(received, _SEQUENCES):
        is_allowed = isinstance(sent, type(received)) or (declared is not None and isinstance(sent, _SEQUENCES + _SETS))
        if not is_allowed or len(sent) != len(received):
            return change
        pairs = [(f"[{index}]", index, *pair) for index, pair in enumerate(zip(sent, received, strict=True))]
    else:
        return None if _is_same_scalar(sent, received, is_declared=declared is not None) else change
    for step, key, sent_part, received_part in pairs:
        if found := find_change(sent_part, received_part, _child(declared, key), path + step):
            return found
    return None


def _is_same_set(sent: Any, received: set[Any] | frozenset[Any], declared: types.Type | None) -> bool:
    if not isinstance(sent, type(received) if declared is None else _SEQUENCES + _SETS):
        return False
    item_type = _child(declared, 0)
    return all(
        (isinstance(item, Hashable) and item in received)
        or any(find_change(item, candidate, item_type) is None for candidate in received)
        for item in sent
    )


def _is_same_scalar(sent: Any, received: Any, *, is_declared: bool) -> bool:
    if type(sent) is type(received):
        if isinstance(sent, datetime | time | Decimal | TaskFailed):
            return str(sent) == str(received)
        return bool(sent == received or (sent != sent and received != received))  # NaN is not equal to itself.
    if isinstance(sent, datetime) and isinstance(received, datetime):
        return sent.isoformat() == received.isoformat()
    if isinstance(sent, int | float) and isinstance(received, int | float):
        return sent == received and (is_declared or isinstance(sent, type(received)))
    if hasattr(received, "get_secret_value"):  # A secret is masked in JSON.
        return bool(sent == received.get_secret_value())
    if not is_declared:
        return type(received) in _SCALARS and isinstance(sent, type(received)) and bool(sent == received)
    return received is not None and isinstance(sent, _BINARY) == isinstance(received, _BINARY)


def _member(declared: types.Type | None, received: Any) -> types.Type | None:
    """Narrow a union to the member that `received` was decoded as. Return None for a type that allows anything."""
    if isinstance(declared, types.Metadata):
        return _member(declared.type, received)
    if isinstance(declared, types.UnionType):
        for member in declared.types:
            if _allows_anything(member):
                return None
            if _can_hold(member, received):
                return member
    return None if _allows_anything(declared) else declared


def _allows_anything(declared: types.Type | None) -> bool:
    return isinstance(declared, types.AnyType) or (isinstance(declared, types.CustomType) and declared.cls is object)


def declared_type(hint: Any) -> types.Type:
    """Describe a type hint. One that msgspec does not support allows any type."""
    try:
        return types.type_info(hint)
    except (TypeError, NameError):
        return types.AnyType()


@lru_cache(maxsize=1024)
def _model_type(model: Any) -> types.Type:
    """Describe the fields of a pydantic model, which msgspec treats as opaque."""
    fields = [types.Field(name, name, declared_type(field.annotation)) for name, field in model.model_fields.items()]
    return types.DataclassType(model, tuple(fields))


def _can_hold(member: types.Type, received: Any) -> bool:
    if hasattr(member, "cls") and not isinstance(member, types.TypedDictType):
        return type(received) is member.cls
    if isinstance(received, dict):
        return isinstance(member, types.DictType | types.TypedDictType)
    return isinstance(received, _SEQUENCES + _SETS) and isinstance(member, types.CollectionType | types.TupleType)


def _child(declared: types.Type | None, key: Any) -> types.Type | None:
    """Return the declared type of the item, entry or field `key`."""
    match declared:
        case types.CollectionType():
            return declared.item_type
        case types.TupleType():
            return declared.item_types[int(key)]
        case types.DictType():
            return declared.value_type
        case types.NamedTupleType():
            return declared.fields[int(key)].type
        case types.DataclassType() | types.StructType() | types.TypedDictType():
            return next((field.type for field in declared.fields if field.name == key), None)
    return None
