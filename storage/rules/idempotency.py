"""Idempotency keys: the outcome of an operation is stored under the client's key, so a retry is not applied again.

The records that one access key creates in one entry expire together, with one timer. They last ten minutes, or five if
the access key has very many. One client's keys therefore never displace another's, and no key is refused at a rate that
the cluster can serve. Time in which clients could not retry does not count: after an outage or a clock correction, an
interrupted client still finds its outcome.
"""

import struct
from collections.abc import Iterable, Sequence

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
from trimaran.storage.operations.publish import Published
from trimaran.storage.operations.refusals import IDEMPOTENCY_MISMATCH, IDEMPOTENCY_WINDOW_FULL, Refused
from trimaran.storage.operations.send import SendKey, Sent
from trimaran.storage.operations.settle import Ack, Extend, Nack, Settled
from trimaran.storage.records import IdempotencyRecord
from trimaran.storage.work import identifiers
from trimaran.storage.work.sessions import OpenIdempotencyKeys
from trimaran.storage.work.unit_of_work import UnitOfWork

_RECORDS = keys.idempotency_record_key(b"")
_USED = struct.Struct(">16sI")
"""An idempotency key and the size of its record."""


def _keys_of(work: UnitOfWork, owner: str) -> OpenIdempotencyKeys:
    memory = work.keys.get(owner)
    if memory is None:
        found = work.state.get(keys.idempotency_bytes_key(owner))
        memory = work.keys[owner] = OpenIdempotencyKeys(0 if found is None else keys.read_u64(found))
    return memory


def find_outcome(work: UnitOfWork, operation: Keyed) -> Outcome | None:
    """Return the stored outcome for the operation's key, or a refusal. None means that the operation must be
    applied.
    """
    found = identifiers.find(work.state, work.now_ms, _RECORDS, operation.key)
    if found is not None:
        memory = records.decode_idempotency_record(found[1])
        if memory.fingerprint != operation.fingerprint:
            return Refused(IDEMPOTENCY_MISMATCH)
        return decode_outcome(memory.outcome)
    if _keys_of(work, operation.owner).total_bytes >= KEYS_BYTES_MAX:
        return Refused(IDEMPOTENCY_WINDOW_FULL, KEYS_BYTES_MAX)
    return None


def remember(work: UnitOfWork, operation: Keyed, outcome: Outcome) -> None:
    """Store an operation's outcome under its key. A settlement of only stale claims is safe to repeat, and is
    skipped.
    """
    if isinstance(outcome, Settled) and outcome.stale and _claimed(operation) == len(outcome.stale):
        return
    _store(work, [operation], [outcome])


def check_unused(work: UnitOfWork, send_keys: list[SendKey]) -> Refused | None:
    """Return a refusal unless all keys of a combined operation are new and distinct, and may be stored.

    Like a single record, the records of one operation may take an access key beyond `KEYS_BYTES_MAX`.
    """
    names = {each.key: None for each in send_keys}
    if len(names) < len(send_keys) or identifiers.find(work.state, work.now_ms, _RECORDS, *names):
        return Refused(IDEMPOTENCY_MISMATCH)
    for owner in {each.owner: None for each in send_keys}:
        if _keys_of(work, owner).total_bytes >= KEYS_BYTES_MAX:
            return Refused(IDEMPOTENCY_WINDOW_FULL, KEYS_BYTES_MAX)
    return None


def remember_parts(work: UnitOfWork, send_keys: list[SendKey], outcome: Sent | Published) -> None:
    """Store each request's part of a combined operation's outcome under its key."""
    _store(work, send_keys, outcome.parts([(each.first, each.count) for each in send_keys]))


def _store(work: UnitOfWork, requests: Sequence[Keyed | SendKey], outcomes: Iterable[Outcome]) -> None:
    forms = identifiers.stored_forms(work.state, *[each.key for each in requests])
    for request, stored, outcome in zip(requests, forms, outcomes, strict=True):
        encoded = encode_outcome(outcome)
        record = records.encode(IdempotencyRecord(request.fingerprint, encoded))
        identifiers.add(work, _RECORDS + stored, record, KEY_WINDOW_MS)
        memory = _keys_of(work, request.owner)
        size = KEY_BYTES + len(encoded)
        memory.used.append(_USED.pack(stored, size))
        memory.total_bytes += size
    work.shard.keys += len(requests)


def _claimed(operation: Keyed) -> int:
    settling = operation.operation
    return sum(claim.count for claim in settling.claims) if isinstance(settling, Ack | Nack | Extend) else 0


def finish(work: UnitOfWork) -> None:
    """Write the entry's idempotency accounting, and set the timers that expire its records."""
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
    """Delete up to `steps_max` idempotency records of one entry, and return how many. The timer stays for the rest."""
    if work.now_ms - due_ms >= KEY_LATE_MS:
        work.state.delete(timer)
        work.set_timer(work.now_ms + KEY_WINDOW_MIN_MS, keys.TIMER_KEYS, subject)
        return 0
    used = work.state.get(keys.idempotency_batch_key(subject))
    assert used is not None, "an idempotency timer has a list of keys"
    ended = used[: steps_max * _USED.size]
    rest = used[steps_max * _USED.size :]
    memory = _keys_of(work, subject[8:].decode())
    for key, size in _USED.iter_unpack(ended):
        identifiers.delete(work.state, keys.idempotency_record_key(key))
        memory.total_bytes -= size
    work.shard.keys -= len(ended) // _USED.size
    if rest:
        work.state.put(keys.idempotency_batch_key(subject), rest)
    else:
        work.state.delete(keys.idempotency_batch_key(subject))
        work.state.delete(timer)
    return len(ended) // _USED.size
