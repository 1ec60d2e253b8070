"""Names from earlier releases, which keep working without a warning. They are not documented or type-checked.

To rename a public name, add a row to one of these tables. A class with rows must inherit from `Aliased`, and a module
with rows must call `add_legacy_names`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

Renames = Mapping[str, str]
"""Maps each old name to its current name."""

GLOBALS: Renames = {
    "GiveUp": "DeadLetter",
    "Later": "RetryLater",
    "NoAnswer": "Unavailable",
    "NotAllowed": "AccessDenied",
    "Refused": "APIError",
    "Run": "RunningTask",
    "TooMany": "TooManyRequests",
    "current": "current_task",
    "node": "InMemoryCluster",
}
"""Renamed classes and functions."""

_QUEUE = {"dead_letters": "dead_letter_counts", "look": "peek", "send_all": "send_batch", "take": "receive_batch"}
_MESSAGE = {"give_up": "dead_letter", "sent": "sent_at", "told": "raw"}

ATTRIBUTES: dict[str, Renames] = {
    "APIError": {"kind": "error_type"},
    "App": {"around": "apply_middleware", "here": "async_client", "own_client": "create_client", "plans": "schedules"},
    "AsyncClient": {"hand_back": "release", "later": "run_cleanup"},
    "AsyncMessage": {
        **_MESSAGE,
        "acks_behind": "pending_acks",
        "held_until_s": "lease_deadline_s",
        "leave": "settle",
        "lose": "mark_lost",
    },
    "AsyncQueue": {**_QUEUE, "bodies": "codec", "finish": "flush", "hand_back": "release"},
    "AsyncTestClient": {"pass_time": "advance_time"},
    "AsyncTopic": {"bodies": "codec"},
    "Client": {"begin_anew": "reset_after_fork"},
    "Message": _MESSAGE,
    "Queue": _QUEUE,
    "RunningTask": {"finish": "flush", "sent": "sent_at"},
    "TestClient": {"pass_time": "advance_time"},
    "Transport": {"is_of_this_process": "belongs_to_this_process", "tell": "notify"},
    "TrimaranBroker": {"held": "in_flight"},
    "Worker": {
        "at_a_time": "concurrency",
        "has_broken_off": "was_interrupted",
        "hurry": "force_stop",
        "is_blocked": "has_running_tasks",
    },
}
"""Renamed methods and attributes, by class."""

TASK_OPTIONS = _ONCE = {"once": "idempotency_key"}
DJANGO_OPTIONS = {"SETTINGS": "QUEUE_SETTINGS"}

_KIND = {"kind": "body_type"}
_MOST = {"most": "max_messages"}
_AHEAD = {"ahead": "prefetch"}
_CLIENT_METHODS = {
    "__init__": {"patience": "retry_timeout"},
    "queue": _KIND,
    "request": {**_ONCE, "document": "body"},
    "topic": _KIND,
}
_QUEUE_METHODS = {
    "__init__": _KIND,
    "peek": _MOST,
    "receive": _AHEAD,
    "receive_batch": _MOST,
    "send": _ONCE,
    "send_batch": _ONCE,
}
_TOPIC_METHODS = {"__init__": _KIND, "publish": _ONCE}

ARGUMENTS: dict[str, Mapping[str, Renames]] = {
    "App": {"apply_middleware": {"do": "handler"}},
    "AsyncClient": _CLIENT_METHODS,
    "AsyncJob": {"__init__": {"ticket": "ref"}},
    "AsyncMessage": {"__init__": {"told": "raw"}, "mark_lost": {"because": "reason"}},
    "AsyncQueue": {**_QUEUE_METHODS, "post": {**_ONCE, "keyed": "deduplicate", "verb": "action", "wish": "params"}},
    "AsyncTopic": _TOPIC_METHODS,
    "Client": _CLIENT_METHODS,
    "Job": {"__init__": {"ticket": "ref"}},
    "Queue": _QUEUE_METHODS,
    "Task": {"using": TASK_OPTIONS},
    "Topic": _TOPIC_METHODS,
    "TrimaranBroker": {"__init__": _AHEAD},
    "Worker": {"__init__": {"at_a_time": "concurrency"}},
}
"""Renamed keyword arguments, by class and method."""


def translate(values: Mapping[str, Any], renames: Renames, owner: str) -> dict[str, Any]:
    """Return `values` with their keys renamed. Raises `TypeError` if both names of a key are present."""
    for old, new in renames.items():
        if old in values and new in values:
            raise TypeError(f"{owner} got both {new!r} and its alias {old!r}: pass only {new!r}")
    return {renames.get(name, name): value for name, value in values.items()}


def add_legacy_names(namespace: dict[str, Any]) -> None:
    """Add the old names of a module's classes and functions to its globals, and to `__all__` for `import *`."""
    legacy = {old: namespace[new] for old, new in GLOBALS.items() if new in namespace}
    namespace.update(legacy)
    namespace.get("__all__", []).extend(legacy)


class Aliased:
    """Base class that accepts the names that a class had in earlier releases."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for base in cls.__mro__:
            if base.__module__.startswith("trimaran."):
                link = _add_aliases if base is cls else _link_overrides
                link(cls, ATTRIBUTES.get(base.__name__, {}), ARGUMENTS.get(base.__name__, {}))


def _add_aliases(cls: type, attributes: Renames, arguments: Mapping[str, Renames]) -> None:
    for method, renames in arguments.items():
        setattr(cls, method, _accepting(getattr(cls, method), renames))
    for old, new in attributes.items():
        setattr(cls, old, getattr(cls, new) if hasattr(cls, new) else _forwarding(new))


def _link_overrides(cls: type, attributes: Renames, arguments: Mapping[str, Renames]) -> None:
    """Make overrides of old methods apply to the new names, and pass overrides the keyword names that they declare."""
    overrides = dict(vars(cls))
    for old, new in attributes.items():
        if old in overrides and new not in overrides and hasattr(cls, new):
            setattr(cls, new, overrides[old])

    for method, renames in arguments.items():
        if inspect.isfunction(override := vars(cls).get(method)):
            declared = inspect.signature(override).parameters
            if reverse := {new: old for old, new in renames.items() if old in declared and new not in declared}:
                setattr(cls, method, _accepting(override, reverse))


def _forwarding(name: str) -> property:
    """Return a property that stands in for the instance attribute `name`."""
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def _accepting(function: Callable[..., Any], renames: Renames) -> Callable[..., Any]:
    """Wrap `function` so that it also accepts the keys of `renames` as keyword arguments."""
    aliases = frozenset(renames)
    owner = f"{function.__qualname__}()"

    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **(kwargs if aliases.isdisjoint(kwargs) else translate(kwargs, renames, owner)))

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **(kwargs if aliases.isdisjoint(kwargs) else translate(kwargs, renames, owner)))

    wrapper = functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    # The test of earlier releases' public names reads this attribute.
    vars(wrapper)["legacy_arguments"] = renames
    return wrapper
