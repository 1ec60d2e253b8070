"""Bodies of messages: Python objects here, text or bytes in the queue."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, TypeVar, is_typeddict

import msgspec

from trimaran.client.options import Options, encode_options

T = TypeVar("T")
CONTENT_TYPE, JSON = "content-type", "application/json"
"""The attribute that says what a body of a queue without a type is."""


class BodyCodec(Generic[T]):
    """Encodes and decodes the bodies of one type: `str` and `bytes` as they are, all others as JSON.

    Dataclasses, msgspec's structs, pydantic's models, lists, numbers and so on are types. Without one, a body is what
    was sent, as far as JSON can tell: text and bytes as they are, anything else marked as JSON.
    """

    def __init__(self, body_type: type[T] | None) -> None:
        self._body_type = body_type
        self._classes: tuple[type[Any], ...] = (object,)
        """What a body is an instance of, where Python can tell."""
        if isinstance(body_type, type) and not is_typeddict(body_type):
            self._classes = (body_type, int) if body_type is float else (body_type,)

    def message(self, body: T, options: Options) -> dict[str, Any]:
        """A message to send, as the API has it. Raises `TypeError` for a body that has no form in JSON."""
        if not isinstance(body, self._classes):
            raise TypeError(
                f"messages of this queue are {self._classes[0].__name__}, not {type(body).__name__}: {body!r:.100}"
            )
        message = encode_options(options)
        if isinstance(body, str | bytes) and self._body_type in (str, bytes, None):
            return message | {"body": body}
        if self._body_type is None:
            message["attributes"] = {CONTENT_TYPE: JSON, **message.get("attributes", {})}
        return message | {"body": to_json(body)}

    def decode(self, body: str | bytes, attributes: Mapping[str, Any]) -> T:
        """The body again. Raises `ValueError` for what is no such type."""
        try:
            decoded: Any = self._decode(body, attributes)
        except ValueError as error:
            body_type = getattr(self._body_type, "__name__", self._body_type or "JSON")
            raise ValueError(f"somebody has sent what is no {body_type}, {body!r:.80}: {error}") from error
        found: T = decoded
        return found

    def _decode(self, body: str | bytes, attributes: Mapping[str, Any]) -> Any:
        body_type: Any = self._body_type
        if body_type is None:
            return msgspec.json.decode(body) if attributes.get(CONTENT_TYPE) == JSON else body
        if body_type is str or body_type is bytes:
            if type(body) is not body_type:
                raise ValueError(f"the body is {type(body).__name__}, not {body_type.__name__}")
            return body
        return from_json(body, body_type)


def to_json(value: Any) -> str:
    """Anything that has a form in JSON. Raises `TypeError` for what has none."""
    return msgspec.json.encode(value, enc_hook=_encode_model).decode()


def from_json(text: str | bytes | msgspec.Raw, body_type: Any) -> Any:
    """What `to_json` was given, as this type. Raises `ValueError` for what is no such type."""
    if hasattr(body_type, "model_validate_json"):
        return body_type.model_validate_json(bytes(text) if isinstance(text, msgspec.Raw) else text)
    return msgspec.json.decode(text, type=body_type, dec_hook=_decode_model)


def _encode_model(body: Any) -> Any:
    """Pydantic's models say themselves what they are in JSON."""
    if hasattr(body, "model_dump"):
        return body.model_dump(mode="json", by_alias=True)
    raise TypeError(f"a {type(body).__name__} has no form in JSON: send a dataclass, a struct, or what JSON knows")


def _decode_model(body_type: Any, value: Any) -> Any:
    """Models of pydantic within other types read themselves, too."""
    if hasattr(body_type, "model_validate_json"):
        return body_type.model_validate_json(msgspec.json.encode(value))
    raise TypeError(f"nothing in JSON becomes a {body_type.__name__}: use a dataclass, a struct, or what JSON knows")
