"""A write-back cache of the state's recent records.

Consecutive log entries read and write mostly the same few records. The cache decodes each of them once, and writes only
its last value. Encrypting and writing hundreds of records in one loop is also several times cheaper than doing so one
at a time, between the steps of the rules.

The cache adds no risk of loss: the database, too, keeps changes only from the next checkpoint on.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping

CACHE_BYTES = 64 * 1024
"""The cache is written back and emptied after this many bytes have entered it. That takes about 2 ms at most."""
RECORD_BYTES = 128
"""What a record counts as, in addition to its value."""


class RecordCache(dict[bytes, bytes | None]):
    """Maps a key to its value, or to None if it has no record. A key that is not cached is loaded on access."""

    def __init__(self, load: Callable[[bytes], bytes | None], write: Callable[[Mapping[bytes, bytes]], None]) -> None:
        self._load = load
        self._write = write
        self._bytes_left = CACHE_BYTES
        self._unwritten: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        """The changed records, by the first byte of their key."""

    def __missing__(self, key: bytes) -> bytes | None:
        value = self[key] = self._load(key)
        self._bytes_left -= RECORD_BYTES + len(value or b"")
        if self._bytes_left < 0:
            self.empty()
        return value

    def put(self, key: bytes, value: bytes) -> bool:
        """Set the value of `key`. Return False if that replaces an unwritten value, and so adds no write."""
        unwritten = self._unwritten[key[0]]
        adds_write = key not in unwritten
        self[key] = unwritten[key] = value
        self._bytes_left -= RECORD_BYTES + len(value)
        if self._bytes_left < 0:
            self.empty()
        return adds_write

    def discard(self, key: bytes) -> bool:
        """Forget `key`. Return whether it had a value that the database lacks."""
        self.pop(key, None)
        return self._unwritten[key[0]].pop(key, None) is not None

    def write_back(self, prefix: bytes = b"") -> None:
        """Write at least the changed records whose keys begin with `prefix`."""
        for first_byte in prefix[:1] or list(self._unwritten):
            if records := self._unwritten.pop(first_byte, None):
                self._write(records)

    def empty(self) -> None:
        """Write all changed records, and forget everything."""
        self.write_back()
        self.clear()
        self._bytes_left = CACHE_BYTES
