"""Marks where a queue's latest batch began, so that a wait can tell the batch's losses from earlier ones.

A batch begins when a message enters a queue that has no ready, leased or delayed message. A dead letter that returns,
and a message that a transaction sends in place of another, continue the batch instead.

The mark is a copy of the queue's counters at that moment. A queue that has never lost or dead-lettered a message needs
no mark, so its sends neither read nor write one.
"""

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import BATCH_STARTS_LEVEL, read_level
from trimaran.storage.records.queues import BatchStart, Queue, decode_batch_start
from trimaran.storage.work import history, ledgers


def read(state: State, queue: Queue) -> BatchStart:
    """Return the mark of the queue's latest batch."""
    record = state.get(_key(queue))
    return BatchStart() if record is None else decode_batch_start(record)


def begin(state: State, queue: Queue) -> None:
    """Begin a batch. Call this before its first message enters the queue."""
    counts = queue.counts
    if not (counts.given_up or counts.expired or counts.cancelled or counts.dropped or counts.purged):
        return
    if read_level(state) >= BATCH_STARTS_LEVEL and (ledger := ledgers.read(state, queue)) is not None:
        start = BatchStart(
            expired=counts.expired - ledger.expired_kept,
            cancelled=counts.cancelled,
            dropped=counts.dropped,
            purged=counts.purged,
            given_up=counts.given_up,
            moved_in=ledger.moved_in,
            moved_out=ledger.moved_out,
            old_dead_id=queue.next_id if queue.dead else 0,
        )
        if start != read(state, queue):
            state.put(_key(queue), records.encode(start))


def note_removed_dead(state: State, queue: Queue, message_id: int, count: int, event: str) -> None:
    """Count an earlier batch's dead letters that expire, or are cancelled, as a loss from before the latest batch."""
    start = read(state, queue)
    if message_id < start.old_dead_id:
        if event == history.EXPIRED:
            start.expired += count
        else:
            start.cancelled += count
        state.put(_key(queue), records.encode(start))


def forget(state: State, queue: Queue) -> None:
    """Delete the mark of a deleted queue."""
    state.delete(_key(queue))


def _key(queue: Queue) -> bytes:
    return keys.BATCH_STARTS + queue.name.encode()
