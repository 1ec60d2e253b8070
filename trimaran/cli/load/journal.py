"""Records how far a load has come, so that a later run can continue it."""

import os
import sqlite3
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from zlib import crc32

import msgspec

from trimaran.api.responses import QueueOut
from trimaran.cli.load.spool import Entry
from trimaran.cli.terminal.output import CommandError


class Unconfirmed(msgspec.Struct, frozen=True):
    """A batch that was sent, or is about to be, and has no response yet."""

    count: int
    last_line: int
    checksum: int
    """Of all messages up to the batch's end."""
    idempotency_key: str
    sent_s: float
    sender: str
    """The id of the access key. An idempotency key is valid only for that key."""


class Position(msgspec.Struct, frozen=True):
    """The state of a load. It is replaced as a whole, so that an interrupt finds it consistent."""

    from_line: int | None
    """The `--from-line` with which the load began."""
    lost: int = msgspec.field(name="purged")
    """How many messages the queue had lost when the load began (`trimaran.common.balances`)."""
    last_id: int
    """The highest id that the queue is known to have assigned. An unconfirmed batch has higher ones."""
    count: int = 0
    """The number of confirmed messages, including duplicates."""
    duplicates: int = 0
    first_duplicate_line: int = 0
    last_line: int = 0
    checksum: int = 0
    unconfirmed: Unconfirmed | None = None


def checksum_of(entries: Iterable[Entry], checksum: int = 0) -> int:
    """Extend a checksum by these messages. Their line numbers do not count."""
    for entry in entries:
        checksum = crc32(entry.message, checksum)
    return checksum


class Journal:
    """The position of one input in one queue. SQLite provides atomic writes and a lock, on every operating system."""

    def __init__(self, queue: QueueOut, source_identity: str) -> None:
        """Open and lock the record. If that fails, `failure` says why, and nothing is recorded."""
        self.failure = ""
        self.is_busy = False
        """Whether another process has the lock."""
        self.found: Position | None = None
        """The position at which an earlier run stopped."""
        self._database: sqlite3.Connection | None = None
        # The time of creation distinguishes queues of one name, also in different clusters, whichever node is asked.
        name = sha256(repr((queue["queue"], queue["created"], source_identity)).encode()).hexdigest()[:24]
        try:
            folder = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "trimaran"
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._path = folder / f"send-{name}.db"
            self._database = sqlite3.connect(self._path, timeout=0, isolation_level=None)
            self._database.executescript(
                "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; CREATE TABLE IF NOT EXISTS load (position); COMMIT"
            )
            for (record,) in self._database.execute("SELECT position FROM load").fetchall():
                self.found = msgspec.json.decode(record, type=Position)
        except (OSError, RuntimeError, sqlite3.OperationalError) as error:
            self.failure = str(error)
            self.is_busy = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY
            self._disconnect()
        except sqlite3.DatabaseError, msgspec.DecodeError:
            self._disconnect()
            remedy = "Delete it, and choose where to continue with --from-line"
            raise CommandError(f"the position of an earlier send is unreadable: {self._path}. {remedy}") from None
        self._is_needed = self.found is not None

    def save(self, position: Position | None) -> None:
        """Replace the record durably. None means that there is nothing to continue. Raises `CommandError`."""
        if self._database is None:
            return
        try:
            if position is None:
                self._database.execute("DELETE FROM load")
            else:
                record = msgspec.json.encode(position)
                self._database.execute("REPLACE INTO load (rowid, position) VALUES (1, ?)", (record,))
        except sqlite3.Error as error:
            raise CommandError(f"the position cannot be written to {self._path}: {error}") from error
        self._is_needed = position is not None

    def close(self) -> None:
        """Release the lock, and delete the file unless it has a position."""
        if self._database is not None and not self._is_needed:
            with suppress(OSError):  # Windows keeps an open file, which is empty by now.
                self._path.unlink()
        self._disconnect()

    def _disconnect(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None
