"""Stores the records of random identifiers: idempotency keys, and the dedup ids of queues and topics.

Under its own key, such a record changes a random page of the database, and another when it expires. From level 11 it is
*appended* instead: stored behind the previous one, so that dozens share a page, and found through an index in memory
(`storage.base.key_index`). While that index is full, new records are stored under their own keys, as at older levels.
The place of a record never changes an outcome.
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import APPENDED_IDS_LEVEL
from trimaran.storage.limits import APPENDED_IDS_MAX, APPENDED_LONG_IDS_MAX, KEY_WINDOW_MS
from trimaran.storage.work.unit_of_work import UnitOfWork


def get(state: State, key: bytes) -> bytes | None:
    """Return the record of `key`, or None."""
    for stored in state.key_index.candidates(key):
        if (found := state.get(stored)) is not None:
            return found
    return state.get(key)


def add(work: UnitOfWork, key: bytes, record: bytes, window_ms: int) -> None:
    """Store the record of a key that has none. The caller deletes it after about `window_ms`."""
    count_max = APPENDED_IDS_MAX if window_ms <= KEY_WINDOW_MS else APPENDED_LONG_IDS_MAX
    if work.level >= APPENDED_IDS_LEVEL and work.state.key_index.count < count_max:
        key = APPENDED + keys.u64(work.next_position) + key
        work.next_position += 1
    work.state.put(key, record)


def delete(state: State, key: bytes) -> None:
    """Delete the record of `key`. A missing record is not an error."""
    index = state.key_index
    count = index.count
    for stored in index.candidates(key):
        state.delete(stored)
    if index.count == count:
        state.delete(key)
