"""Conversion between a framework's serialized bytes, and message bodies and notes."""

from base64 import b64decode, b64encode
from typing import Any

from trimaran.client.codec import Unlabelled
from trimaran.client.messages import NOTE_BYTES_MAX, BaseMessage

BASE64 = "base64:"
"""The prefix of a note that holds binary data. JSON never starts with it."""
HISTORY_S = 24 * 3600
"""How long a queue without the setting `history_ms` keeps a result."""


class ResultNotStored(ValueError):
    """A task succeeded, but its result or a part of it is too large or cannot be serialized."""


def to_body(data: bytes) -> str | bytes:
    """Return text if the data is UTF-8, so that it is readable in the queue, and otherwise the bytes."""
    try:
        return Unlabelled(data.decode())
    except UnicodeDecodeError:
        return data


def from_body(message: BaseMessage[Any]) -> bytes:
    """Return the data that was passed to `to_body`."""
    body: str | bytes = message.raw["body"]
    return body.encode() if isinstance(body, str) else body


def to_note(data: bytes) -> str:
    """Return a serialized result as a note, which must be text. Raises `ValueError` if it is too large."""
    note = to_body(data)
    size = len(data)
    if isinstance(note, bytes) or note.startswith(BASE64):
        note = BASE64 + b64encode(data).decode()
        size = len(note)
    if size > NOTE_BYTES_MAX:
        raise ValueError(f"it has {size:,} bytes, and the limit is {NOTE_BYTES_MAX:,}")
    return str(note)  # A note is sent as it is, so it must not be an `Unlabelled`.


def from_note(note: str) -> bytes:
    """Return the data that was passed to `to_note`."""
    return b64decode(note.removeprefix(BASE64)) if note.startswith(BASE64) else note.encode()


def not_stored(cause: Exception) -> ResultNotStored:
    """Return the error that a caller gets instead of the result."""
    return ResultNotStored(
        f"the task succeeded, but its result could not be stored: {cause!s:.1000}. "
        "Return a smaller or simpler value, or use another result backend"
    )
