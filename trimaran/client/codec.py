"""Conversion between Python objects and message bodies, which are text or bytes."""

import json
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from trimaran.client.options import Options, encode_options
from trimaran.client.values.built_ins import built_in, hides_items, with_built_in_lists
from trimaran.client.values.bulk import has_only_json_values, is_identical
from trimaran.client.values.changes import Change, find_change, find_loss
from trimaran.client.values.hints import Hint, resolve_type
from trimaran.client.values.readers import UnsupportedHint, decode_custom, read_plain
from trimaran.client.values.records import is_typed_dict
from trimaran.client.values.writer import write_json
from trimaran.common.media_types import CONTENT_TYPE, IMPLIED_TEXT, JSON, is_json_type

_OBJECT_OR_ARRAY = re.compile(r"\s*[{\[]")
_READ_BACK_CHARS_MAX = 2000
"""Up to this size, decoding a body is the cheapest test of whether it arrives intact."""
_SURROGATE = re.compile(r"\\ud[89a-f]", re.IGNORECASE)


class Unlabelled(str):
    """A body in the format of a library, such as a task's call, which is sent without a media type."""


class BodyCodec[T]:
    """Encodes and decodes bodies of one type. `str` and `bytes` are sent unchanged, and all other types as JSON.

    Supported types include dataclasses, msgspec structs, pydantic models, lists and numbers. The attribute
    `content-type` labels JSON, and text that a receiver could mistake for JSON. Without a body type, a body that is
    labelled as JSON is decoded to plain JSON values.
    """

    def __init__(self, body_type: type[T] | None) -> None:
        self._body_type = body_type
        self._classes: tuple[type[Any], ...] = (object,)
        """The classes that a body must be an instance of; `object` if the body type cannot be checked at runtime."""
        if isinstance(body_type, type) and body_type is not Any and not is_typed_dict(body_type):
            self._classes = (body_type, int) if body_type is float else (body_type,)

    def message(self, body: T, options: Options) -> dict[str, Any]:
        """Return a message in the format of the HTTP API. Raises `TypeError` if it would not arrive intact."""
        if options and (unknown := options.keys() - Options.__annotations__.keys()):
            raise TypeError(f"a message cannot have the option {min(unknown)!r}")
        if not isinstance(body, self._classes) and not isinstance(built_in(body), self._classes):
            raise TypeError(
                f"this queue's body type is {self._classes[0].__name__}, not {type(body).__name__}: {body!r:.100}"
            )
        message = encode_options(options)
        if not isinstance(body, str | bytes) or self._body_type not in (str, bytes, None):
            attributes = {CONTENT_TYPE: JSON, **message.get("attributes", {})}
            if self._body_type is None and not is_json_type(attributes[CONTENT_TYPE]):
                raise TypeError(
                    f"the {type(body).__name__} would arrive as text, because the attribute {CONTENT_TYPE} is "
                    f"{attributes[CONTENT_TYPE]!r}: remove or rename that attribute"
                )
            return message | {"body": to_json(body, self._body_type), "attributes": attributes}
        if isinstance(body, bytes):
            return message | {"body": body}
        if _OBJECT_OR_ARRAY.match(body) and not isinstance(body, Unlabelled):
            message["attributes"] = {CONTENT_TYPE: IMPLIED_TEXT, **message.get("attributes", {})}
        return message | {"body": str.__str__(body)}

    def decode(self, body: str | bytes, attributes: Mapping[str, Any]) -> T:
        """Decode a received body. Raises `ValueError` if it does not match the body type."""
        try:
            decoded: Any = self._decode(body, attributes)
        except ValueError as error:
            body_type = getattr(self._body_type, "__name__", self._body_type or "JSON")
            raise ValueError(f"cannot decode the body {body!r:.80} as {body_type}: {error}") from error
        result: T = decoded
        return result

    def _decode(self, body: str | bytes, attributes: Mapping[str, Any]) -> Any:
        body_type: Any = self._body_type
        if body_type is None:
            return from_json(body, Any) if is_json_type(attributes.get(CONTENT_TYPE)) else body
        if body_type is bytes and isinstance(body, str):  # `trimaran send` stores bytes as text if they are UTF-8.
            return body.encode()
        if body_type is str or body_type is bytes:
            if type(body) is not body_type:
                raise ValueError(f"the body is {type(body).__name__}, not {body_type.__name__}")
            return body
        return from_json(body, body_type)


def to_json(value: Any, value_type: Any = None) -> str:
    """Encode a value as JSON. Raises `TypeError` if a reader that decodes it as `value_type` would get another value.

    Without a type, the value may consist of JSON values, tuples, and records such as dataclasses.
    """
    try:
        text, change = _write_checked(value, value_type)
        if change is not None and hides_items(change.sent):
            text, change = _write_checked(with_built_in_lists(value), value_type)
    except RecursionError:
        raise TypeError("the value contains itself, or is nested too deeply") from None
    except ValueError as error:
        raise TypeError(
            str(find_loss(value, is_in_record=True) or f"the value cannot be read back: {error}")
        ) from error
    if change is not None:
        raise TypeError(str(change))
    return text


def _write_checked(value: Any, value_type: Any) -> tuple[str, Change | None]:
    text = write_json(value)
    if value_type is None or (value_type is type(value) and value_type in (dict, list)):
        return text, _find_loss(value, text)
    hint = resolve_type(value_type)
    if not hint.is_supported:  # The readers must use another type.
        return text, _find_loss(value, text)
    received = _read(text, hint)
    if is_identical(value, received):
        return text, None
    # The readers may resolve the name that this program cannot, so such a part is judged like any field of a record.
    check_untyped = partial(find_loss, is_in_record=hint.has_unknown)
    return text, find_change(value, received, hint.declared, check_untyped=check_untyped)


def _find_loss(value: Any, text: str) -> Change | None:
    # NaN and the infinities are written as null.
    if len(text) > _READ_BACK_CHARS_MAX and has_only_json_values([value], may_have_nan="null" in text):
        return None
    return None if read_plain(text) == value else find_loss(value)


def from_json(text: str | bytes, body_type: Any) -> Any:
    """Decode JSON as the given type. Raises `ValueError` if it does not match the type."""
    try:
        return _read(text, resolve_type(body_type))
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def _read(text: str | bytes, hint: Hint) -> Any:
    try:
        return hint.decode(text)
    except UnsupportedHint as error:
        raise ValueError(str(error)) from None
    except msgspec.DecodeError as error:
        # If a JavaScript producer truncates a string in the middle of an emoji, the JSON contains half of a UTF-16
        # surrogate pair. msgspec refuses such JSON, so parse it with the standard library, which accepts it.
        if isinstance(error, msgspec.ValidationError) or not isinstance(text, str) or not _SURROGATE.search(text):
            raise
    try:
        return msgspec.convert(json.loads(text), hint.type, str_keys=True, dec_hook=decode_custom)
    except UnsupportedHint as error:
        raise ValueError(str(error)) from None
