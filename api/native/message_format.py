"""A message as it travels over HTTP, and as the cluster keeps it: body, attributes and their types.

What is kept beside a body is `storage.properties`.
"""

# Annotations are not postponed here: from Python 3.14 on, a TypedDict that inherits them would look for their names in
# its own module.
import base64
from collections.abc import Mapping
from contextlib import suppress
from math import isfinite
from typing import Annotated, Any, Literal, NotRequired, TypedDict, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.http.fields import Count, Id, Time, said
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import Wish
from trimaran.api.http.times import timestamp
from trimaran.api.native.message_options import Hold, OptionsIn, OptionsOut, Priority, options_out
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.block import StoredMessage
from trimaran.storage.filters.fields import nesting, without_escapes
from trimaran.storage.limits import BATCH_MESSAGES_MAX, PROPERTIES_BYTES_MAX
from trimaran.storage.operations.messages import MessageInfo
from trimaran.storage.properties import (
    TYPE,
    TYPE_CHARACTERS_MAX,
    AttributeType,
    Properties,
    decode_properties,
    encode_properties,
)

ATTRIBUTES_MAX = 64
"""Attributes of one message: they are labels, not a second body."""
ATTRIBUTE_NAME_CHARACTERS_MAX = 256
BODY_JSON_NESTING_MAX = 60
"""Depth of a body that is delivered as a value. Some parsers stop at 64, and would fail on the whole answer."""
_PIECE_BYTES = 64 * 1024

Attributes = Annotated[
    dict[str, str | int | float | bool],
    said("Text, numbers, true and false; bytes as base64 (in msgpack: bin).", maxProperties=ATTRIBUTES_MAX),
]
_AttributeType = Annotated[str, said(pattern=f"^{TYPE.pattern}$", maxLength=TYPE_CHARACTERS_MAX)]
AttributeTypes = Annotated[
    dict[str, _AttributeType],
    said("Types of attributes that need one: Binary of what is base64, or a label, such as Number.int."),
]
JsonValue = Annotated[msgspec.Raw, said("Any JSON value. The body is its text. Not in msgpack.")]
State = Literal["ready", "leased", "delayed", "dead"]

_MERE_BYTES = encode_properties(Properties(binary=True))
_M = TypeVar("_M")
Batch = Annotated[list[_M], msgspec.Meta(min_length=1, max_length=BATCH_MESSAGES_MAX)]


class MessageIn(OptionsIn):
    """A message to send: `body` is any Unicode text, NUL included, `body_base64` is bytes, `body_json` is any JSON
    value; exactly one of them."""

    body: str | UnsetType = UNSET
    body_base64: bytes | UnsetType = UNSET
    body_json: JsonValue | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    attribute_types: AttributeTypes | UnsetType = UNSET

    def __post_init__(self) -> None:
        """Take a JSON value as the text that it is written in, so that no digit of it changes."""
        if self.body_json is not UNSET:
            if self.body is not UNSET or self.body_base64 is not UNSET:
                raise ValueError("give only one of body, body_base64 and body_json")
            self.body, self.body_json = str(self.body_json, "utf-8"), UNSET

    def members(self) -> int:
        """One body, the attributes, and their types."""
        if self.attributes is UNSET:
            return 1 + OptionsIn.members(self)
        maps = [each for each in (self.attributes, self.attribute_types) if each is not UNSET]
        return 1 + OptionsIn.members(self) + sum([1 + len(each) for each in maps])


class PackedMessageIn(OptionsIn):
    """A message to send, in msgpack: `body` is text or bytes, and so may attributes be."""

    body: Any = UNSET
    attributes: dict[str, Any] | UnsetType = UNSET
    attribute_types: dict[str, str] | UnsetType = UNSET


class _Change(Wish):
    delay_ms: Hold | UnsetType = UNSET
    at: Time | UnsetType = UNSET
    ttl_ms: Hold | UnsetType = UNSET
    priority: Priority | UnsetType = UNSET


class ChangeIn(_Change):
    """Changes to a message. `attributes` take the place of all that there are; `ttl_ms` counts from when the message is
    due, 0 is as long as the queue says."""

    attributes: Attributes | UnsetType = UNSET
    attribute_types: AttributeTypes | UnsetType = UNSET

    def members(self) -> int:
        """Those given, and those of the attributes and their types."""
        given = [value for name in self.__struct_fields__ if (value := getattr(self, name)) is not UNSET]
        return len(given) + sum([len(value) for value in given if isinstance(value, dict)])


class PackedChangeIn(_Change):
    """Changes to a message, in msgpack: attributes may be bytes."""

    attributes: dict[str, Any] | UnsetType = UNSET
    attribute_types: dict[str, str] | UnsetType = UNSET


class _Content(TypedDict):
    attributes: Attributes


class MessageOut(_Content, OptionsOut, total=False):
    """The content of a message, and what it has beyond."""

    body: str
    body_base64: str
    body_json: JsonValue
    attribute_types: AttributeTypes
    routing_key: str


class ListedOut(MessageOut):
    """A message as it stands, for who looks at it without leasing it."""

    message_id: Id
    state: State
    attempts: Count
    due: Time | None
    timestamp: Time
    last_delivered: NotRequired[Time]
    consumer: NotRequired[Annotated[str, said("To whom it was last delivered.")]]


def encode_message(message: MessageIn | PackedMessageIn, field: str, routing_key: str = "") -> tuple[bytes, bytes]:
    """Body and properties to keep. `routing_key`: by which it is published. Raises `Problem`."""
    body = message.body
    if isinstance(message, MessageIn) and message.body_base64 is not UNSET:
        if body is not UNSET:
            raise invalid(f"{field}.body", "there is a body_base64 as well", "Give one of them.")
        body = message.body_base64
    has_attributes = message.attributes is not UNSET or message.attribute_types is not UNSET
    if type(body) is str:
        if not has_attributes and not routing_key:  # as most are
            return body.encode(), b""
        return body.encode(), encode_attributes(Properties(routing_key=routing_key), message, field)
    if type(body) is bytes:
        if not has_attributes and not routing_key:
            return body, _MERE_BYTES
        return body, encode_attributes(Properties(True, routing_key=routing_key), message, field)
    if body is UNSET:
        raise invalid(f"{field}.body", "a message needs a body", "Give body, body_json, or body_base64.")
    raise invalid(f"{field}.body", "a body is text or bytes", "Send it as str or bin.")


def encode_attributes(
    properties: Properties, wish: MessageIn | PackedMessageIn | ChangeIn | PackedChangeIn, field: str
) -> bytes:
    """The properties with a wish's attributes instead of their own. Raises `Problem`."""
    attributes: dict[str, Any] = {} if wish.attributes is UNSET else wish.attributes
    types: dict[str, AttributeType] = {}
    if attributes:
        _check_attributes(attributes, field)
    if wish.attribute_types is not UNSET:
        for name, kind in wish.attribute_types.items():
            attributes[name] = _typed(attributes.get(name), kind, f"{field}.attribute_types.{name}")
            types[name] = AttributeType(kind)
    kept = encode_properties(
        Properties(properties.binary, attributes, types, properties.system, properties.routing_key)
    )
    if len(kept) > PROPERTIES_BYTES_MAX:
        detail = f"attributes take {len(kept)} bytes, at most {PROPERTIES_BYTES_MAX} are allowed"
        raise invalid(f"{field}.attributes", detail, "Put large values into the body.", PROPERTIES_BYTES_MAX, 413)
    return kept


_TYPED = {"String": (str,), "Number": (int, float), "Binary": (bytes, str)}


def _typed(value: Any, kind: str, field: str) -> Any:
    """The value of an attribute for which this type is claimed: in JSON, bytes come as base64. Raises `Problem`."""
    if not TYPE.fullmatch(kind) or len(kind) > TYPE_CHARACTERS_MAX:
        remedy = "Say String, Number or Binary, with a label if you like: Number.int."
        raise invalid(field, "this is no type of an attribute", remedy, TYPE_CHARACTERS_MAX)
    base, _, _ = kind.partition(".")
    if type(value) not in _TYPED[base]:
        raise invalid(field, f"the attribute's value is no {base}", "Say String of text, Number of a number.")
    if base != "Binary" or type(value) is bytes:
        return value
    try:
        return base64.b64decode(value, validate=True)
    except ValueError:
        raise invalid(field, "the attribute's value is not base64", "Encode bytes as base64.") from None


def _check_attributes(attributes: Mapping[str, Any], field: str) -> None:
    if len(attributes) > ATTRIBUTES_MAX:
        detail = f"{len(attributes)} attributes, at most {ATTRIBUTES_MAX} are allowed"
        raise invalid(f"{field}.attributes", detail, "Put into the body what nobody filters by.", ATTRIBUTES_MAX)
    for name, value in attributes.items():
        if not 0 < len(name) <= ATTRIBUTE_NAME_CHARACTERS_MAX or not name.isprintable():
            detail = f"a name has 1 to {ATTRIBUTE_NAME_CHARACTERS_MAX} printable characters"
            raise invalid(f"{field}.attributes", detail, "Rename the attribute.", ATTRIBUTE_NAME_CHARACTERS_MAX)
        if type(value) not in (str, int, float, bool, bytes):
            raise invalid(f"{field}.attributes.{name}", "this is no value of an attribute", "Send text, or a number.")
        if isinstance(value, int) and not -(2**63) <= value < 2**64:
            raise invalid(f"{field}.attributes.{name}", "the number has more than 64 bits", "Send it as a string.")
        if isinstance(value, float) and not isfinite(value):
            raise invalid(f"{field}.attributes.{name}", "this is not a number", "JSON knows finite numbers only.")


def decode_part(part: StoredMessage, *, raw: bool) -> dict[str, Any]:
    """The members of a message that say what it is. `raw`: the answer can carry bytes as they are."""
    data, body_bytes = part.data, part.body_bytes
    if body_bytes == len(data):  # plain text, as most are
        return {"body": str(data, "utf-8"), "attributes": {}}
    kept = data[body_bytes:].tobytes()
    if kept == _MERE_BYTES:
        return {"attributes": {}, "body" if raw else "body_base64": data[:body_bytes].tobytes()}
    properties = decode_properties(kept)
    attributes = properties.attributes
    out: dict[str, Any] = {"attributes": attributes}
    if properties.binary:
        out["body" if raw else "body_base64"] = bytes(part.body)
    else:
        out["body"] = str(part.body, "utf-8")
    if properties.routing_key:
        out["routing_key"] = properties.routing_key
    types = {name: "Binary" for name, value in attributes.items() if type(value) is bytes}
    types |= {name: each.type for name, each in properties.types.items()}
    return out | {"attribute_types": types} if types else out


async def unquote_json(messages: list[dict[str, Any]]) -> None:
    """Replace `body` with `body_json` wherever it is JSON, for an answer in JSON."""
    for message in messages:
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        if "body" in message:
            with suppress(msgspec.DecodeError, RecursionError):
                data = message["body"].encode()
                value = msgspec.json.decode(data, type=msgspec.Raw)
                if _opened(data) <= BODY_JSON_NESTING_MAX or not await _nests_too_deeply(data):
                    message["body_json"] = value
                    del message["body"]


async def _nests_too_deeply(data: bytes) -> bool:
    """Measure JSON in pieces, between which others are served."""
    data, depth, quotes = without_escapes(data), 0, 0
    for start in range(0, len(data), _PIECE_BYTES):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        parts = data[start : start + _PIECE_BYTES].split(b'"')
        bare = b"".join(parts[quotes % 2 :: 2])
        if depth + nesting(bare) > BODY_JSON_NESTING_MAX:
            return True
        depth += _opened(bare) - bare.count(b"]") - bare.count(b"}")
        quotes += len(parts) - 1
    return False


def _opened(data: bytes) -> int:
    return data.count(b"[") + data.count(b"{")


def listed_message(listed: MessageInfo, part: StoredMessage, *, raw: bool) -> dict[str, Any]:
    """A message as it stands, for who looks at it without leasing it."""
    out = {
        "message_id": listed.message_id,
        "state": listed.state,
        "attempts": listed.attempts,
        "due": timestamp(listed.due_ms) if listed.due_ms else None,
        **decode_part(part, raw=raw),
        "timestamp": timestamp(listed.sent_ms),
        **options_out(listed.about),
    }
    if listed.last_ms:
        out["last_delivered"] = timestamp(listed.last_ms)
    if listed.consumer:
        out["consumer"] = listed.consumer
    return out
