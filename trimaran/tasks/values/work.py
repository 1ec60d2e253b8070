"""`Work`, the base of calls and workflows. A task that returns work continues as it, so work is never a value."""

from types import NoneType
from typing import Any, Union, get_args, get_origin

from trimaran.client.errors import TaskFailed
from trimaran.client.values.changes import EXACT
from trimaran.tasks.values.details import parts_of


class Work[T]:
    """A call, a chain or a group whose result has the type `T`."""

    _result: T
    """It is never set. Type checkers ignore a type parameter that no member has."""


class Unbound:
    """A task or a signal, from which a method makes a call."""


def find_work(value: Any) -> Work[Any] | Unbound | None:
    """Return some work, task or signal that a value is or contains."""
    waiting = [value]
    seen = {}
    while waiting:
        value = waiting.pop()
        if isinstance(value, Work | Unbound):
            return value
        if type(value) not in EXACT and id(value) not in seen:
            seen[id(value)] = value
            waiting += [part for _, part in parts_of(value)]
    return None


def mentions_work(kind: Any) -> bool:
    """Whether a resolved type is work, or a union with work."""
    return any(_is_subclass(member, Work) for member in _members(kind))


def without_work(kind: Any) -> Any:
    """Return the type of the values that a function with this resolved return type can have as its own result."""
    return _without(kind, Work)


def item_type(kind: Any, depth: int) -> Any:
    """Return the type of the results at this depth of a collection, or `Any` if the type does not say."""
    for _ in range(depth):
        collection = _without(kind, NoneType)
        arguments = [each for each in get_args(collection) if each is not ...]
        items = arguments[1:] if get_origin(collection) is dict else arguments
        kind = items[0] if len(items) == 1 else Any
    return _without(kind, TaskFailed)


def _without(kind: Any, unwanted: type) -> Any:
    members = tuple(member for member in _members(kind) if not _is_subclass(member, unwanted))
    return Union[members] if members else Any  # noqa: UP007


def _members(kind: Any) -> tuple[Any, ...]:
    return get_args(kind) if get_origin(kind) is Union else (kind,)


def _is_subclass(kind: Any, base: type) -> bool:
    return base in getattr(get_origin(kind) or kind, "__mro__", ())
