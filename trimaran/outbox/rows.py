"""The format of the outbox's rows. Rows outlive deployments, so later releases must keep reading each `FORMAT`."""

import math
import re
from base64 import b64encode
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, NamedTuple

import msgspec

from trimaran.client.errors import Unencodable
from trimaran.client.names import KEY_BYTES_MAX, NAME
from trimaran.client.nodes import ENCODING_ERRORS

FORMAT = 1
ID_ATTRIBUTE = "outbox-id"
DESTINATION = re.compile(f"(queues|topics|workflows)/{NAME.pattern}")
WORKFLOWS = "workflows/"
"""A row with such a destination is one request of an upload, and its group is the workflow's id.

A chosen id is followed by a slash and a random text, so that a parked row holds back only the parts of its own upload.
"""
ROW_BYTES_MAX = 8 * 1024 * 1024
"""The relay does not load a larger message. JSON can need six bytes for each byte of a body."""
BODY_BYTES_MAX = 1024 * 1024
ATTRIBUTES_MAX = 63
"""The cluster's limit, less one for `ID_ATTRIBUTE`."""
HOLD_MS_MAX = 10 * 366 * 24 * 3600 * 1000
TEXT_BYTES_MAX = {"group": 128, "key": KEY_BYTES_MAX, "dedup_id": 128}


class Row(NamedTuple):
    """The columns that the application inserts."""

    uuid: str
    destination: str
    message_group: str
    message: str
    queue_settings: str | None
    format: int = FORMAT


class InvalidRow(Exception):
    """A stored row cannot be turned into a message."""


class _Message(msgspec.Struct, forbid_unknown_fields=True):
    body: Any
    attributes: Annotated[dict[str, Any], msgspec.Meta(max_length=ATTRIBUTES_MAX)] = {}
    attribute_types: dict[str, str] = {}
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=HOLD_MS_MAX)] = 0
    at: Annotated[datetime, msgspec.Meta(tz=True)] | msgspec.UnsetType = msgspec.UNSET
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=HOLD_MS_MAX)] = 1
    priority: Annotated[int, msgspec.Meta(ge=0, le=9)] = 0
    group: str = ""
    key: str = ""
    unique: bool = False
    dedup_id: str = ""
    routing_key: str = ""


def to_row(
    uuid: str, destination: str, message: Mapping[str, Any], queue_settings: Mapping[str, Any] | None = None
) -> Row:
    """Encode a message that is in the client's format. A delay becomes a time, so that it counts from now.

    Raises:
        ValueError: No queue would accept the message.
        Unencodable: It has a value that cannot be sent.
    """
    _check_name(destination.partition("/")[2])
    fields = dict(message)
    try:
        _check(fields)
        if fields.get("delay_ms"):
            fields["at"] = datetime.now(UTC) + timedelta(milliseconds=fields.pop("delay_ms"))
        _encode_bytes(fields)
        group = fields.pop("group", "")
        text = msgspec.json.encode(fields).decode()
    except ENCODING_ERRORS as error:
        raise Unencodable(f"cannot encode the message, so nothing was inserted: {error}") from error
    settings = None if queue_settings is None else msgspec.json.encode(queue_settings).decode()
    return Row(uuid, destination, group, text, settings)


def to_workflow_row(
    uuid: str, queue: str, group: str, part: dict[str, Any], settings_by_queue: Mapping[str, Any]
) -> Row:
    """Encode a part of a workflow. The errors are those of `to_row`."""
    for name in settings_by_queue:
        _check_name(name)
    for node in part["nodes"]:
        if "message" in node:
            _check(node["message"])
    # The rows of the earlier parts are gone, so the cluster must wait for this part however long the relay is down.
    text = msgspec.json.encode(part | {"timeout_ms": HOLD_MS_MAX}).decode()
    return Row(uuid, WORKFLOWS + queue, group, text, msgspec.json.encode(settings_by_queue).decode())


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name):
        raise ValueError(f"{name!r:.100} is not a valid name: use 1 to 80 letters, digits, hyphens and underscores")


def _check(fields: dict[str, Any]) -> None:
    """Reject the usual mistakes while the transaction can still roll back. The relay parks the others."""
    try:
        message = msgspec.convert(fields, _Message)
    except msgspec.ValidationError as error:
        raise ValueError(f"a message option is not valid: {error}") from None
    size = len(message.body.encode() if isinstance(message.body, str) else message.body)
    if size > BODY_BYTES_MAX:
        raise ValueError(f"the body has {size:,} bytes, and the limit is {BODY_BYTES_MAX:,}: send a reference instead")
    for name, bytes_max in TEXT_BYTES_MAX.items():
        if name in fields and not 0 < len(fields[name].encode()) <= bytes_max:
            raise ValueError(f"{name} must have 1 to {bytes_max} bytes in UTF-8, not {fields[name]!r:.100}")
    if "\0" in message.group:
        raise ValueError("a database cannot store a group with a NUL character: remove that character")
    if "delay_ms" in fields and "at" in fields:
        raise ValueError("give either delay or at, not both")
    if message.unique and not message.key:
        raise ValueError("a unique message needs a key: add one, or omit unique")
    for name, value in message.attributes.items():
        if not (math.isfinite(value) if isinstance(value, float) else isinstance(value, str | int | bytes)):
            raise ValueError(f"attribute {name!r:.100} must be text, bytes, a finite number or a boolean")


def _encode_bytes(fields: dict[str, Any]) -> None:
    if isinstance(fields["body"], bytes):
        fields["body_base64"] = fields.pop("body")
    attributes = fields.get("attributes", {})
    if binary := {name: b64encode(value).decode() for name, value in attributes.items() if isinstance(value, bytes)}:
        fields |= {"attributes": {**attributes, **binary}, "attribute_types": dict.fromkeys(binary, "Binary")}


_read_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
"""The values stay encoded, so that numbers keep every digit."""


def readable(version: int, text: str | None) -> str:
    """Return the text of a stored row's message. Raises `InvalidRow`."""
    if version != FORMAT:
        raise InvalidRow(f"The row has format {version}, and this relay reads format {FORMAT}. Upgrade the relay.")
    if text is None:
        raise InvalidRow(f"The message has more than {ROW_BYTES_MAX:,} bytes. Send a reference instead.")
    return text


def to_message(version: int, uuid: str, group: str, text: str | None) -> dict[str, Any]:
    """Return a stored row's message in the format of the HTTP API. Raises `InvalidRow`."""
    try:
        message: dict[str, Any] = _read_object(readable(version, text))
        attributes: dict[str, Any] = _read_object(message["attributes"]) if "attributes" in message else {}
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidRow(f"The message and its attributes must be JSON objects: {error}. Correct the row.") from None
    attributes[ID_ATTRIBUTE] = uuid
    message["attributes"] = attributes
    if group:
        message["group"] = group
    return message
