"""Details: what JSON omits from a time or a dictionary, at any depth of a value. They are applied after decoding.

The details of a value are `[OWN, {STEP: DETAILS}]`. A STEP names a part that has details. OWN is one of these:

    null                            nothing
    ["zone", NAME, FOLD]            a `datetime` or `time` in a `ZoneInfo`, or a naive one if NAME is null
    ["Counter"], ["OrderedDict"]
    ["defaultdict", FACTORY]        FACTORY is the name of a built-in type
"""

from collections import Counter, OrderedDict, defaultdict
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

from trimaran.client.values.built_ins import has_zone_rules
from trimaran.client.values.bulk import SIMPLE, has_only_built_ins
from trimaran.client.values.changes import MAPPINGS
from trimaran.client.values.records import fields_of, is_model, is_record, set_field
from trimaran.tasks.values.shapes import UnknownShape

Details = Any
_DICTIONARIES: dict[str, type] = {kind.__name__: kind for kind in (Counter, OrderedDict)}
_FACTORIES: dict[str, type] = {kind.__name__: kind for kind in (bool, int, float, str, list, set, dict, Counter)}


def details_of(value: Any) -> Details | None:
    """Return the details of a value, or None if it has none."""
    if type(value) in SIMPLE or (type(value) in (dict, list, tuple) and has_only_built_ins(value)):
        return None
    own = _own_details(value)
    parts = {step: details for step, part in parts_of(value) if (details := details_of(part))}
    return [own, parts] if own or parts else None


def with_details(value: Any, details: Details | None) -> Any:
    """Apply details to a value that has just been decoded. Records are changed in place."""
    if details is None:
        return value
    own, of_parts = details
    if of_parts:
        value = _with_parts(value, [with_details(part, of_parts.get(step)) for step, part in parts_of(value)])
    match own:
        case None:
            return value
        case ["zone", name, fold]:
            is_time = isinstance(value, datetime | time)
            return value.replace(tzinfo=name and ZoneInfo(name), fold=fold) if is_time else value
        case [name] if name in _DICTIONARIES:
            return _DICTIONARIES[name](value) if isinstance(value, dict) else value
        case ["defaultdict", name] if name in _FACTORIES:
            return defaultdict(_FACTORIES[name], value) if isinstance(value, dict) else value
    raise UnknownShape(f"the type {own!r:.100} is not known to this release of the task")


def _own_details(value: Any) -> list[Any] | None:
    if isinstance(value, datetime | time):
        if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key and has_zone_rules(value):
            return ["zone", value.tzinfo.key, value.fold]
        return ["zone", None, value.fold] if value.fold and value.tzinfo is None else None
    if type(value) is defaultdict:
        return next((["defaultdict", name] for name, kind in _FACTORIES.items() if kind is value.default_factory), None)
    return [type(value).__name__] if type(value) in _DICTIONARIES.values() else None


def parts_of(value: Any) -> list[tuple[str, Any]]:
    """Return the parts of a value with their steps, which do not depend on the order of fields or of a set."""
    if is_record(type(value)):
        return [(f".{name}", part) for name, part in fields_of(value).items()]
    if isinstance(value, MAPPINGS):
        steps = [f".{key}" if type(key) is str else str(index) for index, key in enumerate(value)]
        return [*zip((f"key {step}" for step in steps), value, strict=True), *zip(steps, value.values(), strict=True)]
    if isinstance(value, set | frozenset):
        return [(item.isoformat() if isinstance(item, datetime | time) else "", item) for item in value]
    return [(str(index), item) for index, item in enumerate(value)] if isinstance(value, list | tuple) else []


def _with_parts(value: Any, parts: list[Any]) -> Any:
    """Return the value with new parts, which are in the order of `parts_of`."""
    kind: Any = type(value)
    if is_record(kind):
        for (name, old), new in zip(fields_of(value).items(), parts, strict=True):
            if is_model(kind) and name in (value.model_extra or ()):
                value.model_extra[name] = new
            elif new is not old:
                set_field(value, name, new)
        return value
    if isinstance(value, MAPPINGS):
        return (frozendict if kind is frozendict else dict)(zip(parts[: len(value)], parts[len(value) :], strict=True))
    if not parts:
        return value
    return kind._make(parts) if hasattr(kind, "_make") else kind(parts)
