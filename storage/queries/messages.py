"""Queries about messages: pages of messages, the state of one message, and why it is not being delivered."""

from collections.abc import Iterable, Iterator

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.base.wording import counted
from trimaran.storage.block import StoredMessage, join
from trimaran.storage.levels import read_level
from trimaran.storage.limits import BATCH_MESSAGES_MAX, ID_END, KEY_BYTES_MAX, RECEIVE_BYTES_MAX
from trimaran.storage.lookup import find_message, find_queue, read_for_display, segments_after, state_of
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    AwaitCompletions,
    Browse,
    ExplainMessage,
    FindMessages,
    GetHistory,
    GetLifetimes,
    GetMessage,
    GetSender,
    Lifetimes,
    MessageInfo,
    MessageList,
    MessageQuery,
    MessageWithTraceback,
    Reason,
    Reasons,
)
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.queries import final_states
from trimaran.storage.queries.summary import clock_ms
from trimaran.storage.records import DEAD, Chunk, Queue, Segment
from trimaran.storage.rules import filter_indexes
from trimaran.storage.work import throttles, tracebacks
from trimaran.storage.work.deliveries import fitting, metadata_of
from trimaran.storage.work.limiters import Limiter
from trimaran.storage.work.segments import message_sizes


def answer(state: State, query: MessageQuery) -> tuple[Outcome, bytes]:
    """Answer a query. Returns the outcome and its block of message bodies."""
    match query:
        case Browse() | FindMessages():
            if not (0 <= query.after < ID_END and 0 < query.limit <= BATCH_MESSAGES_MAX):
                return Refused(MALFORMED), b""
            if isinstance(query, FindMessages) and len(query.key.encode()) > KEY_BYTES_MAX:
                return Refused(MALFORMED), b""
            return _browse(state, query)
        case GetMessage() | GetHistory() | ExplainMessage():
            if not 0 <= query.message_id < ID_END:
                return Refused(MALFORMED), b""
            return _inspect(state, query)
        case GetSender():
            if not 0 <= query.message_id < ID_END:
                return Refused(MALFORMED), b""
            return final_states.sender_of(state, query), b""
        case GetLifetimes():
            if len(query.message_ids) > BATCH_MESSAGES_MAX or not all(0 <= n < ID_END for n in query.message_ids):
                return Refused(MALFORMED), b""
            return _lifetimes(state, query), b""
        case AwaitCompletion():
            return final_states.status_of(state, query), b""
        case AwaitCompletions():
            return final_states.statuses_of(state, query), b""


def _browse(state: State, query: Browse | FindMessages) -> tuple[Outcome, bytes]:
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND), b""
    if isinstance(query, FindMessages):
        return _page(state, keyed_after(state, queue, query.key, query.after), query.after, query.limit)
    return _page(state, segments_after(state, queue, query.after), query.after, query.limit)


def _page(
    state: State, segments: Iterable[tuple[int, Chunk, Segment]], after: int, limit: int
) -> tuple[Outcome, bytes]:
    """Collect up to `limit` messages with ids above `after` from segments that are sorted by id."""
    listed: list[MessageInfo] = []
    chosen: list[StoredMessage] = []
    bytes_left = RECEIVE_BYTES_MAX
    for chunk_id, chunk, segment in segments:
        first = max(segment.first, after + 1 - chunk_id)
        end = min(segment.first + segment.count, first + limit - len(listed))
        sizes = message_sizes(chunk, first, end - first)
        count, taken_bytes = fitting(sizes, bytes_left, at_least=0 if listed else 1)
        end = first + count
        bytes_left = bytes_left - taken_bytes
        listed.extend(message_info(chunk_id, chunk, segment, position) for position in range(first, end))
        chosen.extend(read_for_display(state, chunk, first, end))
        if len(listed) >= limit or bytes_left <= 0 or end < segment.first + segment.count:
            break
    return MessageList(listed), join(chosen)


def message_info(chunk_id: int, chunk: Chunk, segment: Segment, position: int) -> MessageInfo:
    """Return the state of the message at `position` of a chunk."""
    return MessageInfo(
        chunk_id + position,
        state_of(segment),
        segment.attempts,
        chunk.sent_ms,
        max(segment.due_ms, 0),
        segment.last_ms,
        segment.consumer,
        metadata_of(chunk, segment, position),
    )


def _lifetimes(state: State, query: GetLifetimes) -> Lifetimes | Refused:
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    chunks: dict[bytes, int] = {}
    ttls_ms = {}
    for message_id in query.message_ids:
        # Chunks do not overlap, so the key suffices. Decoding a large chunk for each message would take long.
        if found := state.floor(keys.chunk_prefix(queue.number), keys.u64(message_id)):
            key = keys.lifetime_key(queue.number, keys.read_u64(found[0][5:]))
            if key not in chunks:
                record = state.get(key)
                chunks[key] = 0 if record is None else records.decode_lifetime(record).ttl_ms
            if chunks[key]:
                ttls_ms[message_id] = chunks[key]
    return Lifetimes(ttls_ms)


def keyed_after(state: State, queue: Queue, key: str, after: int) -> Iterator[tuple[int, Chunk, Segment]]:
    """Yield the segments of messages with the producer-assigned `key` and ids above `after`. Each has its own chunk."""
    prefix = keys.key_prefix(queue.number, key)
    for found, _ in state.scan(prefix, keys.u64(after + 1)):
        chunk_id = keys.read_u64(found[len(prefix) :])
        chunk = records.decode_chunk(state.get(keys.chunk_key(queue.number, chunk_id)) or b"")
        for segment in chunk.segments:
            yield chunk_id, chunk, segment


def _inspect(state: State, query: GetMessage | GetHistory | ExplainMessage) -> tuple[Outcome, bytes]:
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND), b""
    found = find_message(state, queue, query.message_id)
    if isinstance(query, GetHistory):
        return final_states.history_of(state, queue, query.message_id, found), b""
    if found is None:
        return final_states.not_found(state, queue, query.message_id), b""
    chunk_id, chunk, segment = found
    position = query.message_id - chunk_id
    if isinstance(query, ExplainMessage):
        return Reasons(state_of(segment), list(_reasons(state, queue, chunk_id, chunk, segment, position))), b""
    traceback = tracebacks.read(state, queue.number, query.message_id)
    block = join(read_for_display(state, chunk, position, position + 1))
    listed = [message_info(chunk_id, chunk, segment, position)]
    return MessageWithTraceback(listed, traceback) if traceback else MessageList(listed), block


def _reasons(
    state: State, queue: Queue, chunk_id: int, chunk: Chunk, segment: Segment, position: int
) -> Iterator[Reason]:
    """Yield the reasons why a message cannot be delivered now."""
    if segment.token > 0:
        yield Reason("leased", segment.due_ms, segment.consumer)
        return
    if segment.due_ms == DEAD:
        yield Reason("dead", 0, segment.dead.reason if segment.dead else "")
        return
    now_ms = clock_ms(state)
    settings = queue.settings
    if segment.due_ms:
        yield Reason("delayed", segment.due_ms)
    if settings.paused:
        yield Reason("paused", 0)
    if (throttle := throttles.read(state, queue.name)) is not None:
        yield Reason("throttled", throttle.until_ms, throttle.cause)
    waiting = filter_indexes.count_pending_indexes(state, queue, chunk_id)
    if waiting:
        yield Reason(
            "unindexed", 0, f"{waiting} of {len(queue.filter_indexes)} filters of consumers have not seen it yet"
        )
    if chunk.extras is not None and chunk.extras.grouped:
        yield from _group_reasons(state, queue, chunk_id, chunk, position, now_ms)
    if settings.concurrency_max and queue.leased >= settings.concurrency_max:
        yield Reason("queue_concurrency", 0, f"{queue.leased} of {settings.concurrency_max} are leased")
    if settings.rate is not None and not (limiter := Limiter(state, read_level(state), now_ms, queue)).allowed:
        yield Reason("queue_rate", limiter.next_ms)
    if settings.single_active and queue.active and queue.active_until_ms > now_ms:
        yield Reason("single_active", queue.active_until_ms, queue.active)


def _group_reasons(
    state: State, queue: Queue, chunk_id: int, chunk: Chunk, position: int, now_ms: int
) -> Iterator[Reason]:
    assert chunk.extras is not None
    settings = queue.settings
    name = chunk.extras.group
    record = state.get(keys.group_key(queue.number, name))
    if record is None:
        return
    group = records.decode_group(record)
    if settings.fifo:
        prefix = keys.group_chunk_prefix(queue.number, name)
        first = state.first(prefix)
        head_id = keys.read_u64(first[0][len(prefix) :]) if first is not None else chunk_id
        head = records.decode_chunk(state.get(keys.chunk_key(queue.number, head_id)) or b"")
        live = [segment for segment in head.segments if segment.due_ms != DEAD]
        if live and head_id + live[0].first < chunk_id + position:
            if group.in_flight:
                leased = counted(group.in_flight, f"message of group {name} is", f"messages of group {name} are")
                yield Reason("group_in_flight", 0, f"{leased} leased")
            detail = f"message {head_id + live[0].first} of group {name} comes first"
            yield Reason("behind_in_group", max(live[0].due_ms, 0), detail)
    if settings.group_concurrency_max and group.in_flight >= settings.group_concurrency_max:
        detail = f"{group.in_flight} of {settings.group_concurrency_max} of group {name} are leased"
        yield Reason("group_concurrency", 0, detail)
    if settings.group_rate is not None:
        limiter = Limiter(state, read_level(state), now_ms, queue, (name, group))
        if not limiter.allowed:
            yield Reason("group_rate", limiter.next_ms, name)
