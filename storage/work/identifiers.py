"""Stores the records whose keys are random: idempotency keys, and the dedup ids of queues and topics.

If such a record is stored under its own key, writing it changes a random page of the database, and so does deleting it.
From level 11 on, the record is *appended* instead: it is stored right after the previous one, so that dozens of records
share a page. An in-memory index (`storage.base.key_index`) finds it by its key.

While that index is full, new records are stored under their own keys, as at older levels. Where a record is stored
never changes the outcome of an operation.
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import APPENDED_IDS_LEVEL
from trimaran.storage.limits import APPENDED_IDS_MAX, APPENDED_LONG_IDS_MAX, KEY_WINDOW_MS
from trimaran.storage.work.unit_of_work import UnitOfWork


def get(state: State, key: bytes) -> bytes | None:
    """Return the record of `key`, whether it was appended or stored under its own key. Return None if there is none."""
    for stored in state.key_index.candidates(key):
        if (found := state.get(stored)) is not None:
            return found
    return state.get(key)


def add(work: UnitOfWork, key: bytes, record: bytes, window_ms: int) -> None:
    """Store a record for `key`, which must not have one yet. The caller will delete it after about `window_ms`."""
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
