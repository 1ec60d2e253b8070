"""Stores one traceback for each message: that of its latest failure, or of the failure that dead-lettered it.

When a message moves to another queue, its traceback moves too. Tracebacks are deleted when the last message of their
chunk is removed. They do not share the size limit of notes, so a flood of failures cannot displace stored task results.
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import TRACEBACK_BATCH_BYTES_MAX, TRACEBACK_BYTES_MAX, TRACEBACKS_BYTES_MAX


def read(state: State, number: int, message_id: int) -> str:
    """Return the traceback of a message of the queue `number`; empty if it has none."""
    return (state.get(keys.traceback_prefix(number) + keys.u64(message_id)) or b"").decode()


def movable(state: State, number: int, wanted: int) -> int:
    """Return how many messages, at most `wanted`, one operation may move out of the queue `number`.

    If the queue has tracebacks, the count is limited so that moving them stays within `TRACEBACK_BATCH_BYTES_MAX`.
    """
    has_any = int.from_bytes(state.get(keys.traceback_prefix(number)) or b"") > 0
    return min(wanted, TRACEBACK_BATCH_BYTES_MAX // TRACEBACK_BYTES_MAX) if has_any else wanted


def put(state: State, number: int, message_id: int, text: bytes) -> None:
    """Store a traceback for a message that has none. It is discarded if the queue's tracebacks are at their limit.

    The message's chunk must have a history record, because `history.chunk_gone` deletes tracebacks only then.
    """
    prefix = keys.traceback_prefix(number)
    total = int.from_bytes(state.get(prefix) or b"") + len(text)
    if total <= TRACEBACKS_BYTES_MAX:
        state.put(prefix + keys.u64(message_id), text)
        state.put(prefix, keys.u64(total))


def take(state: State, number: int, first_id: int, count: int) -> dict[int, bytes]:
    """Delete the tracebacks of `count` messages from `first_id` on, and return them by offset from `first_id`."""
    prefix = keys.traceback_prefix(number)
    total = int.from_bytes(state.get(prefix) or b"")
    end = prefix + keys.u64(first_id + count)
    taken = {}
    while total and (found := state.first(prefix, keys.u64(first_id))) is not None and found[0] < end:
        key, text = found
        taken[keys.read_u64(key[-8:]) - first_id] = text
        total -= len(text)
        state.delete(key)
        state.put(prefix, keys.u64(total))
    return taken
