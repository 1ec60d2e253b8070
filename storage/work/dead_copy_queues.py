"""Remembers for each queue where its subscriptions have put the copies that it could not take. From level 14 on."""

import msgspec

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.records.queues import Queue
from trimaran.storage.records.references import decode_reference

QUEUES_MAX = 16
"""The number of dead-letter queues that are remembered for one queue. The oldest is forgotten first."""

_decode = msgspec.msgpack.Decoder(list[str]).decode


def add(state: State, queue: Queue, target: str) -> None:
    """Record that `target` has got dead letters of `queue`."""
    if target not in (names := _stored(state, queue)):
        state.put(_key(queue), msgspec.msgpack.encode([*names, target][-QUEUES_MAX:]))


def read(state: State, queue: Queue) -> list[str]:
    """Return the queues that have got such copies, and that are still the dead-letter queue of a subscription."""
    return (
        [name for name in _stored(state, queue) if _serves_subscription(state, name)] if queue.counts.given_up else []
    )


def forget(state: State, queue: Queue) -> None:
    """Delete the record of a deleted queue."""
    state.delete(_key(queue))


def _serves_subscription(state: State, name: str) -> bool:
    found = state.scan(keys.reference_key(f"queue:{name}", "subscription:"))
    return any(decode_reference(record).dependent.field == "dead_letter_queue" for _, record in found)


def _stored(state: State, queue: Queue) -> list[str]:
    record = state.get(_key(queue))
    return [] if record is None else _decode(record)


def _key(queue: Queue) -> bytes:
    return keys.DEAD_COPY_QUEUES + queue.name.encode()
