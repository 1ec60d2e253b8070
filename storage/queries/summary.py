"""Queries about a whole shard: its clock, its counters and its stored outcomes."""

from __future__ import annotations

import hashlib

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.work import identifiers


def next_timer_ms(state: State) -> int | None:
    """Find when timers must run next (cluster time). That may be before a timer is due: see `storage.work.lanes`."""
    timer = state.first(keys.TIMERS)
    turn = state.first(keys.TURNS)
    dues_ms = [keys.read_timer(timer[0])[0]] if timer else []
    if turn:
        dues_ms.append(keys.read_turn(turn[0])[0])
    return min(dues_ms, default=None)


def clock_ms(state: State) -> int:
    """Read the cluster time of the last applied entry."""
    found = state.get(keys.SHARD_KEY)
    return 0 if found is None else records.decode_shard(found).clock_ms


def dead_lettered_count(state: State) -> int:
    """Count the messages ever dead-lettered, including those of deleted queues."""
    found = state.get(keys.SHARD_KEY)
    return 0 if found is None else records.decode_shard(found).dead_lettered


def queue_count(state: State) -> int:
    """Count the queues."""
    found = state.get(keys.SHARD_KEY)
    return 0 if found is None else records.decode_shard(found).queues


def digest_of(state: State) -> str:
    """Return a digest of the whole state. It is equal on all replicas at the same applied index."""
    hashed = hashlib.blake2b(digest_size=16)
    for key, value in state.scan(b""):
        hashed.update(keys.u32(len(key)) + key + keys.u32(len(value)) + value)
    return hashed.hexdigest()


def is_remembered(state: State, session: int, seq: int) -> bool:
    """Whether the outcome of a session's operation is stored."""
    found = state.get(keys.session_key(session))
    if found is None or seq > records.decode_session(found).top:
        return False
    run = state.floor(keys.outcomes_prefix(session), keys.u64(seq))
    return run is not None and seq < keys.read_u64(run[0][9:]) + len(records.decode_outcomes(run[1]))


def find_idempotency_record(state: State, key: bytes) -> records.IdempotencyRecord | None:
    """Read the record of the request that took effect under this idempotency key, if one did."""
    found = identifiers.get(state, keys.idempotency_record_key(key))
    return None if found is None else records.decode_idempotency_record(found)
