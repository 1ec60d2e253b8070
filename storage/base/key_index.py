"""An index in memory that finds the records that are stored in order of arrival (`storage.work.identifiers`).

    ~ POSITION KEY      the record of KEY; POSITION has eight bytes

A store builds the index after it opens, and updates it at every write, so it depends on the state alone. A record takes
one *slot* of twelve bytes in a bucket: four bytes of its key's hash, and its position. Python's hash differs between
processes, so clients cannot aim their keys at one bucket. No result depends on the hash, because a match is only a
candidate, which the caller looks up in the state.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterable

APPENDED = b"~"
"""The prefix of the indexed records. It sorts after every other prefix."""

_BUCKETS = 1 << 14
_TAG = struct.Struct("<i")
_SLOT = struct.Struct("<i8s")


class KeyIndex:
    """Maps each KEY to the *stored key* of its record, which also has the prefix and the position."""

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)
        self.count = 0
        """The number of records. It is the same on every replica, so rules may depend on it."""

    def add(self, stored_keys: Iterable[bytes]) -> None:
        """Add new records."""
        for stored in stored_keys:
            code = hash(stored[9:])
            self._buckets[code % _BUCKETS] += _SLOT.pack(code >> 32, stored[1:9])
            self.count += 1

    def remove(self, stored: bytes) -> None:
        """Remove a record. It is usually the oldest, and so the first in its bucket."""
        code = hash(stored[9:])
        bucket = self._buckets[code % _BUCKETS]
        slot = _SLOT.pack(code >> 32, stored[1:9])
        at = bucket.find(slot)
        while at > 0 and at % _SLOT.size:
            at = bucket.find(slot, at + 1)
        assert at >= 0, "every appended record has a slot"
        del bucket[at : at + _SLOT.size]
        self.count -= 1

    def clear(self) -> None:
        """Free the memory of a closed store, which may still be referenced while its successor opens."""
        self._buckets.clear()

    def candidates(self, key: bytes) -> list[bytes]:
        """Return the stored keys under which the record of `key` may be."""
        code = hash(key)
        bucket = self._buckets.get(code % _BUCKETS, b"")
        tag = _TAG.pack(code >> 32)
        found = []
        at = bucket.find(tag)
        while at >= 0:
            if not at % _SLOT.size:
                found.append(APPENDED + bucket[at + _TAG.size : at + _SLOT.size] + key)
            at = bucket.find(tag, at + 1)
        return found
