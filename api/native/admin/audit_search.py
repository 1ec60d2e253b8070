"""Filters and pages the audit records of all nodes."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from trimaran.api.http.meter import ABANDONED
from trimaran.api.http.problem import invalid
from trimaran.cluster.audit import ChangeRecord

AuditOutcome = Literal["done", "refused", "unknown"]
_CURSOR = re.compile(r"([0-9]{1,19})\.([0-9a-f]{16})\.([0-9]{1,9})\.(.*)")


def outcome_of(record: ChangeRecord) -> AuditOutcome:
    """Return whether an audited request was done or refused, or whether its outcome is unknown."""
    if record.status >= ABANDONED:
        return "unknown"
    return "refused" if record.refusal else "done"


class AuditFilter(NamedTuple):
    """The filters of an audit search. Texts match as substrings, ignoring case. An empty filter matches all records."""

    contains: str = ""
    key: str = ""
    action: str = ""
    resource: str = ""
    outcome: str = ""

    def matches(self, record: ChangeRecord) -> bool:
        """Whether a record meets all conditions."""
        if self.outcome and self.outcome != outcome_of(record):
            return False
        key = (record.key, record.key_note, record.holder)
        actions = _names_of(record.what)
        if not (_is_in_any(self.key, *key) and _is_in_any(self.resource, record.on)):
            return False
        if not _is_in_any(self.action.replace(" ", ""), *(name.replace(" ", "") for name in actions)):
            return False
        if not self.contains:
            return True
        headings = [f"{name} {record.on}" for name in actions]
        details = [text or "" for each in record.details for text in (each.name, each.old, each.new)]
        return _is_in_any(self.contains, *key, *headings, record.refusal, record.address, record.node, *details)


def _names_of(action: str) -> tuple[str, str]:
    """Return an action's name in the audit log, and its name in the console. A user may search for either name."""
    return action, action.replace("cancel message", "delete message")


def _is_in_any(wanted: str, *texts: str) -> bool:
    return not wanted or any(wanted.casefold() in text.casefold() for text in texts)


class Cursor(NamedTuple):
    """Points to the first audit record of a page. It holds the record's time, node and digest.

    Records have no ids, and an offset would not work, because each new record shifts all others.
    """

    at_ms: int
    digest: str
    earlier_copies: int
    """The number of older records that are identical to the record at this cursor. Identical records have the same
    digest, so this number is needed to tell them apart.
    """
    node: str

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Read the text of a cursor. Raises `Problem`."""
        found = _CURSOR.fullmatch(text)
        if found is None:
            raise invalid("start", "this is not a position in the audit log", "Use the previous page's next.")
        return cls(int(found[1]), found[2], int(found[3]), found[4])


class AuditPage(NamedTuple):
    """One page of matching audit records, newest first. `next` is the start of the next page, or None at the end."""

    records: list[ChangeRecord]
    next: Cursor | None


def find_page(records: Sequence[ChangeRecord], wanted: AuditFilter, start: Cursor | None, limit: int) -> AuditPage:
    """Return up to `limit` records that match `wanted`, beginning at the cursor `start`.

    `records` has the records of all nodes. The records of any one node must be ordered newest first.
    """
    ordered = sorted(records, key=_sort_key)
    found: list[ChangeRecord] = []
    for position in range(0 if start is None else _position_of(ordered, start), len(ordered)):
        record = ordered[position]
        if not wanted.matches(record):
            continue
        if len(found) == limit:
            earlier_copies = ordered[position + 1 :].count(record)
            return AuditPage(found, Cursor(record.at_ms, _digest(record), earlier_copies, record.node))
        found.append(record)
    return AuditPage(found, None)


def _sort_key(record: ChangeRecord | Cursor) -> tuple[int, str]:
    return -record.at_ms, record.node


def _position_of(ordered: list[ChangeRecord], cursor: Cursor) -> int:
    """Return the position in `ordered` at which the cursor's page begins.

    If the cursor's record has been deleted from its node's log, the page begins with the next record of another node.
    No records of the cursor's node are skipped: a node deletes its oldest records first, so the older ones are gone
    too.
    """
    same_second = [position for position, record in enumerate(ordered) if _sort_key(record) == _sort_key(cursor)]
    copies = [position for position in same_second if _digest(ordered[position]) == cursor.digest]
    if copies:
        return copies[max(0, len(copies) - 1 - cursor.earlier_copies)]
    return sum(_sort_key(record) <= _sort_key(cursor) for record in ordered)


def _digest(record: ChangeRecord) -> str:
    """Hash an audit record, so that a cursor can identify the record.

    The access key's note is left out of the hash, because the note may be edited between the requests for two pages.
    """
    encoded = msgspec.json.encode(msgspec.structs.replace(record, key_note=""))
    return hashlib.blake2b(encoded, digest_size=8).hexdigest()
