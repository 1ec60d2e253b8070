"""Idempotency keys: what a client did under one is remembered, so that a repetition does not do it again.

What one access key did so in one entry is forgotten together, by one timer: after ten minutes, or after five if very
much is remembered for it. So nobody's keys take anything from another's, and none is refused at any rate that can be
served. Time in which nobody could have repeated anything does not count: whoever was cut short by an outage, or by a
clock put right, finds what it did when the cluster is back.
"""

from __future__ import annotations

import struct

from trimaran.storage import keys, records
from trimaran.storage.limits import (
    KEY_BYTES,
    KEY_LATE_MS,
    KEY_WINDOW_MIN_MS,
    KEY_WINDOW_MS,
    KEYS_BYTES_MAX,
    KEYS_BYTES_SOFT_MAX,
)
from trimaran.storage.operations.entry import Keyed, Outcome, decode_outcome, encode_outcome
from trimaran.storage.operations.refusals import IDEMPOTENCY_MISMATCH, IDEMPOTENCY_WINDOW_FULL, Refused
from trimaran.storage.operations.settle import Ack, Extend, Nack, Settled
from trimaran.storage.records import IdempotencyRecord
from trimaran.storage.work.sessions import OpenIdempotencyKeys
from trimaran.storage.work.unit_of_work import UnitOfWork

_USED = struct.Struct(">16sI")
"""A key, and how many bytes are remembered for it."""


def _keys_of(work: UnitOfWork, owner: str) -> OpenIdempotencyKeys:
    memory = work.keys.get(owner)
    if memory is None:
        found = work.state.get(keys.idempotency_bytes_key(owner))
        memory = work.keys[owner] = OpenIdempotencyKeys(0 if found is None else keys.read_u64(found))
    return memory


def find_outcome(work: UnitOfWork, operation: Keyed) -> Outcome | None:
    """The outcome under the operation's key, if it was done before, or a refusal. None: it is to be done."""
    found = work.state.get(keys.idempotency_record_key(operation.key))
    if found is not None:
        memory = records.decode_idempotency_record(found)
        if memory.fingerprint != operation.fingerprint:
            return Refused(IDEMPOTENCY_MISMATCH)
        return decode_outcome(memory.outcome)
    if _keys_of(work, operation.owner).total_bytes >= KEYS_BYTES_MAX:
        return Refused(IDEMPOTENCY_WINDOW_FULL, KEYS_BYTES_MAX)
    return None


def remember(work: UnitOfWork, operation: Keyed, outcome: Outcome) -> None:
    """Keep an operation's outcome under its key. What has settled nothing would do so again: it is not kept."""
    if isinstance(outcome, Settled) and outcome.stale and _claimed(operation) == len(outcome.stale):
        return
    encoded = encode_outcome(outcome)
    record = records.encode(IdempotencyRecord(operation.fingerprint, encoded))
    work.state.put(keys.idempotency_record_key(operation.key), record)
    memory, size = _keys_of(work, operation.owner), KEY_BYTES + len(encoded)
    memory.used.append(_USED.pack(operation.key, size))
    memory.total_bytes += size
    work.shard.keys += 1


def _claimed(operation: Keyed) -> int:
    settling = operation.operation
    return sum(claim.count for claim in settling.claims) if isinstance(settling, Ack | Nack | Extend) else 0


def finish(work: UnitOfWork) -> None:
    """Write what the entry has changed, and when to forget what was done in it."""
    for owner, memory in work.keys.items():
        if memory.used:
            window_ms = KEY_WINDOW_MS if memory.total_bytes <= KEYS_BYTES_SOFT_MAX else KEY_WINDOW_MIN_MS
            subject = keys.u64(work.index) + owner.encode()
            work.state.put(keys.idempotency_batch_key(subject), b"".join(memory.used))
            work.set_timer(work.now_ms + window_ms, keys.TIMER_KEYS, subject)
        if memory.total_bytes:
            work.state.put(keys.idempotency_bytes_key(owner), keys.u64(memory.total_bytes))
        else:
            work.state.delete(keys.idempotency_bytes_key(owner))


def keys_due(work: UnitOfWork, timer: bytes, due_ms: int, subject: bytes, steps_max: int) -> int:
    """Forget up to `steps_max` keys of an entry, and leave the rest for later. Returns how many those were."""
    if work.now_ms - due_ms >= KEY_LATE_MS:
        work.state.delete(timer)
        work.set_timer(work.now_ms + KEY_WINDOW_MIN_MS, keys.TIMER_KEYS, subject)
        return 0
    used = work.state.get(keys.idempotency_batch_key(subject))
    assert used is not None, "a timer for keys belongs to keys"
    ended, rest = used[: steps_max * _USED.size], used[steps_max * _USED.size :]
    memory = _keys_of(work, subject[8:].decode())
    for key, size in _USED.iter_unpack(ended):
        work.state.delete(keys.idempotency_record_key(key))
        memory.total_bytes -= size
    work.shard.keys -= len(ended) // _USED.size
    if rest:
        work.state.put(keys.idempotency_batch_key(subject), rest)
    else:
        work.state.delete(keys.idempotency_batch_key(subject))
        work.state.delete(timer)
    return len(ended) // _USED.size
