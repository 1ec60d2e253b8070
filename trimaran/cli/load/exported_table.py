"""Writes messages as the table that `send --file` made them from, in a form that survives a spreadsheet."""

import csv
import re
from collections.abc import Iterable
from typing import IO

import msgspec

from trimaran.api.responses import ListedOut
from trimaran.cli.terminal.output import CommandError

REASON_COLUMN = "trimaran_reason"
"""The last column of an exported table. It tells a load that the cells are protected, and is not sent."""
_NEEDS_PROTECTION = r"'*(?:[\t\n]|\s*[-=+@\uff0d\uff1d\uff0b\uff20]|0\d+\Z|\d{16,}\Z)"
"""A formula, or a number that would lose digits. Apostrophes before it get one more, so that the load can undo that."""
_is_unsafe = re.compile(_NEEDS_PROTECTION).match
_is_protected = re.compile(f"'{_NEEDS_PROTECTION}").match
_decode_row = msgspec.json.Decoder(dict[str, str]).decode


def is_reason_column(name: str) -> bool:
    """Whether a column is `REASON_COLUMN`, also after someone has tidied its spelling."""
    return name.strip().lower().replace(" ", "_") == REASON_COLUMN


def unprotected(cell: str) -> str:
    """Return the value of a cell of an exported table."""
    return cell[1:] if _is_protected(cell) else cell


def write_table(messages: Iterable[ListedOut], file: IO[str]) -> None:
    """Write a header, and a row for each message. Raises `CommandError` if a load would not restore every body."""
    writer = csv.writer(file, quoting=csv.QUOTE_ALL)
    columns: dict[str, None] = {}
    for message in messages:
        row = _row_of(message)
        if not columns:
            columns = dict.fromkeys(sorted(row, key=bool))  # Only the first column may lack a name.
            writer.writerow(map(_protected, [*columns, REASON_COLUMN]))
        if row.keys() != columns.keys():
            raise CommandError(
                f"message {message['message_id']} has other columns than the messages before it.\n"
                "Select the rows of one table, for example with --source, or list them with --json."
            )
        reason = message["dead"]["reason"] if "dead" in message else message.get("last_error")
        # A load skips an empty row, so the last cell is never empty.
        writer.writerow(map(_protected, [*map(row.__getitem__, columns), (reason or "").strip() or message["state"]]))


def _row_of(message: ListedOut) -> dict[str, str]:
    try:
        row = _decode_row(message.get("body", ""))
    except msgspec.DecodeError:
        row = {}
    is_altered = any(name != name.strip() or {"\r", "\0"} & {*name, *cell} for name, cell in row.items())
    if is_altered or not row or any(map(is_reason_column, row)):
        raise CommandError(
            f"message {message['message_id']} is not a row as send --format csv makes it: a JSON object of texts.\n"
            "List the messages with --json."
        )
    return row


def _protected(cell: str) -> str:
    return f"'{cell}" if _is_unsafe(cell) else cell
