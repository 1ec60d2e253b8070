"""Which values mean the same as a value of a built-in type, and therefore arrive as that value."""

from collections import OrderedDict
from collections.abc import Callable
from datetime import datetime, time
from typing import Any

_COPIES: list[tuple[type, Callable[[Any], Any]]] = [(str, str.__str__), (int, int.__int__), (float, float.__float__)]
"""The functions that copy an instance of a subclass to its built-in type, whichever methods the subclass overrides."""
SCALARS = frozenset({str, int, float, bool})
_UNCHANGED = SCALARS | {type(None), list, tuple, dict}


def built_in(value: Any) -> Any:
    """Return the text or number that a value is, such as that of a `StrEnum`. Any other value is returned as it is."""
    if type(value) in _UNCHANGED:
        return value
    for kind, copy in _COPIES:
        if isinstance(value, kind):
            return copy(value)
    is_numpy_number = getattr(getattr(value, "dtype", None), "kind", None) in ("b", "i", "u", "f") and value.shape == ()
    return value.item() if is_numpy_number else value


def has_zone_rules(moment: datetime | time) -> bool:
    """Whether the time zone is more than a constant offset, which is all that JSON keeps of it."""
    return moment.tzinfo is not None and moment.tzinfo.utcoffset(None) is None


def is_plain_container(value: Any) -> bool:
    """Whether a list or a dictionary reads like the built-in one, even if it is of a subclass."""
    kind: Any = type(value)
    if not isinstance(value, list | dict) or hasattr(kind, "__getattr__") or hasattr(kind, "__missing__"):
        return False
    return isinstance(value, list) or (kind.__getitem__ is dict.__getitem__ and kind is not OrderedDict)


def hides_items(value: Any) -> bool:
    """Whether a list keeps its items where msgspec does not find them, as Django's `ErrorList` does."""
    return isinstance(value, list) and list.__len__(value) != len(value)


def with_built_in_lists(value: Any) -> Any:
    """Return a copy of nested lists, tuples and dictionaries in which no list hides its items."""
    if isinstance(value, dict) and is_plain_container(value):
        return {key: with_built_in_lists(item) for key, item in value.items()}
    return [with_built_in_lists(item) for item in value] if isinstance(value, list) or type(value) is tuple else value
