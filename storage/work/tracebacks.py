"""Stores the tracebacks that consumers report when they fail to process a message.

A message has at most one traceback, which is from the message's latest failure. A dead letter keeps the traceback of
the failure that made it a dead letter. When a message moves to another queue, its traceback moves too. Messages are
stored in batches called chunks, and a chunk's tracebacks are deleted when the chunk's last message is removed.

Tracebacks have their own size limit, separate from the limit for task results (`storage.work.notes`). A flood of
failures therefore cannot displace stored results.
"""

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import TRACEBACK_BATCH_BYTES_MAX, TRACEBACK_BYTES_MAX, TRACEBACKS_BYTES_MAX


def read(state: State, number: int, message_id: int) -> str:
    """Return the traceback of a message of the queue `number`; empty if it has none."""
    return (state.get(keys.traceback_prefix(number) + keys.u64(message_id)) or b"").decode()


def movable(state: State, number: int, wanted: int) -> int:
    """Return how many messages one operation may move out of the queue `number`. The result is at most `wanted`.

    A message's traceback moves with the message. If the queue has any tracebacks, the result is lowered so that the
    moved tracebacks cannot exceed `TRACEBACK_BATCH_BYTES_MAX` in total.
    """
    has_any = int.from_bytes(state.get(keys.traceback_prefix(number)) or b"") > 0
    return min(wanted, TRACEBACK_BATCH_BYTES_MAX // TRACEBACK_BYTES_MAX) if has_any else wanted


def put(state: State, number: int, message_id: int, text: bytes) -> None:
    """Store a traceback for a message that has no traceback yet.

    Nothing is stored if the queue's tracebacks would exceed `TRACEBACKS_BYTES_MAX` in total.

    The caller must make sure that the message's chunk has a history record. Tracebacks are cleaned up by
    `history.chunk_gone`, which skips a chunk without a history record.
    """
    prefix = keys.traceback_prefix(number)
    total = int.from_bytes(state.get(prefix) or b"") + len(text)
    if total <= TRACEBACKS_BYTES_MAX:
        state.put(prefix + keys.u64(message_id), text)
        state.put(prefix, keys.u64(total))


def take(state: State, number: int, first_id: int, count: int) -> dict[int, bytes]:
    """Delete and return the tracebacks of `count` consecutive messages, beginning with the message `first_id`.

    Each key of the result is a message's id minus `first_id`.
    """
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


def replace(state: State, number: int, first_id: int, count: int, traceback: str) -> None:
    """Replace the tracebacks of consecutive messages.

    If `traceback` is empty, the old tracebacks are still deleted. Otherwise an old traceback would be shown as the
    cause of the latest failure.
    """
    take(state, number, first_id, count)
    for message_id in range(first_id, first_id + count) if traceback else ():
        put(state, number, message_id, traceback.encode())
