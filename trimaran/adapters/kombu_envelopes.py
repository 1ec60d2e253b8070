"""Converts a kombu envelope, which is a task's body with its headers and properties, to a Trimaran message."""

from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from kombu.compression import compress
from kombu.utils.json import dumps

from trimaran.adapters.amqp_arguments import warn_once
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
CLOCK_DIFFERENCE_MAX = timedelta(minutes=1)
"""The largest difference that is expected between the cluster's clock and the worker's clock.

The cluster holds a task until its ETA. If a task arrives while its ETA is still more than this far in the future, an
operator must have rescheduled the task.
"""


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
    headers = message["headers"]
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
    expires_in_worker = "task" in headers and headers.get("expires") and transport_options.get("revoke_expired")
    if (expiration := properties.get("expiration")) is not None and not expires_in_worker:
        options["ttl"] = max(int(expiration), 1) / 1000
    if eta := headers.get("eta"):
        options["at"] = _due_time(eta)
    if "task" in headers and (key := task_key(headers.get("id", ""))):
        options["key"] = key
    return options


def _due_time(eta: str) -> datetime:
    due = datetime.fromisoformat(eta)
    return due if due.tzinfo else due.replace(tzinfo=UTC)


def drop_overridden_eta(headers: dict[str, Any]) -> None:
    """Remove a task's `eta` header if an operator has rescheduled the task to run earlier.

    If the header stayed, the Celery worker would hold the task until the original ETA.
    """
    with suppress(ValueError, TypeError):  # Celery reports an invalid ETA itself.
        if (eta := headers.get("eta")) and _due_time(eta) - datetime.now(UTC) > CLOCK_DIFFERENCE_MAX:
            headers["eta"] = None


def task_key(task_id: object) -> str:
    """Return a task's id as a message key, or an empty string if the id is too long to be a key."""
    return str(task_id) if len(str(task_id).encode()) <= KEY_BYTES_MAX else ""
