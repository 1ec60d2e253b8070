"""The start of a message's latest failed response. It is the message's note, encrypted with the seal key."""

from __future__ import annotations

import base64
import time

import msgspec

from trimaran.api.access.sealing import SealError, SealFile
from trimaran.api.push.responses import Result

PREFIX = "push response, encrypted: "


class FailedResponse(msgspec.Struct, frozen=True):
    """It is stored as encrypted JSON, so never rename a field."""

    at_ms: int
    status: int
    body: str


def seal_response(seal_file: SealFile, queue: str, message_id: int, result: Result) -> str:
    """Return the note for a result; empty if it has no excerpt, or if the seal key is missing."""
    if not result.excerpt:
        return ""
    response = FailedResponse(time.time_ns() // 1_000_000, result.status or 0, result.excerpt)
    try:
        sealed = seal_file.sealer().seal(_subject(queue, message_id), msgspec.json.encode(response).decode())
    except SealError:
        return ""
    return PREFIX + base64.b64encode(sealed).decode()


def open_response(seal_file: SealFile, queue: str, message_id: int, note: str) -> FailedResponse | None:
    """Decrypt a note. Return None unless a pusher with this node's seal key has written it for this message."""
    if not note.startswith(PREFIX):
        return None
    try:
        text = seal_file.sealer().open(_subject(queue, message_id), base64.b64decode(note.removeprefix(PREFIX)))
    except (SealError, ValueError):
        return None
    return msgspec.json.decode(text, type=FailedResponse)


def _subject(queue: str, message_id: int) -> str:
    return f"push response {queue} {message_id}"
