"""An in-memory index that finds an *appended record* by its key.

Idempotency keys and dedup ids are stored in order of arrival (`storage.work.identifiers`). Their key in the state, the
*stored key*, therefore begins with a position, which a lookup does not know:

    ~ POSITION KEY      the record of KEY; POSITION has eight bytes

The index is not stored. A store builds it from the state after opening, and updates it at every write.

The index is a hash table. Each record takes a *slot* of twelve bytes in a bucket: four bytes of its key's hash, and its
position. Python's hash differs between processes, so a client cannot choose keys that all fall into one bucket.
Replicas still agree, because the index only suggests stored keys, which the caller then looks up in the state.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterable

APPENDED = b"~"
"""The first byte of every appended record's stored key. It sorts after all other key prefixes."""

_BUCKETS = 1 << 14
_SLOT_HASH = struct.Struct("<i")
_SLOT = struct.Struct("<i8s")


class KeyIndex:
    """Maps the key of an appended record to its stored key, which consists of `APPENDED`, a position and that key."""

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)
        self.count = 0
        """The number of indexed records. It is the same on every replica, so rules may depend on it."""

    def add(self, stored_keys: Iterable[bytes]) -> None:
        """Index the records with these stored keys. They must not be in the index yet."""
        for stored in stored_keys:
            code = hash(stored[9:])
            self._buckets[code % _BUCKETS] += _SLOT.pack(code >> 32, stored[1:9])
            self.count += 1

    def remove(self, stored: bytes) -> None:
        """Remove the record with this stored key. The search is short, because the oldest record usually goes first."""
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
        """Empty the index to free its memory. A closed store may still be referenced while the next store opens."""
        self._buckets.clear()

    def candidates(self, key: bytes) -> list[bytes]:
        """Return the stored keys that the record of `key` may have. A hash collision can add some that do not exist."""
        code = hash(key)
        bucket = self._buckets.get(code % _BUCKETS, b"")
        slot_hash = _SLOT_HASH.pack(code >> 32)
        found = []
        at = bucket.find(slot_hash)
        while at >= 0:
            if not at % _SLOT.size:
                found.append(APPENDED + bucket[at + _SLOT_HASH.size : at + _SLOT.size] + key)
            at = bucket.find(slot_hash, at + 1)
        return found
