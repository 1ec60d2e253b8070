"""A *throttle* stops a queue's deliveries for a time that a consumer has asked for, as after a 429. From level 14 on.

A queue is throttled for as long as it has the record. A timer deletes the record, and so wakes the waiting receives.
The record is stored under the queue's name, so a purge keeps it.
"""

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import RETRY_AFTER_MS_MAX
from trimaran.storage.operations.settle import Nack
from trimaran.storage.records.queues import Throttle, decode_throttle
from trimaran.storage.settings import SECOND_MS
from trimaran.storage.work.unit_of_work import UnitOfWork


def read(state: State, queue: str) -> Throttle | None:
    """Return a queue's throttle, or None if it has none."""
    record = state.get(keys.THROTTLES + queue.encode())
    return None if record is None else decode_throttle(record)


def begin(work: UnitOfWork, nack: Nack, message_id: int, consumer: str) -> None:
    """Throttle a queue for the delay of a nack, unless it is already throttled for longer."""
    # A service that rounds down names zero in its last second. The clients send a delay of zero as one millisecond.
    until_ms = work.now_ms + (min(nack.delay_ms, RETRY_AFTER_MS_MAX) if nack.delay_ms > 1 else SECOND_MS)
    name = nack.queue.encode()
    if (old := read(work.state, nack.queue)) is not None:
        if old.until_ms >= until_ms:
            return
        work.cancel_timer(old.until_ms, keys.TIMER_THROTTLE, name)
    work.state.put(keys.THROTTLES + name, records.encode(Throttle(until_ms, message_id, consumer, nack.reason)))
    work.set_timer(until_ms, keys.TIMER_THROTTLE, name)


def end(work: UnitOfWork, queue: str) -> bool:
    """End a queue's throttle, and return whether it had one."""
    if (throttle := read(work.state, queue)) is None:
        return False
    work.cancel_timer(throttle.until_ms, keys.TIMER_THROTTLE, queue.encode())
    work.state.delete(keys.THROTTLES + queue.encode())
    work.more_ready.add(queue)
    return True
