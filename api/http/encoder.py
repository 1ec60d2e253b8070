"""Large answers in JSON, put together and sent a piece at a time, so that others are served meanwhile.

Line feeds take three times as long as letters, and control characters six times, in time and room.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec
from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload

CHUNK_SIZE = 512 * 1024
"""Characters, or bytes of JSON, that are made at once: 8 ms at worst."""
LONG_TEXT = 4096
"""Characters of a text that is encoded by itself: a message has up to 64 attributes beside its body."""


class ChunkedJson(Payload):
    """A body of which no whole is made."""

    def __init__(self, chunks: list[bytes]) -> None:
        super().__init__(chunks, content_type="application/json")
        self._size = sum(map(len, chunks))

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        """All of it as a text."""
        return b"".join(self._value).decode(encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        """Send it, as fast as it is read."""
        for chunk in self._value:
            await writer.write(chunk)


async def encode_list(
    name: str, documents: Iterable[dict[str, Any]], extra: Mapping[str, Any] | None = None
) -> ChunkedJson:
    """An answer that has a list of this name, and `extra` members."""
    chunks, pending, size = list[bytes](), list[bytes](), 0
    before = b"{" + msgspec.json.encode(name) + b":["
    for document in documents:
        encoded = await encode_document(document)
        pending += (before, encoded)
        before, size = b",", size + len(encoded)
        if size >= CHUNK_SIZE:
            chunks.append(b"".join(pending))
            pending, size = [], 0
            await asyncio.sleep(0)
    if before != b",":  # there is none
        pending.append(before)
    end = b"]," + msgspec.json.encode(extra)[1:] if extra else b"]}"
    return ChunkedJson([*chunks, b"".join([*pending, end])])


async def encode_document(document: dict[str, Any]) -> bytes:
    """A message, or what has one, in JSON."""
    since_yield = 0
    for parent, name, text in list(_long_texts(document)):
        encoded = [b'"']
        for start in range(0, len(text), CHUNK_SIZE):
            encoded.append(msgspec.json.encode(text[start : start + CHUNK_SIZE])[1:-1])
            since_yield += len(encoded[-1])
            if since_yield >= CHUNK_SIZE:
                since_yield = 0
                await asyncio.sleep(0)
        parent[name] = msgspec.Raw(b"".join([*encoded, b'"']))
    return msgspec.json.encode(document)


def _long_texts(document: dict[str, Any]) -> Iterator[tuple[dict[str, Any], str, str]]:
    """Where texts stand that are encoded by themselves."""
    for name, value in document.items():
        if type(value) is str and len(value) >= LONG_TEXT:
            yield document, name, value
        elif type(value) is dict:
            yield from _long_texts(value)
