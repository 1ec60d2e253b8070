"""Quick tests of values, which run in C for many items at once. A loop in Python would cost many times their encoding.

If such a test returns False, `changes.py` decides.
"""

import gc
import marshal
import math
from collections.abc import Iterable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, compress, repeat
from operator import attrgetter, is_
from typing import Any
from uuid import UUID

from trimaran.client.values.built_ins import has_zone_rules
from trimaran.client.values.records import attribute_names, extra_attributes, is_model, is_record

ITEMS_MIN = 8
"""Fewer items than this are cheaper to visit one at a time."""
SIMPLE = frozenset({str, int, float, bool, type(None), bytes, date, timedelta, UUID})
"""Two equal values of one of these types are the same in every respect."""
_CONTAINERS = frozenset({list, tuple, dict})
_JSON_TYPES = _CONTAINERS | {str, int, float, bool, type(None)}
_COLLECTIONS = (list, tuple, dict, frozendict, set, frozenset)
_TIMES = (datetime, time)


def is_identical(sent: Any, received: Any) -> bool:
    """Whether a decoded value is certainly the value that was encoded.

    It may overlook a conversion to an equal value, such as 1 to 1.0, which only a type hint causes.
    """
    kind: Any = type(sent)
    if kind is not type(received):
        return False
    if kind in SIMPLE:
        return bool(sent == received)
    if kind in _CONTAINERS:
        if has_only_built_ins(sent):
            return bool(sent == received)
        if kind is dict:
            return is_identical([*sent], [*received]) and _are_identical([*sent.values()], [*received.values()])
        return _are_identical(sent, received)
    record_class: Any = kind
    if (names := attribute_names(record_class)) is not None:
        if hasattr(sent, "__dict__") and tuple(vars(sent)) == names:
            return is_identical(vars(sent), vars(received))
        return not extra_attributes(sent, received) and is_identical(
            [getattr(sent, name, ...) for name in names], [getattr(received, name, ...) for name in names]
        )
    if isinstance(sent, _TIMES):
        if sent.tzinfo is not received.tzinfo and (has_zone_rules(sent) or sent.utcoffset() != received.utcoffset()):
            return False
        return bool(sent == received and sent.fold == received.fold)
    if isinstance(sent, Decimal):
        return str(sent) == str(received)
    if isinstance(sent, tuple):
        return is_identical(tuple(sent), tuple(received))
    return not isinstance(sent, _COLLECTIONS) and bool(sent == received)


def _are_identical(sent: Sequence[Any], received: Sequence[Any]) -> bool:
    """Compare two sequences. All items of one class are compared together, a field or a level at a time."""
    if len(sent) != len(received):
        return False
    kinds = list(map(type, sent)) if len(sent) >= ITEMS_MIN else []
    if not kinds or len(kinds) < ITEMS_MIN * len(distinct := set(kinds)):
        return all(map(is_identical, sent, received, strict=True))
    if kinds != list(map(type, received)):
        return False
    if len(distinct) > 1:
        return all(_are_identical(_only(kind, sent, kinds), _only(kind, received, kinds)) for kind in distinct)
    kind: Any = kinds[0]
    if kind in SIMPLE:
        return sent == received
    if kind in _CONTAINERS:
        if list(map(len, sent)) != list(map(len, received)):
            return False
        return all(map(is_identical, _items(sent), _items(received), strict=True))
    if (ours := _columns(sent)) and (theirs := _columns(received)):
        attributes = set[str]().union(*map(vars, sent)) if hasattr(sent[0], "__dict__") else set()
        if attributes.issubset(attribute_names(kind) or ()):
            return all(map(is_identical, ours, theirs, strict=True))
    return all(map(is_identical, sent, received, strict=True))


def has_only_built_ins(value: Any) -> bool:
    """Whether no part of the value has a class of its own. `marshal` tests that far faster than a loop in Python."""
    try:
        marshal.dumps(value, 4)  # Later versions accept a `frozendict`, which equals a `dict`.
    except ValueError:
        return False
    return True


def has_only_json_values(level: list[Any], *, may_have_nan: bool, is_in_record: bool = False) -> bool:
    """Whether some values without cycles consist only of JSON's values, tuples, and records that lose nothing.

    Pass False for `may_have_nan` if every float is known to be finite.
    """
    while level:
        kinds = set(map(type, level))
        for kind in kinds - _JSON_TYPES:
            values = [each for each in level if type(each) is kind]
            level = [each for each in level if type(each) is not kind]
            if is_in_record and _are_intact_scalars(values):
                continue
            columns = _columns(values)
            may_hide_nan = may_have_nan or is_model(kind)  # A model need not write NaN as null.
            if not columns or not has_only_json_values(columns, may_have_nan=may_hide_nan, is_in_record=True):
                return False
        if dict in kinds:
            keys = set[Any]().union(*[each for each in level if type(each) is dict])
            if not set(map(type, keys)) <= {str}:
                return False
        if may_have_nan and float in kinds and not math.isfinite(sum([each for each in level if type(each) is float])):
            return False
        level = gc.get_referents(*level)  # The items of all lists, tuples and dictionaries.
    return True


def _are_intact_scalars(fields: list[Any]) -> bool:
    """Whether values of one class, in the fields of records, certainly have no parts, time zones or NaN to lose."""
    first = fields[0]
    if isinstance(first, _TIMES):
        return not any(map(has_zone_rules, fields))
    return not (is_record(type(first)) or isinstance(first, (*_COLLECTIONS, float)) or hasattr(first, "dtype"))


def _only(kind: type, values: Iterable[Any], kinds: list[type]) -> list[Any]:
    """Return the values of one class. `kinds` has the class of each value."""
    return list(compress(values, map(is_, kinds, repeat(kind), strict=False)))


def _items(containers: Sequence[Any]) -> list[list[Any]]:
    """Return all items of some lists or tuples, or all keys and all values of some dictionaries."""
    views = [containers, map(dict.values, containers)] if type(containers[0]) is dict else [containers]
    return [list(chain.from_iterable(view)) for view in views]


def _columns(records: Sequence[Any]) -> list[list[Any]] | None:
    """Return the values of each field, given values of one class. Returns None unless all are complete records."""
    kind: Any = type(records[0])
    if issubclass(kind, (*_COLLECTIONS, *_TIMES, float)):
        return None
    try:
        return [list(map(attrgetter(name), records)) for name in attribute_names(kind) or ()]
    except AttributeError:
        return None
