"""Queries about access keys."""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.operations.access_keys import AccessKeyList
from trimaran.storage.work import usage


def access_changed_index(state: State) -> int:
    """Return the index of the log entry that last changed an access key or a quota; 0 if there was none."""
    found = state.get(keys.ACCESS)
    return 0 if found is None else records.decode_access(found).changed_index


def answer(state: State) -> AccessKeyList:
    """List the access keys and the quotas."""
    found = state.scan(keys.ACCESS, b"\x00")
    return AccessKeyList(
        [records.decode_access_key(record) for _, record in found],
        access_changed_index(state),
        list(usage.table(state).values()),
    )
