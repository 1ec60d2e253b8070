"""Collects log entries, and uploads them as the objects of a log point."""

from __future__ import annotations

import msgspec

from trimaran.cluster.backup.catalog import OBJECT_BYTES, Catalog, Point, Uploads
from trimaran.storage.operations.entry import ENTRY_HEADER, ENTRY_KIND


class LogTail:
    """The entries after the point `previous`, which become the next point."""

    def __init__(self, catalog: Catalog, previous: Point) -> None:
        self.previous = previous
        self.index, self.term, self.at_ms = previous.shards[0].index, previous.shards[0].term, previous.at_ms
        self._uploads = Uploads(catalog, previous.number + 1)
        self._paths: list[str] = []
        self._entries: list[tuple[int, bytes]] = []
        self._bytes = 0

    def add(self, entries: list[tuple[int, bytes]]) -> None:
        """Append the next entries."""
        for term, payload in entries:
            self._entries.append((term, payload))
            self.index, self.term, self._bytes = self.index + 1, term, self._bytes + len(payload)
            if payload[0] == ENTRY_KIND:
                self.at_ms = max(self.at_ms, ENTRY_HEADER.unpack_from(payload)[1])
        if self._bytes >= OBJECT_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._entries:
            first = self.index + 1 - len(self._entries)
            self._paths.append(self._uploads.add("log", msgspec.msgpack.encode(self._entries), first, self.index))
            self._entries, self._bytes = [], 0

    def finish(self, writer: str) -> Point | None:
        """Upload the rest, and return the new point's manifest, or None if there were no entries."""
        self._flush()
        if not self._paths:
            return None
        stored = self._uploads.finish()
        log = [stored[path] for path in self._paths]
        shard = msgspec.structs.replace(self.previous.shards[0], log=log, index=self.index, term=self.term)
        return msgspec.structs.replace(
            self.previous,
            number=self.previous.number + 1,
            at_ms=self.at_ms,
            writer=writer,
            added_bytes=sum(ref.size for ref in log),
            shards=[shard],
        )
