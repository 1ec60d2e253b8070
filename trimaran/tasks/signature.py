"""Serialization of task calls. Arguments are encoded as JSON by name, and decoded using the function's type hints."""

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

    # Annotations may refer to names that are defined later in the module.
    _signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    _signature = inspect.signature


class CallBody(msgspec.Struct):
    """The body of a task message."""

    task: str
    arguments: dict[str, msgspec.Raw] = {}


class Signature:
    """Encodes and decodes the arguments and the result of one task function."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function, self.name = function, name
        self._signature = _signature(function)

    @cached_property
    def _types(self) -> dict[str, Any]:
        """The function's type hints. They are resolved on first use, after all modules have been imported."""
        try:
            return get_type_hints(self._function)
        except NameError as error:
            raise TypeError(
                f"cannot resolve the type hints of task {self.name}: {error}. Import them at runtime"
            ) from error

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments by parameter name. Raises `TypeError` if they do not match the signature."""
        return self._signature.bind(*args, **kwargs).arguments

    def body(self, arguments: Mapping[str, Any]) -> str:
        """Encode a call as a message body. Raises `TypeError` if an argument is not JSON serializable."""
        return to_json({"task": self.name, "arguments": arguments})

    def read(self, arguments: Mapping[str, msgspec.Raw]) -> dict[str, Any]:
        """Decode the arguments. Raises `ValueError` if one is unknown or has the wrong type."""
        decoded: dict[str, Any] = {}
        for name, text in arguments.items():
            try:
                decoded[name] = from_json(text, self._type_of(name))
            except ValueError as error:
                raise ValueError(f"invalid argument {name} for task {self.name}: {error}") from error
        return decoded

    def call(self, arguments: dict[str, Any]) -> Any:
        """Call the function."""
        bound = inspect.BoundArguments(self._signature, arguments)
        return self._function(*bound.args, **bound.kwargs)

    def result_body(self, result: Any) -> str:
        """Encode a result as JSON. Raises `DeadLetter` if it cannot be stored, because a retry would only repeat the
        work.
        """
        try:
            text = to_json(result)
            if (size := len(text.encode())) > NOTE_BYTES_MAX:
                raise ValueError(
                    f"{size} bytes exceed the limit of {NOTE_BYTES_MAX}: store it elsewhere and return a reference"
                )
        except (TypeError, ValueError) as error:
            raise DeadLetter(f"the task finished, but its result cannot be stored: {error}") from error
        return text

    def read_result(self, text: str) -> Any:
        """Decode a result as the function's return type."""
        return from_json(text, self._types.get("return", Any))

    def _type_of(self, name: str) -> Any:
        parameter = self._signature.parameters.get(name)
        if parameter is None:
            raise ValueError("the function has no such parameter")
        kind = self._types.get(name, Any)
        if parameter.kind is parameter.VAR_POSITIONAL:
            return GenericAlias(list, (kind,))
        return GenericAlias(dict, (str, kind)) if parameter.kind is parameter.VAR_KEYWORD else kind
