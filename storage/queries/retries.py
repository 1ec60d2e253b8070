"""Finds the messages that wait for a retry, through the timers that end their delays."""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.retries import RUNS_MAX, FindRetries, RetriesFound
from trimaran.storage.work.segments import waits_for_retry

SEGMENTS_LOOKED_AT = 2000
"""Segments after which a scan ends: a few milliseconds."""


def answer(state: State, query: FindRetries) -> RetriesFound | Refused:
    """Scan a queue's lease and delay timers, soonest first."""
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    by_ms = query.failed_by_ms
    prefix = keys.lane_prefix(keys.lane_of(keys.TIMER_CHUNK, keys.u32(queue.number)))
    runs: list[tuple[int, int]] = []
    looked_at = 0
    for key, _ in state.scan(prefix, query.start) if queue.delayed else ():
        due_ms, _, subject = keys.read_timer(key)
        number, chunk_id = keys.read_chunk_subject(subject)
        record = state.get(keys.chunk_key(number, chunk_id))
        assert record is not None, "a chunk's timers are deleted with it"
        segments = records.decode_chunk(record).segments
        found = [
            (chunk_id + each.first, each.count)
            for each in segments
            if each.due_ms == due_ms and waits_for_retry(each, by_ms) and each.ready_ms <= by_ms
        ]
        if looked_at >= SEGMENTS_LOOKED_AT or len(runs) + len(found) > RUNS_MAX:
            return RetriesFound(runs, key[len(prefix) :])
        looked_at += len(segments)
        runs += found
    return RetriesFound(runs)
