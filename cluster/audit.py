"""The audit log of a node: what its gateways were asked to change, by whom, from where, and whether it was refused.

It is a file of JSON lines, which any tool can read and ship elsewhere, and it is no part of the replicated state: so
refusals are in it as well, and it can be written and read without a majority.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

KEPT = 1000
"""Records that are kept in memory for those who ask: the file has more."""
FILE_BYTES_MAX = 16 * 1024 * 1024
"""A file that is larger takes the place of the one before: some 100,000 records are in both."""

_log = structlog.get_logger()


class ChangeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change that was asked for. `times` is how often within a moment."""

    at_ms: int
    node: str
    key: str
    """The access key; empty as long as there are none."""
    address: str
    what: str
    on: str
    """The names of what was to be changed."""
    status: int
    """The answer's HTTP status."""
    refusal: str = ""
    """The kind of problem that was answered."""
    times: int = 1


class AuditLog:
    """The log of one node. Without a `path` it is in memory alone."""

    def __init__(self, path: Path | None) -> None:
        """Read the latest records of an earlier life."""
        self._path = path
        self._latest: deque[ChangeRecord] = deque(maxlen=KEPT)
        self._is_torn = False
        """Whether the last line is of a life that ended while it was written."""
        if path is not None and path.exists():
            decoder = msgspec.json.Decoder(ChangeRecord)
            with path.open("rb") as file:
                for line in deque(file, KEPT):
                    with suppress(msgspec.DecodeError):
                        self._latest.append(decoder.decode(line))
                    self._is_torn = not line.endswith(b"\n")

    def append(self, records: Iterable[ChangeRecord]) -> None:
        """Add records. They are written, and not synced: a power cut may take the last seconds."""
        records = list(records)
        self._latest.extend(records)
        if self._path is None or not records:
            return
        try:
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "ab") as file:
                file.write(b"\n" if self._is_torn else b"")
                file.write(b"".join(msgspec.json.encode(record) + b"\n" for record in records))
                self._is_torn, is_full = False, file.tell() > FILE_BYTES_MAX
            if is_full:
                self._path.replace(self._path.with_suffix(".old"))
        except OSError as error:
            _log.error("changes cannot be written to the audit log", file=str(self._path), cause=error.strerror)

    def latest(self, limit: int) -> list[ChangeRecord]:
        """The latest records, the newest first."""
        return [record for record, _ in zip(reversed(self._latest), range(limit), strict=False)]
