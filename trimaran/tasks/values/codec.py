"""`ValueCodec`, which encodes the values of one parameter or result, and checks that they decode unchanged."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property
from typing import Any

import msgspec

from trimaran.client.errors import TaskFailed
from trimaran.client.values.bulk import is_identical
from trimaran.client.values.changes import EXACT, Change, find_change
from trimaran.client.values.hints import Hint
from trimaran.client.values.readers import UnsupportedHint, read_plain
from trimaran.client.values.records import is_record
from trimaran.client.values.writer import encode_custom, write_json
from trimaran.tasks.values.details import details_of, with_details
from trimaran.tasks.values.shapes import ANY_CLASS, PLAIN, Shape, describe, may_convert, restore

_DETAILS = "details"


class Previous:
    """The type of `PREVIOUS`, a placeholder for the result of the previous step in a chain of tasks.

    For example, `resize.bind(PREVIOUS, width=720)` passes that result as the first argument of `resize`.
    """

    def __repr__(self) -> str:
        return "PREVIOUS"


class _ContainsTaskFailed(Exception):
    """Raised when a value to encode contains a `TaskFailed`, which plain JSON cannot represent.

    The caller must encode the value again, in the format that includes type information.
    """


class ValueCodec:
    """Encodes values as JSON, which the type hint decodes. A value that the hint would change also gets a shape.

    Another program may resolve a hint that is not ordinary in another way. So under such a hint, every value that is
    not plain JSON gets a shape, and a plain value that contradicts the hint arrives as it is.

    Args:
        hint: The resolved type hint.
        classes: Returns the classes that shapes may name.
        is_strict: Whether to refuse to encode a plain JSON value that contradicts the hint.
        is_result: Whether to decode such a value as it is. Its writer may have been unable to resolve the hint.
    """

    def __init__(
        self, hint: Hint, classes: Callable[[], Mapping[str, type]], *, is_strict: bool, is_result: bool = False
    ) -> None:
        self._hint = hint
        self._classes = classes
        self._is_strict = is_strict and hint.is_ordinary
        self._is_lenient = is_result or not hint.is_ordinary
        self._exact = EXACT if hint.type is Any else {kind for kind in EXACT if kind is hint.type}

    def encode(self, value: Any) -> tuple[str, Shape | None]:
        """Return the JSON text, and the shape if one is needed. Raises `TypeError` if the value would change."""
        if type(value) in self._exact:
            return write_json(value), None
        try:
            return self._encode_checked(value)
        except RecursionError:
            raise TypeError("it contains itself, or is nested too deeply") from None

    def decode(self, text: str | msgspec.Raw, shape: Shape | None) -> Any:
        """Decode a value. Raises `ValueError` if it does not match the hint or the shape."""
        details = None
        try:
            if isinstance(shape, list) and shape[:1] == [_DETAILS]:
                _, details, shape = shape
            return with_details(self._by_hint(text) if shape is None else self._by_shape(text, shape), details)
        except RecursionError:
            raise ValueError("the JSON is nested too deeply") from None
        except (UnsupportedHint, TypeError, AttributeError, LookupError) as error:
            raise ValueError(str(error)) from error

    def _by_hint(self, text: str | msgspec.Raw) -> Any:
        try:
            return self._hint.decode(text)
        except ValueError, UnsupportedHint:
            if not self._is_lenient:
                raise
            return read_plain(text)

    def _by_shape(self, text: str | msgspec.Raw, shape: Shape) -> Any:
        classes = self._classes()
        return restore(read_plain(text), shape, {**classes, ANY_CLASS: dict} if self._hint.has_unknown else classes)

    def _encode_checked(self, value: Any) -> tuple[str, Shape | None]:
        try:
            text = msgspec.json.encode(value, enc_hook=_encode_custom).decode()
        except _ContainsTaskFailed:
            return self._encode_with_shape(value)
        try:
            received = self._hint.decode(text)
        except UnsupportedHint:
            return self._encode_with_shape(value)
        except ValueError as mismatch:
            return self._encode_with_shape(value, mismatch)
        shape = None
        change = self._change(value, received)
        if change and details_of(change.sent) and (details := details_of(value)):
            shape = [_DETAILS, details, None]
            received = with_details(received, details)
            change = self._change(value, received)
        if change:
            if change.is_in_conversion:  # With a shape, the task would get the dictionary instead of its class.
                raise TypeError(str(change))
            return self._encode_with_shape(value)
        if self._hint.is_ordinary or (not self._hint.has_stand_in and is_identical(value, read_plain(text))):
            return text, shape
        if not _is_converted(value, received):
            with suppress(TypeError):  # The value needs a conversion that the hint asks for.
                return self._encode_with_shape(value)
        return self._encode_with_shape(received)

    def _encode_with_shape(self, value: Any, mismatch: ValueError | None = None) -> tuple[str, Shape]:
        plain, shape = describe(value, self._classes())
        if mismatch is not None and shape == PLAIN and self._is_strict:
            raise TypeError(f"it does not match the type hint: {mismatch}")
        text = write_json(plain)
        is_exact = not may_convert(shape)
        try:
            received = self.decode(text, shape)
            if is_exact and is_identical(value, received):
                return text, shape
            if details := details_of(value):
                shape = [_DETAILS, details, shape]
                received = self.decode(text, shape)
            change = None if is_exact and is_identical(value, received) else find_change(value, received, None)
        except ValueError as error:
            raise TypeError(f"it cannot be decoded again: {error}") from error
        if change is not None:
            raise TypeError(str(change))
        return text, shape

    def _change(self, value: Any, received: Any) -> Change | None:
        if is_identical(value, received):
            return None
        return find_change(value, received, self._hint.declared, kept=self._enums)

    @cached_property
    def _enums(self) -> set[type]:
        return {kind for kind in self._classes().values() if issubclass(kind, Enum)}


def _is_converted(value: Any, received: Any) -> bool:
    """Whether the hint has made a record of a dictionary, or of those in a list."""
    if isinstance(value, list | tuple) and isinstance(received, list | tuple):
        return any(map(_is_converted, value, received, strict=False))
    if isinstance(value, dict) and isinstance(received, dict):
        return any(map(_is_converted, value.values(), received.values(), strict=False))
    return isinstance(value, dict) and is_record(type(received))


def _encode_custom(value: Any) -> Any:
    if isinstance(value, Previous):
        raise TypeError("PREVIOUS can only be a whole argument of a step in a workflow")
    if type(value) is TaskFailed:
        raise _ContainsTaskFailed
    return encode_custom(value)
