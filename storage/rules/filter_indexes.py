"""Filtered receives, at a cost that does not depend on the number of skipped messages.

A queue keeps a *filter index* for each consumer filter in use. The leader matches every message once
(`storage.filters.indexer`) and proposes the result. The rules store it in the chunk, and mark the chunk in the index
while one of its ready messages matches. A filtered receive starts at the first mark of the index, just as other
receives start at the first ready mark. The rules never parse JSON, and a new leader resumes where the previous one
stopped.

Filtered receives preserve the queue's delivery order. They therefore stop at the first message that is not indexed yet,
because it might match and would then come first.
"""

from collections import Counter
from hashlib import blake2b
from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.keys import PRESENT
from trimaran.storage.limits import FILTER_INDEX_WINDOW_MS, FILTER_INDEXES_MAX, ID_END, RECEIVABLE_CHUNKS_MAX
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.filter_indexes import Matched, StepIndexing
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import FILTER_LIMIT, FILTER_NOT_ALLOWED, Refused
from trimaran.storage.records import ConsumerFilter, FilterIndex, Queue
from trimaran.storage.work.bitmaps import bits_of, cut, ready_bits
from trimaran.storage.work.numbers import filter_number
from trimaran.storage.work.unit_of_work import UnitOfWork

# --- filter indexes ---------------------------------------------------------------------------------------------------


def digest(receive: Receive) -> bytes:
    """Return the digest that identifies a receive's filter."""
    return blake2b(receive.filter_id.encode(), digest_size=16).digest()


def find_filter_index(state: State, queue: Queue, receive: Receive) -> FilterIndex | None:
    """Return the index of a receive's filter, or None if it has none."""
    if not queue.filter_indexes:
        return None
    number = receive.filter_index
    if not number:
        found = state.get(keys.filter_digest_key(queue.number, digest(receive)))
        number = 0 if found is None else keys.read_u32(found)
    return next((each for each in queue.filter_indexes if each.number == number), None)


def end_of_indexed(state: State, queue: Queue, filter_index: FilterIndex) -> int:
    """Return the id of the first chunk that a filter index has not matched, or `ID_END` if it is complete."""
    end = filter_index.indexed_id if filter_index.is_behind else ID_END
    if queue.unindexed:
        found = state.first(keys.unindexed_prefix(queue.number), keys.u64(1))
        assert found is not None, "the count implies that a record exists"
        end = min(end, keys.read_u64(found[0][5:]))
    return end


def count_pending_indexes(state: State, queue: Queue, chunk_id: int) -> int:
    """Count the filter indexes that have not matched a chunk yet."""
    if queue.unindexed and state.get(keys.unindexed_key(queue.number, chunk_id)) is not None:
        return len(queue.filter_indexes)
    return sum(each.indexed_id <= chunk_id < each.until_id for each in queue.filter_indexes)


def count_ready(state: State, queue: Queue, filter_index: FilterIndex) -> int:
    """Count the messages that a filtered receive would find in the first `RECEIVABLE_CHUNKS_MAX` chunks."""
    end = end_of_indexed(state, queue, filter_index)
    messages = 0
    marks = state.scan(keys.filter_ready_prefix(queue.number, filter_index.number))
    for key, _ in islice(marks, RECEIVABLE_CHUNKS_MAX):
        chunk_id = keys.read_u64(key[-8:])
        if chunk_id >= end:
            break
        chunk = records.decode_chunk(state.get(keys.chunk_key(queue.number, chunk_id)) or b"")
        assert chunk.matches is not None, "a marked chunk has matches"
        messages += (ready_bits(chunk) & bits_of(chunk.matches[filter_index.number])).bit_count()
    return messages


def filter_index_of(work: UnitOfWork, queue: Queue, receive: Receive) -> FilterIndex | Refused | None:
    """Return the index of a receive's filter, creating it if necessary.

    Returns None if the leader replaced the filter by the number of an index that has since been deleted.
    """
    if queue.settings.groups:
        return Refused(FILTER_NOT_ALLOWED)
    filter_index = find_filter_index(work.state, queue, receive)
    if filter_index is None and receive.filter:
        return _add(work, queue, receive)
    if filter_index is not None:
        filter_index.used_ms = work.now_ms
    return filter_index


def _add(work: UnitOfWork, queue: Queue, receive: Receive) -> FilterIndex | Refused:
    if len(queue.filter_indexes) >= FILTER_INDEXES_MAX:
        victim = _choose_victim(queue, receive.owner)
        if victim is None:
            return Refused(FILTER_LIMIT, FILTER_INDEXES_MAX)
        _drop(work, queue, victim)
    number = filter_number(work, queue)
    until_id = queue.next_id
    found = work.state.first(keys.chunk_prefix(queue.number))
    indexed_id = until_id if found is None else keys.read_u64(found[0][5:])
    filter_index = FilterIndex(number, work.now_ms, indexed_id, until_id, owner=receive.owner)
    queue.filter_indexes.append(filter_index)
    work.tails.pop(queue.number, None)  # later messages must not share a chunk with those that predate the index
    work.state.put(keys.filter_digest_key(queue.number, digest(receive)), keys.u32(number))
    known = ConsumerFilter(receive.filter, receive.filter_on)
    work.state.put(keys.filter_key(queue.number, number), records.encode(known))
    if filter_index.is_behind:
        work.state.put(keys.unindexed_key(queue.number, 0), PRESENT)
        work.due_ms = 0
    subject = keys.filter_subject(queue.number, number)
    work.set_timer(work.now_ms + FILTER_INDEX_WINDOW_MS, keys.TIMER_FILTER, subject)
    return filter_index


def _choose_victim(queue: Queue, owner: str) -> FilterIndex | None:
    """Choose an index to evict for `owner`: the least recently used one of the access key that has the most.

    Returns None unless that key has at least two more than `owner`. Otherwise the two would keep evicting each other.
    """
    counts = Counter(each.owner for each in queue.filter_indexes)
    highest = max(counts.values())
    if highest < counts[owner] + 2:
        return None
    return min((each for each in queue.filter_indexes if counts[each.owner] == highest), key=lambda each: each.used_ms)


def drop_filter_indexes(work: UnitOfWork, queue: Queue) -> None:
    """Drop all filter indexes, because the queue's new settings do not allow them. Timers delete their marks."""
    for filter_index in list(queue.filter_indexes):
        _drop(work, queue, filter_index)


def _drop(work: UnitOfWork, queue: Queue, filter_index: FilterIndex) -> None:
    _forget(work, queue, filter_index)
    subject = keys.filter_subject(queue.number, filter_index.number)
    work.set_timer(work.now_ms, keys.TIMER_FILTER, subject)


def _forget(work: UnitOfWork, queue: Queue, filter_index: FilterIndex) -> None:
    queue.filter_indexes.remove(filter_index)
    queue.partly_indexed = []
    key = keys.filter_key(queue.number, filter_index.number)
    known = records.decode_consumer_filter(work.state.get(key) or b"")
    receive = Receive(queue.name, 1, 0, 1, filter=known.filter, filter_on=known.filter_on)
    work.state.delete(keys.filter_digest_key(queue.number, digest(receive)))
    work.state.delete(key)
    _update_backlog(work, queue)


def _update_backlog(work: UnitOfWork, queue: Queue) -> None:
    if not any(each.is_behind for each in queue.filter_indexes):
        work.state.delete(keys.unindexed_key(queue.number, 0))


def filter_index_due(work: UnitOfWork, timer: bytes, number: int, filter_number: int, steps_max: int) -> int:
    """Delete a filter index that has been unused for its window, and its marks. Returns the steps done."""
    queue = work.queue_by_number(number)
    if queue is None:  # the queue was purged or deleted
        work.state.delete(timer)
        return 0
    filter_index = next((each for each in queue.filter_indexes if each.number == filter_number), None)
    if filter_index is not None:
        if filter_index.used_ms + FILTER_INDEX_WINDOW_MS > work.now_ms:
            work.state.delete(timer)
            subject = keys.filter_subject(number, filter_number)
            work.set_timer(filter_index.used_ms + FILTER_INDEX_WINDOW_MS, keys.TIMER_FILTER, subject)
            return 0
        _forget(work, queue, filter_index)
    steps = 0
    while steps < steps_max:
        found = work.state.first(keys.filter_ready_prefix(number, filter_number))
        if found is None and queue.unindexed and not queue.filter_indexes:
            found = work.state.first(keys.unindexed_prefix(number))
            queue.unindexed -= 1
        if found is None:
            work.state.delete(timer)
            break
        work.state.delete(found[0])
        steps += 1
    return steps


# --- a step of indexing -----------------------------------------------------------------------------------------------


def step_indexing(work: UnitOfWork, operation: StepIndexing) -> Outcome:
    """Store the matches that the leader computed.

    Messages that were edited since then, and filter indexes that were created since then, are left for a later step.
    """
    queue = work.queue_by_number(operation.number)
    if queue is None or queue.indexing_step != operation.step:
        return Done()
    queue.indexing_step += 1
    queue.partly_indexed = operation.partly_indexed
    for matched in operation.matched:
        _add_matches(work, queue, matched)
    for filter_index in queue.filter_indexes:
        if filter_index.number in operation.behind:
            filter_index.indexed_id = min(max(filter_index.indexed_id, operation.upto), filter_index.until_id)
        timed_out = [each.timed_out.get(filter_index.number, 0) for each in operation.matched]
        filter_index.timed_out_id = max(timed_out, default=0) or filter_index.timed_out_id
    _update_backlog(work, queue)
    work.more_ready.add(queue.name)
    return Done()


def _add_matches(work: UnitOfWork, queue: Queue, matched: Matched) -> None:
    """Store the matches of one run. Its chunk may have been split since it was matched, and some pieces edited."""
    live = {filter_index.number for filter_index in queue.filter_indexes}
    for chunk, _, _ in work.chunks_between(queue, matched.first_id, matched.count):
        if chunk is None or chunk.unindexed_since != matched.index:
            continue
        chunk.set_indexed()
        found = cut(matched.matches, chunk.id - matched.first_id, chunk.record.count) or {}
        found = {number: bits for number, bits in found.items() if number in live}
        if found:
            with chunk:
                chunk.record.matches = dict(sorted(((chunk.record.matches or {}) | found).items()))
