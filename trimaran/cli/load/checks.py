"""Finds the messages that a queue would refuse or discard, before any is sent."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from hashlib import blake2b
from typing import Any

import msgspec

from trimaran.api.input.queue_settings import large_body_remedy
from trimaran.cli.load.formats import Row
from trimaran.cli.load.options import LoadOptions, flag_of
from trimaran.cli.load.source import BadInput
from trimaran.storage.limits import DEDUP_BYTES_MAX, GROUP_BYTES_MAX, KEY_BYTES_MAX

_BYTES_MAX = {"group": GROUP_BYTES_MAX, "key": KEY_BYTES_MAX, "dedup_id": DEDUP_BYTES_MAX}


class DoesNotFit(BadInput):
    """The file is valid, but exceeds a limit of this queue."""


def checked(rows: Iterable[Row], settings: dict[str, Any], options: LoadOptions) -> Iterator[Row]:
    """Pass the rows on. Raises `BadInput` at the first that cannot be stored in a queue with these settings."""
    shared = options.shared
    is_unique = "unique" in shared
    one_id_flag = "--dedup-id" if "dedup_id" in shared else "--unique" if is_unique and "key" in shared else ""
    with closing(_Identities()) as identities:
        for count, (number, message) in enumerate(rows, 1):
            if one_id_flag and count > 1:
                remedy = "Omit it, or take each row's own from a column, with --dedup-id-from or --key-from"
                raise BadInput(f"{one_id_flag} would make every line a duplicate of the first", remedy)
            _check_message(number, message, settings)
            if "dedup_id" in options.columns:
                scope = message.get("group", "") if settings["dedup_scope"] == "group" else ""
                identities.add(number, message, "dedup_id", scope)
            if is_unique:
                if "key" not in message:
                    raise BadInput(f"line {number} has no key, which --unique needs", "Add --key-from")
                identities.add(number, message, "key")
            yield number, message


def body_bytes(message: dict[str, Any]) -> int:
    """Return the size of a message's body."""
    return len(message["body"].encode()) if "body" in message else len(message["body_base64"].rstrip("=")) * 3 // 4


def _check_message(number: int, message: dict[str, Any], settings: dict[str, Any]) -> None:
    size = body_bytes(message)
    if size > (limit := settings["body_bytes_max"]):
        cause = f"line {number} has {size:,} bytes, and body_bytes_max is {limit:,}"
        raise DoesNotFit(cause, large_body_remedy(limit, size))
    for option, limit in _BYTES_MAX.items():
        if option in message and (size := len(message[option].encode())) > limit:
            raise BadInput(f"the {option} of line {number} has {size:,} bytes", f"Shorten it to {limit} bytes")
    for option, is_required in (("group", settings["fifo"]), ("dedup_id", settings["dedup_by"] == "required_id")):
        if is_required and option not in message:
            flag = flag_of(option)
            raise BadInput(f"line {number} has no {option}, which this queue requires", f"Add {flag}-from or {flag}")
    if message.get("priority") and any(map(settings.get, ("fifo", "fair", "group_concurrency_max", "group_rate"))):
        remedy = "Omit --priority, or give --priority 0 to override a listing's"
        raise BadInput(f"the message in line {number} has a priority, which a queue with groups refuses", remedy)


class _Identities:
    """The dedup ids and unique keys so far. They are kept in a temporary database, so that memory stays flat."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE seen (identity TEXT PRIMARY KEY, content BLOB, line INT) WITHOUT ROWID")

    def add(self, number: int, message: dict[str, Any], option: str, scope: str = "") -> None:
        """Raise `BadInput` if an earlier, different message has the same value for `option`."""
        identity = repr((option, scope, message[option]))
        content = blake2b(msgspec.json.encode(message), digest_size=8).digest()
        if self._database.execute("INSERT OR IGNORE INTO seen VALUES (?, ?, ?)", (identity, content, number)).rowcount:
            return
        query = "SELECT line FROM seen WHERE identity = ? AND content != ?"
        if first := self._database.execute(query, (identity, content)).fetchone():
            cause = f"lines {first[0]} and {number} differ, but have the same {option} {message[option]!r}"
            raise BadInput(cause, "The queue would discard the later one. Delete one, or choose another column")

    def close(self) -> None:
        """Delete the database."""
        self._database.close()
