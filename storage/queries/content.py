"""Finding messages of a queue by what is in them. There is no index: they are read, a few at a time."""

from __future__ import annotations

import json

from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage
from trimaran.storage.limits import ID_END, KEY_BYTES_MAX, fits
from trimaran.storage.lookup import find_queue, read_messages, segments_after, state_of
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import ContentFound, FoundMessage, SearchContent
from trimaran.storage.properties import decode_properties
from trimaran.storage.work.deliveries import fitting
from trimaran.storage.work.segments import message_sizes

LOOK_MESSAGES, LOOK_SEGMENTS, LOOK_BYTES = 500, 100, 256 * 1024
"""One look ends at the first of these: after a millisecond or two the replica goes on to serve."""
AROUND_BYTES = 60
"""So much before and after the text is quoted: about a line in all."""


def answer(state: State, query: SearchContent) -> ContentFound | Refused:
    """Answer with those of the next messages that contain the text."""
    if not (fits(query.text, KEY_BYTES_MAX) and 0 <= query.after < ID_END):
        return Refused(MALFORMED)
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    # Most bodies are JSON, in which "Zoë" may be written "Zo\u00eb".
    spellings = sorted({text.encode().lower() for text in (query.text, json.dumps(query.text)[1:-1])})
    found: list[FoundMessage] = []
    upto, looked, bytes_left = query.after, 0, LOOK_BYTES
    for number, (chunk_id, chunk, segment) in enumerate(segments_after(state, queue, query.after)):
        if number == LOOK_SEGMENTS or looked == LOOK_MESSAGES or bytes_left <= 0:
            return ContentFound(found, upto, False)
        first, end = max(segment.first, upto + 1 - chunk_id), segment.first + segment.count
        sizes = message_sizes(chunk, first, min(end - first, LOOK_MESSAGES - looked))
        count, taken_bytes = fitting(sizes, bytes_left, at_least=1)
        key = "" if chunk.extras is None else chunk.extras.key
        for message_id, message in enumerate(read_messages(state, chunk, first, first + count), chunk_id + first):
            if excerpt := _excerpt(_content(message, key), spellings):
                found.append(FoundMessage(queue.name, message_id, state_of(segment), chunk.sent_ms, "content", excerpt))
        upto, looked, bytes_left = chunk_id + first + count - 1, looked + count, bytes_left - taken_bytes
        if first + count < end:
            return ContentFound(found, upto, False)
    return ContentFound(found, upto, True)


def _content(message: StoredMessage, key: str) -> bytes:
    """Put the body, the key and each attribute on a line of its own."""
    lines = [bytes(message.body)]
    if key:
        lines.append(key.encode())
    for name, value in decode_properties(message.properties).attributes.items():
        lines.append(f"{name}=".encode() + (value if isinstance(value, bytes) else str(value).encode()))
    return b"\n".join(lines)


def _excerpt(content: bytes, spellings: list[bytes]) -> str:
    lowered = content.lower()
    for text in spellings:
        if (at := lowered.find(text)) >= 0:
            return content[max(0, at - AROUND_BYTES) : at + len(text) + AROUND_BYTES].decode(errors="ignore")
    return ""
