"""Queries about a whole shard: its clock, its counters and its stored outcomes."""

import hashlib
from math import inf

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.work import identifiers

CLEANUP_INTERVAL_MS = 250
_CLEANUP_TIMERS = (keys.TIMER_KEYS, keys.TIMER_DEDUP, keys.TIMER_TOPIC_DEDUP)
_POSTPONED_TURNS_MAX = 16


def next_timer_ms(state: State, last_run_ms: float = inf) -> int | None:
    """Return the cluster time at which the timers must next be processed, or None if there are no timers.

    The result may be earlier than the due time of the first timer (`storage.work.lanes` explains why).

    `last_run_ms` is when the timers were last processed. Timers that delete expired idempotency keys and dedup ids are
    batched: they wait until `CLEANUP_INTERVAL_MS` after `last_run_ms`. Without this batching, each expiring key could
    need a log entry of its own, and each log entry costs a disk sync on every replica.
    """
    timer = state.first(keys.TIMERS)
    dues_ms = [keys.read_timer(timer[0])[0]] if timer else []
    for postponed, (key, _) in enumerate(state.scan(keys.TURNS)):
        turn_ms, lane = keys.read_turn(key)
        may_wait = lane[:1] in _CLEANUP_TIMERS and 0 < turn_ms - last_run_ms < CLEANUP_INTERVAL_MS
        if not may_wait or postponed == _POSTPONED_TURNS_MAX:
            return min([*dues_ms, turn_ms])
        dues_ms.append(int(last_run_ms) + CLEANUP_INTERVAL_MS)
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
    """Return the stored outcome of the request with this idempotency key, or None if no such request took effect."""
    found = identifiers.find(state, 0, keys.idempotency_record_key(b""), key)
    return None if found is None else records.decode_idempotency_record(found[1])
