"""Records of formats 1 and 2, and what they are now.

Since format 2 messages have options, and queues rules for them: a chunk's blocks name runs of messages, no longer whole
blocks, and a ready mark is filed under its rank. Since format 3 blocks say where their messages lie, and under a log
entry each chunk is named that has its bodies there, with the entry's seal.

The same records in, the same bytes out: replicas compare the digests of their states.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import ROW_BYTES, table
from trimaran.storage.log.format import Seal, encode_fingerprint
from trimaran.storage.records import RANK_DEFAULT

_CHUNK, _ENTRY, _QUEUE, _READY = b"c", keys.ENTRIES, b"n", b"r"
_READY_BYTES = len(_READY + keys.chunk_subject(0, 0))
"""Size of the key of a ready mark of format 1."""

Record = tuple[bytes, bytes]
Entry = tuple[Seal, memoryview]
"""A log entry: its seal, and its payload."""


def convert(old: Iterator[Record], entry: Callable[[int], Entry]) -> Iterator[Record]:
    """Yield the records of a state as they are now. `entry` gets a log entry by its index. Raises `DamageError`."""
    for key, value in old:
        kind = key[:1]
        if kind == _CHUNK:
            number, chunk_id = keys.read_chunk_subject(key[1:])
            index, sent_ms, blocks, *rest = msgspec.msgpack.decode(value)
            seal, payload = entry(index)
            chunk = [index, sent_ms, [_block(block, payload) for block in blocks], *rest]
            yield key, records.encode(records.decode_chunk(msgspec.msgpack.encode(chunk)))
            yield keys.entry_key(index, number, chunk_id), encode_fingerprint(seal)
        elif kind == _QUEUE:
            yield key, records.encode(records.decode_queue(value))
        elif kind == _READY and len(key) == _READY_BYTES:
            yield keys.ready_key(*_ranked(key)), value
        elif kind != _ENTRY:
            yield key, value


def _ranked(key: bytes) -> tuple[int, int, int]:
    number, chunk_id = keys.read_chunk_subject(key[1:])
    return number, RANK_DEFAULT, chunk_id


def _block(old: list[int], payload: memoryview) -> tuple[int, ...]:
    offset, total, first, count = old if len(old) == 4 else (old[0], old[1], 0, old[1])
    try:
        rows = table(payload, total, offset)
    except struct.error:
        raise DamageError("a chunk names messages that are not where it says") from None
    sizes = [body + properties for body, properties in zip(rows[::3], rows[1::3], strict=True)]
    place = offset + ROW_BYTES * total + sum(sizes[:first])
    return offset, total, first, count, place, sum(sizes[first : first + count])
