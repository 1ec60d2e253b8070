"""Checksums in front of stored values: whatever the disk changed is found when it is read.

    stored value = crc32 u32 | value
    stored entry = term u64 | crc32 u32 | payload

All little-endian. A checksum covers the key too (of an entry: its index and term), so that a value under the wrong key
is found as well.
"""

from __future__ import annotations

import struct

from isal.isal_zlib import crc32

from trimaran.storage.base.protocols import DamageError
from trimaran.storage.keys import u64

_CRC = struct.Struct("<I")
_ENTRY = struct.Struct("<QI")

ENTRY_HEADER_BYTES = _ENTRY.size
"""Bytes in front of the payload of a stored entry: its term and checksum."""


def add_checksum(key: bytes, value: bytes) -> bytes:
    """Put its checksum in front of the value that is stored under `key`."""
    return _CRC.pack(crc32(value, crc32(key))) + value


def check_value(key: bytes, stored: memoryview) -> bytes:
    """Copy the value out of what is stored under `key`. Raises `DamageError` when it does not match its checksum."""
    value = bytes(stored[4:])
    if len(stored) < 4 or _CRC.unpack_from(stored)[0] != crc32(value, crc32(key)):
        raise DamageError(f"the value of {key!r} does not match its checksum")
    return value


def add_entry_checksum(index: int, term: int, payload: bytes) -> bytes:
    """Put term and checksum in front of the journal entry that is stored under `index`."""
    return b"".join((_ENTRY.pack(term, _entry_crc(index, term, payload)), payload))


def check_entry(index: int, stored: memoryview) -> tuple[int, memoryview]:
    """Read term and payload of what is stored under `index`. Raises `DamageError` when it does not match."""
    payload = stored[_ENTRY.size :]
    if len(stored) >= _ENTRY.size:
        term, crc = _ENTRY.unpack_from(stored)
        if crc == _entry_crc(index, term, payload):
            return term, payload
    raise DamageError(f"journal entry {index} does not match its checksum")


def entry_header(stored: bytes | memoryview) -> bytes:
    """Cut out the header of a stored entry: its term and checksum."""
    return bytes(stored[:ENTRY_HEADER_BYTES])


def _entry_crc(index: int, term: int, payload: bytes | memoryview) -> int:
    return crc32(payload, crc32(u64(index) + u64(term)))
