"""Decodes the result of one step, even if its task has been renamed or removed since."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Any, Union, get_args, get_origin

from trimaran.client.errors import TaskFailed
from trimaran.tasks.signature import UnknownCall, read_note
from trimaran.tasks.task import Task
from trimaran.tasks.values.codec import ValueCodec

Tasks = Mapping[str, Task[Any, Any, Any]]
log = logging.getLogger("trimaran")


def read_result(tasks: Tasks, name: str, note: str, hint: Any) -> Any:
    """Decode the result of the task `name` with its return type. Without that task, use `hint`, or else plain JSON.

    Raises:
        NoResult: The result could not be stored.
        UnknownCall: The result names a class that no task has.
    """
    if name in tasks:
        return tasks[name].signature.read_result(note)
    _warn_once(name)

    def classes() -> dict[str, type]:
        return {label: kind for task in tasks.values() for label, kind in task.signature.classes().items()}

    with suppress(ValueError):
        return read_note(note, ValueCodec(hint, classes, is_strict=False))
    try:
        return read_note(note, ValueCodec(Any, classes, is_strict=False))
    except ValueError as error:
        raise UnknownCall(f"task {name} is not registered, and its result cannot be read without it: {error}") from None


def member_hint(hint: Any, position: int) -> Any:
    """Return the hint for the result of the member at `position`, given that for its group's list."""
    items = get_args(hint)
    if get_origin(hint) in (Union, UnionType):
        choices = [each for each in items if each is not type(None)]
        return member_hint(choices[0], position) if len(choices) == 1 else Any
    if get_origin(hint) is tuple and ... not in items:
        items = items[position:]
    item = next(iter(items), Any)
    if get_origin(item) not in (Union, UnionType):
        return item
    return Union[tuple(each for each in get_args(item) if each is not TaskFailed)]  # noqa: UP007


@lru_cache
def _warn_once(name: str) -> None:
    log.warning("task %r is not registered, so its results in workflows are read without its return type", name)
