"""Converts a kombu envelope, which is a task's body with its headers and properties, to a Trimaran message."""

from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import UTC, datetime, time
from hashlib import sha256
from typing import Any

from kombu import serialization
from kombu.compression import compress, decompress
from kombu.exceptions import DecodeError
from kombu.utils.json import dumps, loads

from trimaran.adapters.amqp_arguments import warn_once
from trimaran.adapters.kombu_apps import celery_settings
from trimaran.client.names import KEY_BYTES_MAX
from trimaran.client.options import Options

BODY_BYTES_MAX = 1024 * 1024
PRIORITY_MAX = 9
COMPRESSED = "compressed-by-transport"
"""The name of an envelope field. The field is true if `encode`, rather than the application, compressed the body."""
PART_OF = "kombu-part-of"
"""The name of the attribute on each part of a reply that was too large for one message, and was therefore split.

Only replies to Celery's control commands are split. The attribute's value is `ID LENGTH`, where ID is a random id of
the reply and LENGTH is the length of the whole reply.
"""
PROTOCOL_1 = "protocol-1"
"""The name of an envelope field for a task of Celery's protocol 1. The field has what protocol 2 has in its headers."""
PICKLE = "application/x-python-serialize"
_PLAIN_TYPES = (str, int, float, bytes, type(None))


def check_unchanged(value: Any, place: str) -> None:
    """Raise `TypeError` if a header or a property would arrive as another value. A tuple may arrive as a list."""
    if isinstance(value, dict):
        if value.keys() == {"__type__", "__value__"}:
            raise TypeError(f"{place} has the keys that kombu reserves for its own types. Put it into the body.")
        for key, member in value.items():
            if not isinstance(key, str):
                raise TypeError(f"{place} has the key {key!r}, which would arrive as a string. Use strings as keys.")
            if not isinstance(member, _PLAIN_TYPES):
                check_unchanged(member, f"{place}[{key!r}]")
    elif isinstance(value, list | tuple):
        for member in value:
            check_unchanged(member, place)
    elif not isinstance(value, _PLAIN_TYPES):
        zone = value.tzinfo if isinstance(value, datetime | time) else None
        if zone is not None and zone.utcoffset(None) is None:
            raise TypeError(f"{place} would arrive without its time zone {zone}. Convert it to UTC.")
        if repr(arrived := loads(dumps(value))) != repr(value) and arrived != value:
            raise TypeError(f"{place} would arrive as a {type(arrived).__name__}. Convert it yourself.")


def encoded_text(message: dict[str, Any]) -> str | bytes:
    """Return the body, as bytes if it is text whose declared encoding is not UTF-8. Raises `UnicodeEncodeError`.

    The receiving kombu encodes a text body as UTF-8, whatever encoding the message declares.
    """
    body: str | bytes = message["body"]
    if not isinstance(body, str):
        return body
    encoding = (message["content-encoding"] or "utf-8").lower()
    encoded = body.encode("utf-8" if encoding in serialization.SKIP_DECODE else encoding)
    return body if encoding == "utf-8" else encoded


def decode_own_body(message: dict[str, Any]) -> dict[str, Any] | None:
    """Return the dictionary in the body of a message that is about to be sent. Returns {} for any other body.

    Returns None for a pickle, unless a Celery application of this process uses pickle. The message may have come from
    elsewhere, and loading a pickle runs code.
    """
    content_type = message["content-type"]
    if content_type == PICKLE:
        used = [(conf.task_serializer, conf.result_serializer, *conf.accept_content) for conf in celery_settings()]
        if not any(name in ("pickle", PICKLE) for names in used for name in names):
            return None
    body = message["body"]
    if method := message["headers"].get("compression"):
        body = decompress(body, method)
    with suppress(DecodeError):
        decoded = serialization.loads(body, content_type, message["content-encoding"], accept=[content_type])
        return decoded if isinstance(decoded, dict) else {}
    return {}


def mark_protocol_1(message: dict[str, Any]) -> None:
    """If a message is a task of Celery's protocol 1, copy the task's id and times from its body to its envelope."""
    if "task" in message["headers"] or "reply_to" not in message["properties"]:
        return
    if any(conf.task_protocol == 1 for conf in celery_settings()):
        if (body := decode_own_body(message)) is None:
            raise ValueError("with task_protocol 1, a pickled task needs pickle in accept_content. Or use protocol 2.")
        if "task" in body and "id" in body:
            message[PROTOCOL_1] = {name: body.get(name) for name in ("task", "id", "eta", "expires")}


def task_fields(message: dict[str, Any]) -> dict[str, Any]:
    """Return the part of an envelope that has `task`, `id`, `eta` and `expires`, if the message is a Celery task."""
    return message.get(PROTOCOL_1) or message.get("headers") or {}


def encode(message: dict[str, Any]) -> str:
    """Return the envelope as JSON text.

    If the envelope is too large for a message, its body is compressed. The receiving kombu decompresses it.
    """
    text: str = dumps(message)
    if len(text) <= BODY_BYTES_MAX or message["headers"].get("compression"):
        return text
    properties = message["properties"]
    body, method = compress(b64decode(message["body"]) if properties["body_encoding"] else message["body"], "zlib")
    changes = {
        COMPRESSED: True,
        "body": b64encode(body).decode(),
        "headers": {**message["headers"], "compression": method},
        "properties": properties | {"body_encoding": "base64"},
    }
    return str(dumps(message | changes))


def send_options(message: dict[str, Any], priority: int, transport_options: dict[str, Any]) -> Options:
    """Return the send options for a message.

    For a Celery task, the task's id becomes the message's key, and the task's ETA becomes the time of delivery.
    """
    headers = task_fields(message)
    properties = message["properties"]
    options = Options()
    order = transport_options.get("priority_order")
    if priority and not order and "task" in headers:
        warn_once(
            "Trimaran runs the highest priority first, like RabbitMQ, whereas Redis runs the lowest first. Set the "
            'transport option priority_order to "highest_first" or "lowest_first".'
        )
    if priority == PRIORITY_MAX and int(properties["priority"]) > PRIORITY_MAX:
        warn_once("Trimaran treats priorities above 9 as 9. Use the priorities 0 to 9.")
    if order == "lowest_first":
        priority = PRIORITY_MAX - priority
    if priority:
        options["priority"] = priority
    # An expired task must still reach a worker, because only a worker can mark it as revoked.
    expires_in_worker = "task" in headers and headers.get("expires")
    if (expiration := properties.get("expiration")) is not None and not expires_in_worker:
        options["ttl"] = max(int(expiration), 1) / 1000
    if eta := headers.get("eta"):
        options["at"] = due_time(eta)
    if "task" in headers and (key := task_key(headers.get("id", ""))):
        options["key"] = key
    return options


def due_time(eta: str) -> datetime:
    """Return the time that a task's ETA names. Celery takes a time without a zone as UTC."""
    due = datetime.fromisoformat(eta)
    return due if due.tzinfo else due.replace(tzinfo=UTC)


def task_key(task_id: object) -> str:
    """Return a task's id as a message key. An id that is too long to be a key is hashed."""
    encoded = str(task_id).encode()
    return str(task_id) if len(encoded) <= KEY_BYTES_MAX else sha256(encoded).hexdigest()
