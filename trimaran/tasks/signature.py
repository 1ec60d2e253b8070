"""Calls of functions as they travel: arguments by name, each in JSON, and read again by the types of the function."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from types import GenericAlias
from typing import Any, get_type_hints

import msgspec

from trimaran.client.codec import from_json, to_json
from trimaran.client.errors import DeadLetter
from trimaran.client.messages import NOTE_BYTES_MAX

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # Annotations may name what is defined further down.
    _signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    _signature = inspect.signature


class CallBody(msgspec.Struct):
    """The body of a task's message."""

    task: str
    arguments: dict[str, msgspec.Raw] = {}


class Signature:
    """What a function takes and returns."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function, self._name = function, name
        self._signature = _signature(function)

    @cached_property
    def _types(self) -> dict[str, Any]:
        """The type of each argument, and of the result. They are read when all modules are there."""
        try:
            return get_type_hints(self._function)
        except NameError as error:
            raise TypeError(f"the types of task {self._name} cannot be read: {error}. Import them for real") from error

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Arguments by name. Raises `TypeError` for those that the function does not take."""
        return self._signature.bind(*args, **kwargs).arguments

    def body(self, arguments: Mapping[str, Any]) -> str:
        """The message's body. Raises `TypeError` for what has no form in JSON."""
        return to_json({"task": self._name, "arguments": arguments})

    def read(self, arguments: Mapping[str, msgspec.Raw]) -> dict[str, Any]:
        """The arguments again. Raises `ValueError` for those that are of another type."""
        found: dict[str, Any] = {}
        for name, text in arguments.items():
            try:
                found[name] = from_json(text, self._type_of(name))
            except ValueError as error:
                raise ValueError(f"{name} of task {self._name}: {error}") from error
        return found

    def call(self, arguments: dict[str, Any]) -> Any:
        """Call the function."""
        bound = inspect.BoundArguments(self._signature, arguments)
        return self._function(*bound.args, **bound.kwargs)

    def result_body(self, result: Any) -> str:
        """What it returned, in JSON. What has no form there is no reason to do the work again."""
        try:
            text = to_json(result)
            if (size := len(text.encode())) > NOTE_BYTES_MAX:
                raise ValueError(f"it has {size} bytes, at most {NOTE_BYTES_MAX} are kept: return where it is instead")
        except (TypeError, ValueError) as error:
            raise DeadLetter(f"it is done, but what it returned cannot be kept: {error}") from error
        return text

    def read_result(self, text: str) -> Any:
        """What it returned."""
        return from_json(text, self._types.get("return", Any))

    def _type_of(self, name: str) -> Any:
        parameter = self._signature.parameters.get(name)
        if parameter is None:
            raise ValueError("it takes no such argument")
        kind = self._types.get(name, Any)
        if parameter.kind is parameter.VAR_POSITIONAL:
            return GenericAlias(list, (kind,))
        return GenericAlias(dict, (str, kind)) if parameter.kind is parameter.VAR_KEYWORD else kind
