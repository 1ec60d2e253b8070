"""Counts the messages that a queue has lost to expiry or eviction since its last ack. An ack writes nothing here."""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.records.queues import Losses, Queue, decode_losses


def read(state: State, queue: Queue) -> Losses | None:
    """Return the queue's losses since its last ack, if it has any."""
    record = state.get(keys.LOSSES + queue.name.encode())
    return found if record and (found := decode_losses(record)).acked == queue.counts.acked else None


def add(state: State, queue: Queue, count: int, now_ms: int) -> None:
    """Record the loss of `count` messages."""
    before = read(state, queue) or Losses(queue.counts.acked, 0, now_ms, now_ms)
    after = Losses(before.acked, before.count + count, before.first_ms, now_ms)
    state.put(keys.LOSSES + queue.name.encode(), records.encode(after))
