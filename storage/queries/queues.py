"""Queries about queues, and estimates of the messages that a receive would find."""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import BATCH_STARTS_LEVEL, read_level
from trimaran.storage.limits import (
    BATCH_MESSAGES_MAX,
    FILTER_INDEX_WINDOW_MS,
    LIST_BYTES_MAX,
    LIST_RECORD_BYTES,
)
from trimaran.storage.lookup import find_queue, find_sweep
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.filter_indexes import FilterIndexInfo
from trimaran.storage.operations.queues import (
    GetQueue,
    ListQueues,
    QueueInfo,
    QueueInfoWithBatch,
    QueueInfoWithLedger,
    QueueList,
    QueueQuery,
)
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.placement import listed
from trimaran.storage.queries.background_work import queues_with_background_work
from trimaran.storage.records import Queue
from trimaran.storage.roles import split_kind
from trimaran.storage.rules import filter_indexes
from trimaran.storage.work import batch_starts, dead_copy_queues, ledgers, throttles
from trimaran.storage.work.limiters import Limiter

OLDEST_LOOKED_AT = 16
"""Maximum chunks inspected to find the oldest ready message. A metrics scrape does this for hundreds of queues."""


def answer(state: State, query: QueueQuery) -> Outcome:
    """Return one queue, or a page of queues."""
    match query:
        case GetQueue():
            queue = find_queue(state, query.queue)
            if queue is None:
                return Refused(QUEUE_NOT_FOUND)
            return _with_batch(state, queue, _info_with_filter_indexes(state, queue))
        case ListQueues():
            return _list_queues(state, query)


class Receivable(NamedTuple):
    """An estimate of the messages that a queue could deliver now.

    If `consumer` is set, only that consumer can receive them (single-active queues). `changes_ms` is the cluster time
    at which the estimate changes without any operation; 0 if only operations change it. `last_active` is the
    active consumer if the rules would let another take over.
    """

    messages: int
    consumer: str = ""
    changes_ms: int = 0
    last_active: str = ""


def receivable(state: State, name: str, now_ms: int, receive: Receive | None = None) -> Receivable:
    """Estimate the messages that a receive would find, using the filter of `receive` if it has one.

    A group counts as one message, its minimum. If the filter has no index yet, or has not been used for a while, the
    estimate is positive, so that the receive enters the Raft log and creates or refreshes the index.
    """
    queue = find_queue(state, name)
    if queue is None or queue.settings.paused:
        return Receivable(0)
    settings = queue.settings
    changes_ms = 0
    if receive is None or not receive.filter:
        messages = queue.ready - queue.grouped_ready + queue.marks
    else:
        filter_index = filter_indexes.find_filter_index(state, queue, receive)
        if filter_index is None or filter_index.used_ms + FILTER_INDEX_WINDOW_MS // 2 <= now_ms:
            return Receivable(BATCH_MESSAGES_MAX)
        messages = filter_indexes.count_ready(state, queue, filter_index)
    if messages and throttles.read(state, name) is not None:
        return Receivable(0)
    if settings.group_concurrency_max and (sweep := find_sweep(state, queue)) and sweep.holds_back(queue):
        return Receivable(0)
    if settings.rate is not None:
        limiter = Limiter(state, read_level(state), now_ms, queue)
        if (allowed := limiter.allowed) < messages:
            messages = allowed
            changes_ms = 0 if allowed else limiter.next_ms
    if settings.concurrency_max:
        messages = max(0, min(messages, settings.concurrency_max - queue.leased))
    if settings.single_active and (queue.leased or queue.active_until_ms > now_ms):
        if not queue.active:  # leases from before the queue became single-active must end first
            return Receivable(0)
        return Receivable(messages, queue.active, max(changes_ms, queue.active_until_ms))
    return Receivable(messages, "", changes_ms, queue.active)


def is_unindexed(state: State, receive: Receive, next_id: int) -> bool:
    """Whether messages with ids below `next_id` remain to be matched against a receive's filter."""
    queue = find_queue(state, receive.queue) if receive.filter else None
    filter_index = None if queue is None else filter_indexes.find_filter_index(state, queue, receive)
    if queue is None or filter_index is None:
        return False
    return filter_indexes.end_of_indexed(state, queue, filter_index) < next_id


def _with_batch(state: State, queue: Queue, info: QueueInfo) -> QueueInfo:
    if read_level(state) < BATCH_STARTS_LEVEL:
        return info
    return QueueInfoWithBatch(
        **msgspec.structs.asdict(info),
        batch_start=batch_starts.read(state, queue),
        dead_copy_queues=dead_copy_queues.read(state, queue),
        throttle=throttles.read(state, queue.name),
    )


def _info(state: State, queue: Queue) -> QueueInfo:
    info = QueueInfo(
        queue.name,
        queue.settings,
        queue.created_ms,
        queue.ready,
        queue.leased,
        queue.delayed,
        queue.bytes,
        queue.dead,
        queue.changed_ms,
        queue.active,
        counts=queue.counts,
        last_id=queue.next_id - 1,
    )
    ledger = ledgers.read(state, queue)
    return info if ledger is None else QueueInfoWithLedger(**msgspec.structs.asdict(info), ledger=ledger)


def _info_with_filter_indexes(state: State, queue: Queue) -> QueueInfo:
    infos: list[FilterIndexInfo] = []
    for filter_index in queue.filter_indexes:
        known = records.decode_consumer_filter(state.get(keys.filter_key(queue.number, filter_index.number)) or b"")
        unindexed = max(0, queue.next_id - filter_indexes.end_of_indexed(state, queue, filter_index))
        info = FilterIndexInfo(
            known.filter, known.filter_on, filter_index.used_ms, unindexed, filter_index.timed_out_id
        )
        infos.append(info)
    return msgspec.structs.replace(_info(state, queue), filter_indexes=infos, oldest_ms=_oldest(state, queue)[0])


def _common_prefix(patterns: Sequence[str]) -> str:
    """Return a prefix shared by all names that match any of the patterns."""
    shared = min(patterns, default="").partition("*")[0]
    last = max(patterns, default="")
    while not last.startswith(shared):
        shared = shared[:-1]
    return shared


def _name_records(state: State, query: ListQueues, start: str) -> Iterator[tuple[bytes, bytes]]:
    """Return the records of the queue names that a list may include, in order, from the name `start` on."""
    if not query.with_background_work:
        return state.scan(keys.QUEUE_NAMES, start.encode())
    names = queues_with_background_work(state, query.linked_to)
    wanted = [keys.name_key(name) for name in sorted(names) if name >= start]
    return ((key, number) for key in wanted if (number := state.get(key)) is not None)


def _list_queues(state: State, query: ListQueues) -> QueueList:
    queues: list[QueueInfo] = []
    bytes_left = LIST_BYTES_MAX
    is_wanted = listed(state, query.patterns)
    shared = _common_prefix([split_kind(pattern)[1] for pattern in query.patterns])
    for key, number in _name_records(state, query, max(query.after, shared)):
        name = key[1:].decode()
        if not name.startswith(shared):
            break
        if name == query.after or not is_wanted(name):
            continue
        if len(queues) >= query.limit:
            break
        record = state.get(b"n" + number)
        assert record is not None, "a named queue has a record"
        bytes_left -= LIST_RECORD_BYTES + len(record)
        if queues and bytes_left < 0:
            break
        queue = records.decode_queue(record)
        info = _info(state, queue)
        if dead_copy_queues.read(state, queue) or (queue.counts.delivered and throttles.read(state, name)):
            info = _with_batch(state, queue, info)
        if query.oldest:
            oldest_ms, read_bytes = _oldest(state, queue)
            info = msgspec.structs.replace(info, oldest_ms=oldest_ms)
            bytes_left = bytes_left - read_bytes
        queues.append(info)
    return QueueList(queues)


def _oldest(state: State, queue: Queue) -> tuple[int, int]:
    """Return when the longest-waiting ready message became ready (0 if none), and the bytes read to find it.

    The bytes are counted as for `LIST_BYTES_MAX`. Marks sort by rank, then by send order. Once a chunk has been ready
    since it was sent, no later chunk of its rank has waited longer, unless it was requeued more than once.
    """
    prefix = keys.ready_prefix(queue.number)
    start = b""
    oldest_ms, read_bytes = _oldest_by_id(state, queue) if queue.grouped_ready else (0, 0)
    for _ in range(OLDEST_LOOKED_AT):
        found = state.first(prefix, start)
        if found is None:
            break
        rank, chunk_id = keys.read_ready(found[0])
        record = state.get(keys.chunk_key(queue.number, chunk_id)) or b""
        chunk = records.decode_chunk(record)
        read_bytes = read_bytes + LIST_RECORD_BYTES + len(record)
        since_ms = [segment.ready_ms or chunk.sent_ms for segment in chunk.segments if not segment.due_ms]
        oldest_ms = min(since_ms) if not oldest_ms else min(oldest_ms, *since_ms)
        is_first = chunk.sent_ms in since_ms
        start = keys.u64(rank + 1) if is_first else found[0][len(prefix) :] + b"\0"
    return oldest_ms, read_bytes


def _oldest_by_id(state: State, queue: Queue) -> tuple[int, int]:
    """Like `_oldest`, but among the lowest ids. This finds ready messages whose group is blocked and has no mark."""
    since_ms = list[int]()
    read_bytes = 0
    for _, record in islice(state.scan(keys.chunk_prefix(queue.number)), OLDEST_LOOKED_AT):
        chunk = records.decode_chunk(record)
        read_bytes = read_bytes + LIST_RECORD_BYTES + len(record)
        since_ms += [segment.ready_ms or chunk.sent_ms for segment in chunk.segments if not segment.due_ms]
        if chunk.sent_ms in since_ms:
            break
    return min(since_ms, default=0), read_bytes
