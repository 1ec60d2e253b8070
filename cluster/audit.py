"""A node's audit log, which records each change that a client has requested, even if it was refused.

A record names the access key, the client's address and the result. The log is a file of JSON lines, so that any tool
can read or ship it. The log is not part of the replicated state. It can therefore include refused requests, and it can
be written and read while the cluster has no majority.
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
"""Number of recent records that are kept in memory for queries. The file holds more."""
FILE_BYTES_MAX = 16 * 1024 * 1024
"""Size at which the file is rotated. The current and the previous file together hold about 100,000 records."""

_log = structlog.get_logger()


class Detail(msgspec.Struct, frozen=True, omit_defaults=True):
    """A value that a request has changed. `old` is None if the value is new or unknown, and `new` if it was removed."""

    name: str
    old: str | None = None
    new: str | None = None


class ChangeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A requested change. `times` counts identical requests in quick succession."""

    at_ms: int
    node: str
    key: str
    """The access key of the request; empty while the cluster has no access keys."""
    address: str
    what: str
    on: str
    """The names of the resources that the request was to change."""
    status: int
    """The HTTP status of the response."""
    refusal: str = ""
    """The problem type of the response, if the request was refused."""
    times: int = 1
    key_note: str = ""
    """The note of the access key, which stays readable after the key is revoked."""
    details: tuple[Detail, ...] = ()
    holder: str = ""
    """The person or workload, if the request had a temporary key."""


class AuditLog:
    """The audit log of one node. Without a `path` it is kept only in memory."""

    def __init__(self, path: Path | None) -> None:
        """Load the latest records from the file, if it exists."""
        self._path = path
        self._latest: deque[ChangeRecord] = deque(maxlen=KEPT)
        self._is_torn = False
        """Whether the file ends in a partial line, left by a crash during a write."""
        if path is not None and path.exists():
            decoder = msgspec.json.Decoder(ChangeRecord)
            with path.open("rb") as file:
                for line in deque(file, KEPT):
                    with suppress(msgspec.DecodeError):
                        self._latest.append(decoder.decode(line))
                    self._is_torn = not line.endswith(b"\n")

    def append(self, records: Iterable[ChangeRecord]) -> None:
        """Append records. The file is not synced, so a power failure may lose the last few seconds."""
        records = list(records)
        self._latest.extend(records)
        if self._path is None or not records:
            return
        try:
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "ab") as file:
                file.write(b"\n" if self._is_torn else b"")
                file.write(b"".join(msgspec.json.encode(record) + b"\n" for record in records))
                self._is_torn = False
                is_full = file.tell() > FILE_BYTES_MAX
            if is_full:
                self._path.replace(self._path.with_suffix(".old"))
        except OSError as error:
            _log.error("cannot write to the audit log", file=str(self._path), cause=error.strerror)

    def latest(self, limit: int) -> list[ChangeRecord]:
        """Return up to `limit` records, newest first."""
        return [record for record, _ in zip(reversed(self._latest), range(limit), strict=False)]
