"""Converts messages between their HTTP form and their stored form: a body and `storage.properties`."""

import base64
from collections.abc import Mapping
from contextlib import suppress
from math import isfinite
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_options import Delay, OptionsIn, OptionsOut, Priority, options_out
from trimaran.api.gateway.number_attributes import is_number, is_rounded, parse_number
from trimaran.api.gateway.tracing import TRACEPARENT, Trace, derived_attributes
from trimaran.api.http.fields import Count, Id, RoutingKey, Time, describe
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import RequestBody
from trimaran.api.http.times import timestamp
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.common.media_types import CONTENT_TYPE, JSON, is_json_type
from trimaran.storage.block import StoredMessage
from trimaran.storage.filters.fields import nesting, without_escapes
from trimaran.storage.limits import BATCH_MESSAGES_MAX, HOLD_MS_MAX, PROPERTIES_BYTES_MAX
from trimaran.storage.operations.messages import MessageInfo
from trimaran.storage.properties import (
    TYPE,
    TYPE_CHARACTERS_MAX,
    WITHHELD,
    AttributeType,
    Properties,
    decode_properties,
    encode_properties,
)

ATTRIBUTES_MAX = 64
"""Maximum number of attributes of a message. Attributes are meant as labels, not as a second body."""
ATTRIBUTE_NAME_CHARACTERS_MAX = 256
BODY_JSON_NESTING_MAX = 60
"""Maximum depth of a body that is returned as `body_json`. Some parsers stop at 64 and would reject the whole
response.
"""
_PIECE_BYTES = 64 * 1024
_NEITHER_BRACKET_NOR_QUOTE = bytes(set(range(256)) - set(b'[]{}"'))

Attributes = Annotated[
    dict[str, str | int | float | bool],
    describe("Strings, numbers and booleans; bytes as base64 (bin in MessagePack).", maxProperties=ATTRIBUTES_MAX),
]
_AttributeType = Annotated[str, describe(pattern=f"^{TYPE.pattern}$", maxLength=TYPE_CHARACTERS_MAX)]
AttributeTypes = Annotated[
    dict[str, _AttributeType],
    describe(
        "Types of the attributes that need one: Binary for base64 values, Number for the exact text of a number, or a "
        "label such as Number.int."
    ),
]
JsonValue = Annotated[msgspec.Raw, describe("Any JSON value. Its text becomes the body. Not available in MessagePack.")]
State = Literal["ready", "leased", "delayed", "dead"]
Task = Annotated[str, describe("The name of the task that the message calls.")]
Arguments = Annotated[str, describe("The task's arguments as shortened text, for display.")]
Retrying = Annotated[bool, describe("Present and true if the message is delayed because it waits for a retry.")]

_BINARY_ONLY = encode_properties(Properties(binary=True))
type Batch[M] = Annotated[list[M], msgspec.Meta(min_length=1, max_length=BATCH_MESSAGES_MAX)]


class MessageIn(OptionsIn):
    """A message to send. It has exactly one of `body` (any Unicode text, including NUL), `body_base64` (bytes) and
    `body_json` (any JSON value). With `body_json`, the attribute `content-type` defaults to `application/json`.
    """

    body: str | UnsetType = UNSET
    body_base64: bytes | UnsetType = UNSET
    body_json: JsonValue | UnsetType = UNSET
    attributes: Attributes | UnsetType = UNSET
    attribute_types: AttributeTypes | UnsetType = UNSET

    def __post_init__(self) -> None:
        """Use the source text of `body_json` as the body, so that numbers keep every digit, and label it."""
        if self.body_json is not UNSET:
            if self.body is not UNSET or self.body_base64 is not UNSET:
                raise ValueError("give only one of body, body_base64 and body_json")
            self.body = str(self.body_json, "utf-8")
            self.body_json = UNSET
            if self.attributes is UNSET:
                self.attributes = {}
            self.attributes.setdefault(CONTENT_TYPE, JSON)

    def members(self) -> int:
        """Count the body, the options, the attributes and their types."""
        if self.attributes is UNSET:
            return 1 + OptionsIn.members(self)
        maps = [each for each in (self.attributes, self.attribute_types) if each is not UNSET]
        # The label of `body_json` and its map were not in the request. Counting them could hide a repeated member.
        added = 2 if self.attributes.get(CONTENT_TYPE) is JSON else 0
        return 1 + OptionsIn.members(self) + sum([1 + len(each) for each in maps]) - added


class PackedMessageIn(OptionsIn):
    """A message to send, in MessagePack. The body and attribute values may be bytes."""

    body: Any = UNSET
    attributes: dict[str, Any] | UnsetType = UNSET
    attribute_types: dict[str, str] | UnsetType = UNSET


class PublicationIn(MessageIn):
    """A message with a routing key. A topic matches it with its subscriptions' patterns, and a queue only stores it."""

    routing_key: RoutingKey = ""

    def members(self) -> int:
        """Count the message's fields and the routing key. Counting an absent one could hide a repeated member."""
        return bool(self.routing_key) + MessageIn.members(self)


class PackedPublicationIn(PackedMessageIn):
    """A message with a routing key, in MessagePack."""

    routing_key: RoutingKey = ""


class ExpectedMessage(RequestBody):
    """The values that a message must have. `due` is null for a message that is not delayed."""

    priority: Priority | UnsetType = UNSET
    due: Time | UnsetType | None = UNSET


class _Change(RequestBody):
    delay_ms: Delay | UnsetType = UNSET
    at: Time | UnsetType = UNSET
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=HOLD_MS_MAX)] | UnsetType = UNSET
    priority: Priority | UnsetType = UNSET
    instead_of: Annotated[ExpectedMessage, describe("Fail unless the message has these values now.")] | UnsetType = (
        UNSET
    )


class ChangeIn(_Change):
    """Changes to a message. `attributes` replaces all attributes, but `content-type` stays unless it is given.
    `ttl_ms` counts from the message's due time, and 0 restores the queue's retention.
    """

    attributes: Attributes | UnsetType = UNSET
    attribute_types: AttributeTypes | UnsetType = UNSET

    def members(self) -> int:
        """Count the given fields, the expected values, the attributes and their types."""
        given = [value for name in self.__struct_fields__ if (value := getattr(self, name)) is not UNSET]
        if self.instead_of is not UNSET:
            given += [value for value in msgspec.structs.astuple(self.instead_of) if value is not UNSET]
        return len(given) + sum([len(value) for value in given if isinstance(value, dict)])


class PackedChangeIn(_Change):
    """Changes to a message, in MessagePack. Attribute values may be bytes."""

    attributes: dict[str, Any] | UnsetType = UNSET
    attribute_types: dict[str, str] | UnsetType = UNSET


class _Content(TypedDict):
    attributes: Attributes


class MessageOut(_Content, OptionsOut, total=False):
    """A message's body, attributes and options."""

    body: str
    body_base64: str
    body_json: JsonValue
    attribute_types: AttributeTypes
    routing_key: str


class ListedOut(MessageOut):
    """A message and its current state."""

    message_id: Id
    state: State
    attempts: Count
    due: Time | None
    timestamp: Time
    ttl_ms: NotRequired[Annotated[int, describe("The length of its own lifetime, also while it is a dead letter.")]]
    attribute_texts: NotRequired[
        Annotated[dict[str, str], describe("Numbers in `attributes` as they were sent, if that differs: 12.50.")]
    ]
    last_delivered: NotRequired[Time]
    consumer: NotRequired[Annotated[str, describe("The consumer of the latest delivery.")]]
    damaged: NotRequired[Annotated[bool, describe("True if every copy is corrupt. Body and attributes are withheld.")]]
    webhook_id: NotRequired[Annotated[str, describe("Its id in push requests, if push is on. Not in lists.")]]
    traceback: NotRequired[Annotated[str, describe("Of its latest failure, or of `dead.reason`. Not in lists.")]]
    task: NotRequired[Task]
    task_arguments: NotRequired[Arguments]
    retrying: NotRequired[Retrying]
    last_error: NotRequired[Annotated[str, describe("The failure after which it waits for a retry.")]]


def encode_message(
    message: MessageIn | PackedMessageIn, field: str, routing_key: str = "", trace: Trace | None = None
) -> tuple[bytes, bytes]:
    """Return a message's body and properties in their stored form. Raises `Problem`.

    `routing_key` is set if the message is published to a topic. `trace` is that of the request.
    """
    body = message.body
    if isinstance(message, MessageIn) and message.body_base64 is not UNSET:
        if body is not UNSET:
            raise invalid(f"{field}.body", "cannot be combined with body_base64", "Send only one of them.")
        body = message.body_base64
    has_attributes = message.attributes is not UNSET or message.attribute_types is not UNSET or trace
    if type(body) is str:
        if not has_attributes and not routing_key:  # the common case
            return body.encode(), b""
        return body.encode(), encode_attributes(Properties(routing_key=routing_key), message, field, trace)
    if type(body) is bytes:
        if not has_attributes and not routing_key:
            return body, _BINARY_ONLY
        return body, encode_attributes(Properties(True, routing_key=routing_key), message, field, trace)
    if body is UNSET:
        raise invalid(f"{field}.body", "a message needs a body", "Give body, body_json, or body_base64.")
    raise invalid(f"{field}.body", "a body must be a string or bytes", "Send it as str or bin.")


def encode_attributes(
    properties: Properties,
    params: MessageIn | PackedMessageIn | ChangeIn | PackedChangeIn,
    field: str,
    trace: Trace | None = None,
) -> bytes:
    """Encode `properties` with its attributes replaced by the request's. Raises `Problem`.

    The content type says how to read the body, so it stays unless the request has its own. `trace` is added unless the
    attributes have their own, or would then exceed a limit.
    """
    attributes: dict[str, Any] = {} if params.attributes is UNSET else params.attributes
    types: dict[str, AttributeType] = {}
    if CONTENT_TYPE in properties.attributes:
        attributes = {CONTENT_TYPE: properties.attributes[CONTENT_TYPE], **attributes}
    if attributes:
        _check_attributes(attributes, field)
    if params.attribute_types is not UNSET:
        attributes = dict(attributes)  # A request may be encoded twice, so its own values must not change.
        for name, kind in params.attribute_types.items():
            attributes[name], types[name] = _typed(attributes.get(name), kind, f"{field}.attribute_types.{name}")
    if trace and TRACEPARENT not in attributes and len(traced := {**attributes, **trace}) <= ATTRIBUTES_MAX:
        kept = encode_properties(msgspec.structs.replace(properties, attributes=traced, types=types))
        if len(kept) <= PROPERTIES_BYTES_MAX:
            return kept
    kept = encode_properties(msgspec.structs.replace(properties, attributes=attributes, types=types))
    if len(kept) > PROPERTIES_BYTES_MAX:
        detail = f"attributes take {len(kept)} bytes, at most {PROPERTIES_BYTES_MAX} are allowed"
        raise invalid(f"{field}.attributes", detail, "Put large values into the body.", PROPERTIES_BYTES_MAX, 413)
    return kept


_TYPED = {"String": (str,), "Number": (int, float), "Binary": (bytes, str)}


def _typed(value: Any, kind: str, field: str) -> tuple[Any, AttributeType]:
    """Check an attribute's value against its declared type, and return both in their stored form. Raises `Problem`."""
    if not TYPE.fullmatch(kind) or len(kind) > TYPE_CHARACTERS_MAX:
        remedy = "Use String, Number or Binary, optionally with a label, such as Number.int."
        raise invalid(field, "not a valid attribute type", remedy, TYPE_CHARACTERS_MAX)
    base, _, _ = kind.partition(".")
    if base == "Number" and type(value) is str and is_number(value):
        number = parse_number(value)
        return number, AttributeType(kind, None if str(number) == value else value)
    if type(value) not in _TYPED[base]:
        raise invalid(field, f"the attribute's value is not a {base}", "Use String for strings and Number for numbers.")
    if base != "Binary" or type(value) is bytes:
        return value, AttributeType(kind)
    try:
        return base64.b64decode(value, validate=True), AttributeType(kind)
    except ValueError:
        raise invalid(field, "the attribute's value is not base64", "Encode bytes as base64.") from None


def _check_attributes(attributes: Mapping[str, Any], field: str) -> None:
    if len(attributes) > ATTRIBUTES_MAX:
        detail = f"{len(attributes)} attributes, at most {ATTRIBUTES_MAX} are allowed"
        raise invalid(f"{field}.attributes", detail, "Move values that no filter needs into the body.", ATTRIBUTES_MAX)
    for name, value in attributes.items():
        if not 0 < len(name) <= ATTRIBUTE_NAME_CHARACTERS_MAX or not name.isprintable():
            detail = f"a name must have 1 to {ATTRIBUTE_NAME_CHARACTERS_MAX} printable characters"
            raise invalid(f"{field}.attributes", detail, "Rename the attribute.", ATTRIBUTE_NAME_CHARACTERS_MAX)
        if type(value) not in (str, int, float, bool, bytes):
            raise invalid(
                f"{field}.attributes.{name}", "not a valid attribute value", "Send a string, a number or a boolean."
            )
        if isinstance(value, int) and not -(2**63) <= value < 2**64:
            raise invalid(f"{field}.attributes.{name}", "the number has more than 64 bits", "Send it as a string.")
        if isinstance(value, float) and not isfinite(value):
            raise invalid(f"{field}.attributes.{name}", "not a finite number", "JSON has no NaN or infinity.")


def decode_message(stored: StoredMessage, *, raw: bool) -> dict[str, Any]:
    """Return a stored message's body and attributes as response fields. `raw`: the response format supports bytes."""
    data = stored.data
    body_bytes = stored.body_bytes
    if body_bytes == len(data):  # the common case: a text body without properties
        return {"body": str(data, "utf-8"), "attributes": {}}
    kept = data[body_bytes:].tobytes()
    if kept == _BINARY_ONLY:
        return {"attributes": {}, "body" if raw else "body_base64": data[:body_bytes].tobytes()}
    properties = decode_properties(kept)
    attributes = properties.attributes
    if properties.system and len(traced := attributes | derived_attributes(properties)) <= ATTRIBUTES_MAX:
        attributes = traced
    out: dict[str, Any] = {"attributes": attributes}
    if properties.binary:
        out["body" if raw else "body_base64"] = bytes(stored.body)
    else:
        out["body"] = str(stored.body, "utf-8")
    if properties.routing_key:
        out["routing_key"] = properties.routing_key
    types = {name: "Binary" for name, value in attributes.items() if type(value) is bytes}
    for name, each in properties.types.items():
        types[name] = each.type
        if each.text and is_rounded(attributes.get(name), each.text):
            attributes[name] = each.text
    return out | {"attribute_types": types} if types else out


async def unquote_json(messages: list[dict[str, Any]]) -> None:
    """Replace `body` with `body_json` in each message whose body is valid JSON, and has no other content type."""
    for message in messages:
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        if "body" in message and is_json_type(message["attributes"].get(CONTENT_TYPE, JSON)):
            with suppress(msgspec.DecodeError, RecursionError):
                data = message["body"].encode()
                value = msgspec.json.decode(data, type=msgspec.Raw)
                if not await _nests_too_deeply(data):
                    message["body_json"] = value
                    del message["body"]


async def _nests_too_deeply(data: bytes) -> bool:
    """Check the depth of a JSON text piece by piece, yielding to the event loop in between."""
    data = (without_escapes(data) if b"\\" in data else data).translate(None, _NEITHER_BRACKET_NOR_QUOTE)
    if _opened(data) <= BODY_JSON_NESTING_MAX:
        return False
    depth = 0
    quotes = 0
    for start in range(0, len(data), _PIECE_BYTES):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        # Adjacent quotes have no bracket between them. Removing them leaves every bracket inside or outside a string.
        parts = data[start : start + _PIECE_BYTES].replace(b'""', b"").split(b'"')
        bare = b"".join(parts[quotes % 2 :: 2])
        if depth + nesting(bare) > BODY_JSON_NESTING_MAX:
            return True
        depth += _opened(bare) - bare.count(b"]") - bare.count(b"}")
        quotes += len(parts) - 1
    return False


def _opened(data: bytes) -> int:
    return data.count(b"[") + data.count(b"{")


def listed_message(listed: MessageInfo, stored: StoredMessage, *, raw: bool, ttl_ms: int = 0) -> dict[str, Any]:
    """Return a message and its state as response fields."""
    out = {
        "message_id": listed.message_id,
        "state": listed.state,
        "attempts": listed.attempts,
        "due": timestamp(listed.due_ms) if listed.due_ms else None,
        **decode_message(stored, raw=raw),
        "timestamp": timestamp(listed.sent_ms),
        **options_out(listed.about),
    }
    if ttl_ms:
        out["ttl_ms"] = ttl_ms
    if "attribute_types" in out:
        types = decode_properties(stored.properties).types
        if texts := {name: each.text for name, each in types.items() if each.text}:
            out["attribute_texts"] = texts
    if listed.last_ms:
        out["last_delivered"] = timestamp(listed.last_ms)
    if listed.consumer:
        out["consumer"] = listed.consumer
    if stored.properties == WITHHELD:
        out["damaged"] = True
    return out
