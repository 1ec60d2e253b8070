"""Turns the lines that `message list --json` and `receive --json` print into messages to send."""

from collections.abc import Mapping
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Annotated, Any

import msgspec

from trimaran.api.gateway.number_attributes import is_number, parse_number
from trimaran.api.responses import DeliveredOut, ListedOut
from trimaran.cli.load.source import BadInput
from trimaran.common.media_types import CONTENT_TYPE, JSON
from trimaran.storage.limits import HOLD_MS_MAX, PRIORITY_MAX

Members = Mapping[str, msgspec.Raw]
"""A JSON object whose values are not parsed, so that numbers keep their digits."""

_BODIES = ("body", "body_json", "body_base64")
_KNOWN = ListedOut.__annotations__.keys() | DeliveredOut.__annotations__.keys()
_MARKS = {"message_id", "timestamp", "attributes", "state", "attempts", "due", "dead", "receipt", "attempt"}


class _Listed(msgspec.Struct):
    """The members that matter, other than the body. Each may be null, as jq writes a missing one."""

    attributes: dict[str, str | int | float | bool] | None = None
    attribute_types: dict[str, str] | None = None
    attribute_texts: dict[str, str] | None = None
    group: str | None = None
    key: str | None = None
    priority: Annotated[int, msgspec.Meta(ge=0, le=PRIORITY_MAX)] | None = None
    producer: str | None = None
    routing_key: str | None = None
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=HOLD_MS_MAX)] | None = None
    expires: datetime | None = None
    body_base64: bytes | None = None
    message_id: int | None = None
    timestamp: str | None = None
    state: str | None = None
    due: str | None = None
    retrying: bool | None = None
    damaged: bool | None = None


_decode = msgspec.json.Decoder(_Listed).decode


def is_listed(members: Members) -> bool:
    """Whether an object has so many members of a listed or received message that it cannot be a body."""
    marks = len(_MARKS & members.keys())
    return marks >= 5 or (marks >= 3 and _fits_a_listing(members))


def may_be_listed(members: Members) -> bool:
    """Whether an object could be a listed message that was trimmed to its body and some of its options."""
    return _fits_a_listing(members) and not members.keys().isdisjoint(("attributes", "group", "key", "priority"))


def _fits_a_listing(members: Members) -> bool:
    return members.keys() <= _KNOWN and any(name in members for name in _BODIES)


def read_listed(number: int, line: str, members: Members, file_digest: str) -> dict[str, Any]:
    """Return the message in a line, in the form of the HTTP API. Raises `BadInput`.

    Its dedup id is new, so it is no duplicate of its original. The id depends only on the input, so a second send of
    the same line is a duplicate of the first.
    """
    if unknown := members.keys() - _KNOWN:
        remedy = "Correct or remove it. If each line is a body, add --format lines"
        raise BadInput(f"line {number} has the member {min(unknown)!r}, which no listed message has", remedy)
    try:
        listed = _decode(line)
        if listed.damaged:
            raise BadInput(f"line {number} is a damaged message, whose body is withheld", "Delete that line")
        message = _body(number, members)
    except msgspec.DecodeError as error:
        raise BadInput(f"line {number} is not a valid message: {error}", "Correct that line") from None
    for name in ("attributes", "attribute_types", "group", "key", "priority", "producer", "routing_key", "ttl_ms"):
        if value := getattr(listed, name):
            message[name] = message.get(name, {}) | value if name == "attributes" else value
    attributes = listed.attributes or {}
    for name, text in (listed.attribute_texts or {}).items():
        # An attribute that was edited keeps its new value.
        if (
            is_number(text)
            and name in message.get("attribute_types", ())
            and attributes.get(name) == parse_number(text)
        ):
            message["attributes"][name] = text
    if "body" in message and message.get("attributes", {}).get(CONTENT_TYPE) == JSON:
        try:
            msgspec.json.decode(message["body"], type=msgspec.Raw)
        except (msgspec.DecodeError, RecursionError) as error:
            cause = f"the body in line {number} is not JSON ({error}), but its {CONTENT_TYPE} says so"
            raise BadInput(cause, "Correct the body, or remove that attribute") from None
    if listed.state == "delayed" and listed.due and not listed.retrying:
        message["at"] = listed.due
    if listed.expires and not listed.ttl_ms:
        message["ttl_ms"] = _lifetime_ms(number, message.get("at", listed.timestamp), listed.expires)
    origin = (listed.message_id, listed.timestamp) if listed.message_id and listed.timestamp else (file_digest, number)
    message["dedup_id"] = sha256(msgspec.json.encode((origin, message), order="sorted")).hexdigest()[:32]
    return message


def _lifetime_ms(number: int, start: str | None, expires: datetime) -> int:
    """Derive the lifetime of a message whose line has only its end, as a received message has."""
    try:
        return max(1, (expires - datetime.fromisoformat(start or "")) // timedelta(milliseconds=1))
    except TypeError, ValueError:
        raise BadInput(f"line {number} has expires, but no valid start", "Add ttl_ms, or remove expires") from None


def _body(number: int, members: Members) -> dict[str, Any]:
    given = {name: bytes(members[name]) for name in _BODIES if name in members}
    names = [name for name, text in given.items() if text != b"null" or given.keys() == {"body_json"}]
    if not names:
        raise BadInput(f"line {number} has no body", "Give it body, body_json or body_base64, or delete the line")
    if len(names) > 1:
        raise BadInput(f"line {number} has both {names[0]} and {names[1]}", "Remove one of them")
    (name,) = names
    if name != "body_json" and given[name].startswith(b'"'):
        return {name: msgspec.json.decode(given[name])}
    return {"body": given[name].decode(), "attributes": {CONTENT_TYPE: JSON}}
