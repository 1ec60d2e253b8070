"""Checksums on stored values, so that any corruption is detected when a value is read.

    stored value = crc32 u32 little-endian | value

The checksum also covers the key, which detects a value that is stored under the wrong key.
"""

from __future__ import annotations

import struct

from isal.isal_zlib import crc32

from trimaran.storage.base.protocols import DamageError

_CRC = struct.Struct("<I")


def add_checksum(key: bytes, value: bytes) -> bytes:
    """Prefix the value that will be stored under `key` with its checksum."""
    return _CRC.pack(crc32(value, crc32(key))) + value


def check_value(key: bytes, stored: memoryview) -> bytes:
    """Verify the bytes stored under `key` and return a copy of the value. Raises `DamageError` on a mismatch."""
    value = bytes(stored[4:])
    if len(stored) < 4 or _CRC.unpack_from(stored)[0] != crc32(value, crc32(key)):
        raise DamageError(f"the value of {key!r} does not match its checksum")
    return value
