"""Finds where a decoded value differs from the value that was encoded.

Three differences are not changes:

- A conversion that the type hint asks for, such as a tuple to `list[int]`, or a dictionary to a dataclass.
- A text, number, list or dictionary of a subclass that arrives as the built-in type. See `built_ins.py`.
- A time zone with a constant offset, such as UTC, that arrives as that offset.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Container, Hashable, Iterable, Mapping, Set
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from typing import Any, NamedTuple

from msgspec import Raw
from msgspec import inspect as types

from trimaran.client.values.built_ins import built_in, has_zone_rules, hides_items, is_plain_container
from trimaran.client.values.bulk import SIMPLE, is_identical
from trimaran.client.values.hints import resolve_type
from trimaran.client.values.readers import StandIn
from trimaran.client.values.records import (
    extra_attributes,
    field_of_key,
    fields_of,
    is_model,
    is_record,
)

_SEQUENCES = (list, tuple)
_SETS = (set, frozenset)
_COLLECTIONS = _SEQUENCES + _SETS
MAPPINGS = (dict, frozendict)
_BINARY = (bytes, bytearray, memoryview)
_TIMES = (datetime, time)
EXACT = frozenset({str, int, bool, type(None)})
"""The types whose values JSON always preserves."""


class Change(NamedTuple):
    """The part of a value that would not arrive intact. `path` locates it, as in `[0].name`."""

    path: str
    sent: Any
    effect: str
    """What would happen to the part, as in `arrive as str`."""
    remedy: str = "give it an exact type hint, or convert it to a JSON value"
    is_in_conversion: bool = False
    """Whether the part is in a dictionary that the type hint converts to a class."""

    def __str__(self) -> str:
        """Describe the change. The text omits the value, which may be a secret."""
        return f"the {type(self.sent).__name__}{self.path and ' at '}{self.path} would {self.effect}: {self.remedy}"


def find_loss(value: Any, path: str = "", *, is_in_record: bool = False) -> Change | None:
    """Return the first part whose content a reader cannot recover from JSON without a type hint, or None.

    Tuples keep their items and their order. A record's class is the type hint of its fields, so a field may be a date,
    a set or bytes, for example.
    """
    if type(value) in EXACT:
        return None
    parts: Iterable[tuple[Any, Any]]
    step = "{}[{!r}]"
    if isinstance(value, float):
        return None if math.isfinite(value) else _change(path, value, None)
    if isinstance(value, MAPPINGS):
        for key in () if is_in_record else value:
            if not isinstance(key, str):
                return _change(f"{path} (a key)", key, "")
        parts = value.items()
    elif isinstance(value, _SETS) and not is_in_record:
        return _change(path, value, [])
    elif isinstance(value, _COLLECTIONS):
        if type(value) not in _SEQUENCES and hides_items(value):
            return Change(path, value, "lose its items", "convert it to a list")
        parts = enumerate(value)
    elif isinstance(value, _TIMES) and has_zone_rules(value):
        return _change(path, value, value)
    elif is_record(type(value)):
        parts = fields_of(value).items()
        step = "{}.{}"
        is_in_record = True
    elif (scalar := built_in(value)) is not value:
        return find_loss(scalar, path)
    elif is_in_record or isinstance(value, Raw):
        return None
    else:
        return _change(path, value, value.value if isinstance(value, Enum) else "")
    for key, part in parts:
        if type(part) not in EXACT and (loss := find_loss(part, step.format(path, key), is_in_record=is_in_record)):
            return loss
    return None


def find_change(
    sent: Any,
    received: Any,
    declared: types.Type | None,
    path: str = "",
    check_untyped: Callable[[Any, str], Change | None] | None = None,
    kept: Container[type] = (),
) -> Change | None:
    """Return the first change, or None. `declared` describes the type hint, and is None if any type is allowed.

    A part that has no type hint must keep its type. If `check_untyped` is given, it judges such a part instead. The
    classes in `kept` must not become built-in types either, because the reader can restore them.
    """
    declared = _member(declared, received)
    if declared is None and check_untyped is not None:
        return check_untyped(sent, path)
    if is_record(type(received)) and isinstance(sent, MAPPINGS):
        change = _find_change_of_conversion(sent, received, declared, path, check_untyped)
        return change and change._replace(is_in_conversion=True)
    is_convertible = type(sent) is type(received) or declared is not None
    if not is_convertible and type(sent) not in kept:
        is_convertible = type(built_in(sent)) is type(received) or (
            type(received) in (list, dict) and isinstance(sent, type(received)) and is_plain_container(sent)
        )
    pairs: Iterable[tuple[Any, Any, Any]]
    step = "{}[{!r}]"
    if is_record(type(received)):
        if type(sent) is not type(received):
            return _change(path, sent, received)
        if extra := extra_attributes(sent, received):
            return Change(path, sent, f"lose its attribute {min(extra)}", "declare that attribute as a field")
        fields = fields_of(received)
        kind: Any = type(received)
        declared = _model_type(kind) if is_model(kind) else declared
        pairs = [(name, value, fields.get(name)) for name, value in fields_of(sent).items()]
        step = "{}.{}"
    elif isinstance(received, MAPPINGS):
        if is_convertible and is_record(type(sent)):
            return find_loss(sent, path)
        if not is_convertible or not isinstance(sent, MAPPINGS) or len(sent) != len(received):
            return _change(path, sent, received)
        if isinstance(sent, OrderedDict) and check_untyped is None and _is_reordered(sent, received):
            return Change(path, sent, "lose its order", "convert it to a dict")
        same_keys = {key: key for key in received} if sent.keys() == received.keys() else None
        keys = list(map(same_keys.get, sent) if same_keys else received)
        key_type = getattr(declared, "key_type", None)
        for key, received_key in zip(sent, keys, strict=True):
            if _is_same_simple(key, received_key):
                continue
            if key_change := find_change(key, received_key, key_type, f"{path} (a key)", check_untyped, kept):
                return key_change
        pairs = ((key, sent[key], received[received_key]) for key, received_key in zip(sent, keys, strict=True))
    elif isinstance(received, _COLLECTIONS):
        if not is_convertible or not isinstance(sent, _COLLECTIONS):
            return _change(path, sent, received)
        if isinstance(received, _SETS):
            return None if _is_same_set(sent, received, declared, kept) else _change(path, sent, received)
        if len(sent) != len(received):
            return _change(path, sent, received)
        pairs = zip(range(len(sent)), sent, received, strict=True)
    else:
        return None if is_convertible and _is_same_scalar(sent, received) else _change(path, sent, received)
    for key, sent_part, received_part in pairs:
        if _is_same_simple(sent_part, received_part):
            continue
        place = step.format(path, key)
        if found := find_change(sent_part, received_part, _child(declared, key), place, check_untyped, kept):
            return found
    return None


def _is_same_simple(sent: Any, received: Any) -> bool:
    return type(sent) in SIMPLE and is_identical(sent, received)


def _find_change_of_conversion(
    sent: Mapping[Any, Any],
    record: Any,
    declared: types.Type | None,
    path: str,
    check_untyped: Callable[[Any, str], Change | None] | None,
) -> Change | None:
    """Compare a dictionary with the record that it was converted to."""
    kind: Any = type(record)
    fields = fields_of(record)
    declared = _model_type(kind) if is_model(kind) else declared
    for key, value in sent.items():
        if (name := field_of_key(record, key)) is None:
            return Change(path, sent, f"lose its key {key!r}", f"use only the fields of {kind.__name__}")
        # A model's validators may normalize text, and the type hint asks for that.
        if name not in fields or (is_model(kind) and isinstance(value, str)):
            continue
        if change := find_change(value, fields[name], _child(declared, name), f"{path}[{key!r}]", check_untyped):
            return change
    return None


def _change(path: str, sent: Any, received: Any) -> Change:
    if isinstance(sent, _TIMES) and has_zone_rules(sent):
        remedy = "convert it to UTC, and send the name of the zone beside it"
        return Change(path, sent, f"lose its time zone {sent.tzinfo}", remedy)
    if isinstance(number := built_in(sent), float) and not math.isfinite(number):
        return Change(path, sent, f"be lost, because JSON has no {sent}", "send None or a string instead")
    return Change(
        path, sent, "arrive changed" if type(sent) is type(received) else f"arrive as {type(received).__name__}"
    )


def _is_reordered(sent: Mapping[Any, Any], received: Mapping[Any, Any]) -> bool:
    """msgspec writes an `OrderedDict` in the order of insertion, whatever has been moved since."""
    return sent.keys() == received.keys() and list(sent) != list(received)


def _is_same_set(sent: Any, received: Set[Any], declared: types.Type | None, kept: Container[type]) -> bool:
    change = partial(find_change, declared=_child(declared, 0), kept=kept)
    equals = {item: item for item in received}
    return all(
        (isinstance(item, Hashable) and item in equals and change(item, equals[item]) is None)
        or any(change(item, candidate) is None for candidate in received)
        for item in sent
    )


def _is_same_scalar(sent: Any, received: Any) -> bool:
    """Compare two values of the same type, or a value with its conversion to the type of its hint."""
    if isinstance(sent, _TIMES) and isinstance(received, _TIMES):
        # A constant offset already says what `fold` says: which of two equal wall-clock times is meant.
        if has_zone_rules(sent) or sent.tzinfo is None:
            is_same_zone = str(sent.tzinfo) == str(received.tzinfo)  # `ZoneInfo` compares by identity
            return is_same_zone and (sent.fold, sent.isoformat()) == (received.fold, received.isoformat())
        return sent.isoformat() == received.isoformat()
    if type(sent) is type(received) or type(sent := built_in(sent)) is type(received):
        if isinstance(sent, Decimal | Exception):
            return str(sent) == str(received)
        return bool(sent == received or (sent != sent and received != received))  # NaN is not equal to itself.
    if isinstance(sent, int | float) and isinstance(received, int | float):
        return sent == received
    if hasattr(received, "get_secret_value"):  # A secret is masked in JSON.
        return bool(sent == received.get_secret_value())
    return received is not None and isinstance(sent, _BINARY) == isinstance(received, _BINARY)


def _member(declared: types.Type | None, received: Any) -> types.Type | None:
    """Narrow a union to the member that `received` was decoded as. Return None for a type that allows anything."""
    if isinstance(declared, types.Metadata):
        return _member(declared.type, received)
    if isinstance(declared, types.CustomType) and isinstance(declared.cls, StandIn):
        return _member(declared.cls.reader.declared(received), received)
    if isinstance(declared, types.UnionType):
        for member in declared.types:
            if _allows_anything(member):
                return None
            if _can_hold(member, received):
                return member
    return None if _allows_anything(declared) else declared


def _allows_anything(declared: types.Type | None) -> bool:
    return isinstance(declared, types.AnyType) or (isinstance(declared, types.CustomType) and declared.cls is object)


@lru_cache(maxsize=1024)
def _model_type(model: Any) -> types.Type:
    """Describe the fields of a pydantic model, which msgspec treats as opaque."""
    hints = {name: resolve_type(field.annotation) for name, field in model.model_fields.items()}
    return types.DataclassType(model, tuple(types.Field(name, name, hint.declared) for name, hint in hints.items()))


def _can_hold(member: types.Type, received: Any) -> bool:
    if hasattr(member, "cls") and not isinstance(member, types.TypedDictType):
        return type(received) is member.cls
    if isinstance(received, MAPPINGS):
        return isinstance(member, types.DictType | types.FrozenDictType | types.TypedDictType)
    return isinstance(received, _COLLECTIONS) and isinstance(member, types.CollectionType | types.TupleType)


def _child(declared: types.Type | None, key: Any) -> types.Type | None:
    """Return the declared type of the item, entry or field `key`."""
    match declared:
        case types.CollectionType():
            return declared.item_type
        case types.TupleType():
            return declared.item_types[int(key)]
        case types.DictType() | types.FrozenDictType():
            return declared.value_type
        case types.NamedTupleType():
            return declared.fields[int(key)].type
        case types.DataclassType() | types.StructType() | types.TypedDictType():
            return next((field.type for field in declared.fields if field.name == key), None)
    return None
