"""Shapes: descriptions of the Python types in a JSON value, for values that their type hint cannot restore.

A shape travels beside the value, so that the value stays ordinary JSON and no user's data is mistaken for a type. It is
one of these JSON values:

    "json"                              plain JSON
    "bytes", "datetime", "nan", …       a scalar
    "failure"                           a `TaskFailed`, as its task and its reason
    ["tuple", SHAPES]                   likewise "list", "set" and "frozenset"
    ["dict", KEY SHAPES, SHAPES]        likewise "frozendict"
    ["dataclass", NAME, SHAPES]
    ["record", NAME, SHAPES]            a struct, attrs class or named tuple whose own hints cannot decode its fields
    ["class", NAME]                     a model, struct, enum or named tuple, which decodes its own fields
    ["details", DETAILS, SHAPE]         a whole value with `details.py` applied. If SHAPE is null, the hint decodes it

SHAPES has one shape for each item, or a single one for all items. A NAME is looked up only among the classes that the
task's type hints mention and their subclasses, so a message cannot make a worker import or call anything else.
"""

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import cycle
from typing import Any
from uuid import UUID

import msgspec

from trimaran.client.codec import from_json
from trimaran.client.errors import TaskFailed
from trimaran.client.values.built_ins import SCALARS, built_in
from trimaran.client.values.bulk import ITEMS_MIN, has_only_built_ins
from trimaran.client.values.changes import EXACT, MAPPINGS
from trimaran.client.values.hints import resolve_type
from trimaran.client.values.readers import read_plain
from trimaran.client.values.records import create_record, fields_of, is_model, is_named_tuple, is_record, set_field
from trimaran.client.values.writer import write_json

Shape = Any
PLAIN = "json"
ANY_CLASS = "*"
"""If the classes for `restore` have this key, a value of any other class is restored as its fields."""
_SCALARS: dict[str, type] = {
    kind.__name__.lower(): kind for kind in (bytes, bytearray, datetime, date, time, timedelta, UUID, Decimal)
}
_SCALAR_NAMES = {kind: name for name, kind in _SCALARS.items()}
_COLLECTIONS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_PLAIN_DICTIONARY = ["dict", [PLAIN], [PLAIN]]
_NOT_FINITE = ("nan", "inf", "-inf")


class UnknownShape(ValueError):
    """A shape names a type that this release of the application, or of Trimaran, does not have."""


def describe(value: Any, classes: Mapping[str, type]) -> tuple[Any, Shape]:
    """Return a value as plain JSON, and its shape. Raises `TypeError` if no shape can describe it."""
    kind = type(value)
    if kind in EXACT:
        return value, PLAIN
    if kind is float:
        return (value, PLAIN) if math.isfinite(value) else (None, repr(value))
    if classes.get(kind.__qualname__) is kind:
        return _describe_instance(value, classes)
    if kind in _SCALAR_NAMES:
        return msgspec.to_builtins(value), _SCALAR_NAMES[kind]
    if isinstance(value, MAPPINGS):
        keys, key_shapes = _describe_keys(value, classes)
        items, shapes = _describe_all(value.values(), classes)
        if len(set(keys)) < len(keys):
            raise TypeError('two keys of a dictionary, such as 1 and "1", are the same in JSON')
        shape = ["dict" if isinstance(value, dict) else "frozendict", key_shapes, shapes]
        return dict(zip(keys, items, strict=True)), PLAIN if shape == _PLAIN_DICTIONARY else shape
    for name, collection in _COLLECTIONS.items():
        if isinstance(value, collection):
            items, shapes = _describe_all(value, classes)  # type: ignore[arg-type]
            return items, PLAIN if name == "list" and shapes == [PLAIN] else [name, shapes]
    if type(scalar := built_in(value)) in SCALARS:
        return describe(scalar, classes)
    for name, base in _SCALARS.items():
        if isinstance(value, base):
            return msgspec.to_builtins(value), name
    if kind is TaskFailed:
        return [value.task, value.reason], "failure"
    remedy = "name it in the type hint, and import it at runtime" if is_record(kind) else "convert it to a JSON value"
    raise TypeError(f"a worker cannot restore the class {kind.__qualname__}: {remedy}")


def restore(value: Any, shape: Shape, classes: Mapping[str, type]) -> Any:
    """Reverse `describe`. Raises `UnknownShape` for an unknown shape or class."""
    match shape:
        case "json":
            return value
        case str() if shape in _SCALARS:
            return msgspec.convert(value, _SCALARS[shape])
        case str() if shape in _NOT_FINITE:
            return float(shape)
        case "failure":
            return TaskFailed(*value)
        case ["frozendict", key_shapes, shapes]:
            return frozendict(restore(value, ["dict", key_shapes, shapes], classes))
        case ["dict", key_shapes, shapes]:
            keys = value
            if key_shapes != [PLAIN]:
                keys = [_restore_key(key, each, classes) for key, each in zip(value, cycle(key_shapes))]
            return dict(zip(keys, _restore_all(value.values(), shapes, classes), strict=True))
        case [str(name), shapes] if name in _COLLECTIONS:
            return _COLLECTIONS[name](_restore_all(value, shapes, classes))
        case ["dataclass" | "record", name, shapes] if name in classes or ANY_CLASS in classes:
            fields = dict(zip(value, _restore_all(value.values(), shapes, classes), strict=True))
            return _record(classes[name], fields) if name in classes else fields
        case ["class", name] if name in classes:
            kind: Any = classes[name]
            if is_model(kind):
                return kind.model_validate_json(write_json(value), by_alias=False, by_name=True)
            return from_json(write_json(value), kind)
        case ["class", _] if ANY_CLASS in classes:
            return value
    raise UnknownShape(f"the type {shape!r:.100} is not known to this release of the task")


def may_convert(shape: Shape) -> bool:
    """Whether a shape has a class that decodes its own fields, and so may turn 1 into 1.0."""
    return '["class",' in write_json(shape)


def _describe_instance(value: Any, classes: Mapping[str, type]) -> tuple[Any, Shape]:
    kind = type(value)
    if is_model(kind):
        return value.model_dump(mode="json", by_alias=False, round_trip=True), ["class", kind.__qualname__]
    is_dataclass = dataclasses.is_dataclass(kind)
    if not is_dataclass and resolve_type(kind).is_ordinary:
        return msgspec.json.decode(write_json(value)), ["class", kind.__qualname__]
    fields = value._asdict() if is_named_tuple(kind) else fields_of(value)
    fields = {name: field for name, field in fields.items() if field is not msgspec.UNSET}
    items, shapes = _describe_all(fields.values(), classes)
    return dict(zip(fields, items, strict=True)), ["dataclass" if is_dataclass else "record", kind.__qualname__, shapes]


def _record(kind: type, values: dict[str, Any]) -> Any:
    """Create a record. Its fields are set again afterwards, because `__post_init__` has already been applied."""
    record = create_record(kind, values)
    for name in () if is_named_tuple(kind) else values:
        set_field(record, name, values[name])
    return record


def _describe_keys(keys: Collection[Any], classes: Mapping[str, type]) -> tuple[list[str], list[Shape]]:
    """Describe a dictionary's keys. One that is not text is written as JSON text, with the shape `["key", SHAPE]`."""
    if set(map(type, keys)) <= {str}:
        return list(keys), [PLAIN]
    pairs = [describe(key, classes) for key in keys]
    return _pack([(key, shape) if isinstance(key, str) else (write_json(key), ["key", shape]) for key, shape in pairs])


def _describe_all(values: Iterable[Any], classes: Mapping[str, type]) -> tuple[list[Any], list[Shape]]:
    """Describe the items of a collection. Many plain values, or many tuples of them, are recognized at once."""
    items = list(values)
    if len(items) >= ITEMS_MIN and has_only_built_ins(items):
        are_tuples = set(map(type, items)) == {tuple}
        plain = list(map(list, items)) if are_tuples else items
        with suppress(TypeError, ValueError):
            if read_plain(write_json(plain)) == plain:
                return plain, [["tuple", [PLAIN]] if are_tuples else PLAIN]
    return _pack([describe(item, classes) for item in items])


def _restore_key(key: str, shape: Shape, classes: Mapping[str, type]) -> Any:
    if isinstance(shape, list) and shape[0] == "key":
        return restore(msgspec.json.decode(key), shape[1], classes)
    return restore(key, shape, classes)


def _pack(described: list[tuple[Any, Shape]]) -> tuple[list[Any], list[Shape]]:
    """Separate values from their shapes, and shorten the shapes if they are all equal."""
    values, shapes = map(list, zip(*described, strict=True)) if described else ([], [PLAIN])
    return values, shapes[:1] if shapes.count(shapes[0]) == len(shapes) else shapes


def _restore_all(values: Iterable[Any], shapes: list[Shape], classes: Mapping[str, type]) -> list[Any]:
    if shapes == [PLAIN]:
        return list(values)
    return [restore(value, shape, classes) for value, shape in zip(values, cycle(shapes))]
