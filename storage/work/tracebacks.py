"""The traceback of each message's latest failure, or of the failure that dead-lettered it.

A traceback moves with its message, and is deleted when the chunk's last message is removed. Tracebacks have their own
size limit, so that a flood of failures displaces no results.
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import TRACEBACK_BATCH_BYTES_MAX, TRACEBACK_BYTES_MAX, TRACEBACKS_BYTES_MAX


def read(state: State, number: int, message_id: int) -> str:
    """Return the traceback of a message of the queue `number`; empty if it has none."""
    return (state.get(keys.traceback_prefix(number) + keys.u64(message_id)) or b"").decode()


def movable(state: State, number: int, wanted: int) -> int:
    """Return how many of `wanted` messages one operation may move out of the queue `number`."""
    has_any = int.from_bytes(state.get(keys.traceback_prefix(number)) or b"") > 0
    return min(wanted, TRACEBACK_BATCH_BYTES_MAX // TRACEBACK_BYTES_MAX) if has_any else wanted


def put(state: State, number: int, message_id: int, text: bytes) -> None:
    """Store a traceback for a message that has none, if space allows. The message's chunk needs a history."""
    prefix = keys.traceback_prefix(number)
    total = int.from_bytes(state.get(prefix) or b"") + len(text)
    if total <= TRACEBACKS_BYTES_MAX:
        state.put(prefix + keys.u64(message_id), text)
        state.put(prefix, keys.u64(total))


def take(state: State, number: int, first_id: int, count: int) -> dict[int, bytes]:
    """Delete the tracebacks of consecutive messages, and return them by their distance from `first_id`."""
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
