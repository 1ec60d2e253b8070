"""Deduplication in queues.

A message is a duplicate if its dedup id was seen within the queue's window. A *unique* message is also a duplicate if a
message with the same key is ready, delayed or leased.

A transaction that removes a message may send it again, for example corrected. The new message then takes over the dedup
id. It would otherwise be discarded, and no copy would be left. If the transaction sends it to another queue, the dedup
id's record names that *successor*, so that a later transaction can move the message back in the same way.
"""

from collections.abc import Iterable
from hashlib import blake2b, sha256
from itertools import islice

from msgspec.structs import replace

from trimaran.storage import keys, records
from trimaran.storage.block import unchecked_body
from trimaran.storage.levels import DEFAULT_DEDUP_LEVEL
from trimaran.storage.limits import (
    DEDUP_DEFAULT_MS,
    DEDUP_FORGET_MAX,
    DEDUP_IDS_MAX,
    DEDUP_MAX_DEFAULT,
    DEDUP_MOVES_MAX,
    ID_END,
    UNIQUE_CHECKS_MAX,
)
from trimaran.storage.lookup import find_migration
from trimaran.storage.options import Options
from trimaran.storage.records import DEAD, Dedup, Queue
from trimaran.storage.records.queues import MovedDedup, decode_moved_dedup
from trimaran.storage.rules.batches import Batch, BatchPart, ParsedBlock
from trimaran.storage.work import identifiers
from trimaran.storage.work.unit_of_work import UnitOfWork


def default_window_ms(work: UnitOfWork) -> int:
    """Return the window of a queue that sets none."""
    return DEDUP_DEFAULT_MS if work.level >= DEFAULT_DEDUP_LEVEL else 0


def parts_of(
    work: UnitOfWork, queue: Queue, batches: list[Batch], block: ParsedBlock, known_ms: int, topic: str
) -> Iterable[BatchPart]:
    """Split batches into new messages and duplicates. A message with a dedup id or a key is a separate part.

    `topic` is empty for a direct send. Publishers choose their ids without regard to other topics, so each topic has
    its own ids, unless the queue's settings ask for deduplication.
    """
    settings = queue.settings
    is_per_topic = topic and not settings.dedup_window_ms and settings.dedup_by == "id" and default_window_ms(work)
    fresh: dict[bytes, int] = {}
    keyed: dict[str, int] = {}
    """For each key, the position of the last new message that has it."""
    for batch in batches:
        first = batch.first
        end = batch.first + batch.count
        options = batch.options
        by_content = settings.dedup_by == "content" and not options.dedup_id
        has_id = known_ms > 0 and bool(options.dedup_id or by_content)
        if not (has_id or options.unique):
            alone = 1 if options.key else batch.count
            for position in range(first, end, alone):
                yield BatchPart(position, alone, options)
            keyed[options.key] = end - 1
            continue
        for position in range(first, end):
            dedup = _dedup_id(queue, options, block, position) if has_id else b""
            if has_id and is_per_topic:
                dedup = blake2b(dedup + topic.encode(), digest_size=16).digest()
            original = fresh.get(dedup)
            known = _find(work, queue, dedup, known_ms) if has_id and original is None else None
            if has_id and by_content and original is None and known is None and _has_format_2_records(work):
                known = _find(work, queue, _format_2_content_id(queue, options, block, position), known_ms)
            if known is not None and work.removed and _is_replaced(work, queue, known[0], options, block, position):
                known = None
            if options.unique and original is None and known is None:
                original = keyed.get(options.key)
                known = _find_live(work, queue, options.key) if original is None else None
            if original is not None:
                known = -1 - original, work.now_ms
            if known is not None:
                yield BatchPart(position, 1, options, dedup, *known)
                continue
            if has_id:
                fresh[dedup] = position
            keyed[options.key] = position
            yield BatchPart(position, 1, options, dedup)


def _find(work: UnitOfWork, queue: Queue, dedup: bytes, known_ms: int) -> tuple[int, int] | None:
    """Return the id and send time of the message with this dedup id, if it is within the window."""
    found = _find_record(work, queue, dedup)
    known = None if found is None else records.decode_dedup(found[1])
    if known is None or known.until_ms <= work.now_ms:
        return None
    return known.message_id, known.until_ms - known_ms


def _find_record(work: UnitOfWork, queue: Queue, dedup: bytes) -> tuple[bytes, bytes] | None:
    """Return the stored form of a dedup id's digest and its record, which may have expired."""
    return identifiers.find(work.state, work.now_ms, keys.dedup_key(queue.number, b""), dedup)


def _is_replaced(
    work: UnitOfWork, queue: Queue, message_id: int, options: Options, block: ParsedBlock, position: int
) -> bool:
    """Whether the running transaction has removed the original of a duplicate, or one of the original's successors."""
    assert work.removed is not None
    messages = [(queue.name, message_id)]
    for name, each_id in islice(messages, DEDUP_MOVES_MAX):  # the list grows meanwhile
        holder = work.queue(name)
        found = None if holder is None else _find_with_successors(work, holder, options, block, position)
        if found is not None and found[1].message_id == each_id:
            messages += found[1].successors
    return not work.removed.isdisjoint(messages)


def record_successors(
    work: UnitOfWork, queue: Queue, batches: list[Batch], block: ParsedBlock, ids: dict[int, int]
) -> None:
    """Record which new messages have the dedup id of one that the transaction has removed. `ids` is by position."""
    assert work.removed is not None
    for name in sorted({name for name, _ in work.removed})[:DEDUP_MOVES_MAX]:
        source = work.queue(name)
        if source is None or not source.dedups:
            continue
        for batch in batches:
            for position in range(batch.first, batch.first + batch.count):
                found = _find_with_successors(work, source, batch.options, block, position)
                if found is None or position not in ids:
                    continue
                key, known = found
                if (name, known.message_id) in work.removed and len(known.successors) < DEDUP_MOVES_MAX:
                    moved = replace(known, successors=(*known.successors, (queue.name, ids[position])))
                    identifiers.delete(work.state, key)
                    identifiers.add(work, key, records.encode(moved), known.until_ms - work.now_ms)


def _find_with_successors(
    work: UnitOfWork, queue: Queue, options: Options, block: ParsedBlock, position: int
) -> tuple[bytes, MovedDedup] | None:
    """Return the key and the record of the dedup id that a message would have in a queue, within its window."""
    if not options.dedup_id and queue.settings.dedup_by != "content":
        return None
    found = _find_record(work, queue, _dedup_id(queue, options, block, position))
    if found is None or (known := decode_moved_dedup(found[1])).until_ms <= work.now_ms:
        return None
    return keys.dedup_key(queue.number, found[0]), known


def _find_live(work: UnitOfWork, queue: Queue, key: str) -> tuple[int, int] | None:
    """Return the id and send time of the newest message with this key that is not dead."""
    prefix = keys.key_prefix(queue.number, key)
    last = ID_END
    for _ in range(UNIQUE_CHECKS_MAX):
        found = work.state.floor(prefix, keys.u64(last))
        if found is None:
            break
        last = keys.read_u64(found[0][len(prefix) :])
        chunk = work.peek_chunk(queue, last)
        if any(segment.due_ms != DEAD for segment in chunk.segments):
            return last, chunk.sent_ms
        last -= 1
    return None


def _dedup_id(queue: Queue, options: Options, block: ParsedBlock, position: int) -> bytes:
    """Return the digest of a message's dedup id.

    As in SQS, a content-based id is the hexadecimal SHA-256 of the body, so passing that as an explicit id identifies
    the same message.
    """
    scope = options.group.encode() if queue.settings.dedup_scope == "group" else b""
    dedup_id = options.dedup_id
    if not dedup_id:
        # Do not verify the checksum: an exception here would crash every replica, on every start.
        dedup_id = sha256(unchecked_body(block.bodies.block, len(block.sizes), position)).hexdigest()
    return blake2b(bytes((len(scope), 1)) + scope + dedup_id.encode(), digest_size=16).digest()


def _has_format_2_records(work: UnitOfWork) -> bool:
    """Whether deduplication records from before a migration may still be valid. No state below level 8 has any."""
    migration = find_migration(work.state)
    return migration is not None and work.now_ms < migration.dedup_until_ms


def _format_2_content_id(queue: Queue, options: Options, block: ParsedBlock, position: int) -> bytes:
    """Return the digest under which store format 2 recorded a message's content. Explicit dedup ids did not change."""
    scope = options.group.encode() if queue.settings.dedup_scope == "group" else b""
    hashed = blake2b(bytes((len(scope), 0)) + scope, digest_size=16)
    hashed.update(unchecked_body(block.bodies.block, len(block.sizes), position))
    return hashed.digest()


def remember(work: UnitOfWork, queue: Queue, dedup: bytes, message_id: int, known_ms: int) -> None:
    """Store a dedup id, and evict the oldest ones beyond `dedup_max` that have lasted for the default window."""
    until_ms = work.now_ms + known_ms
    if (found := _find_record(work, queue, dedup)) is not None:  # replaced, or expired but not yet deleted
        expired = records.decode_dedup(found[1])
        _forget(work, queue, (expired.until_ms, expired.message_id), found[0])
    ids_max = queue.settings.dedup_max
    kept_ms = min(known_ms, default_window_ms(work))
    if kept_ms and ids_max == DEDUP_MAX_DEFAULT:
        ids_max = DEDUP_IDS_MAX
    for _ in range(min(queue.dedups - ids_max + 1, DEDUP_FORGET_MAX)):
        oldest = work.state.first(keys.dedup_age_prefix(queue.number))
        assert oldest is not None, "the count implies that a record exists"
        age, oldest_dedup = keys.read_dedup_age(oldest[0])
        oldest_until_ms, _ = age
        if kept_ms and until_ms - oldest_until_ms < kept_ms:
            break
        _forget(work, queue, age, oldest_dedup)
    (stored,) = identifiers.stored_forms(work.state, dedup)
    identifiers.add(work, keys.dedup_key(queue.number, stored), records.encode(Dedup(message_id, until_ms)), known_ms)
    work.state.put(keys.dedup_age_key(queue.number, (until_ms, message_id), stored), keys.PRESENT)
    queue.dedups += 1
    if not queue.dedup_due_ms:
        queue.dedup_due_ms = until_ms
        work.set_timer(until_ms, keys.TIMER_DEDUP, keys.u32(queue.number))


def _forget(work: UnitOfWork, queue: Queue, age: tuple[int, int], dedup: bytes) -> None:
    identifiers.delete(work.state, keys.dedup_key(queue.number, dedup))
    work.state.delete(keys.dedup_age_key(queue.number, age, dedup))
    queue.dedups -= 1


def dedups_due(work: UnitOfWork, number: int, steps_max: int) -> int:
    """Delete dedup ids whose window has ended. Returns the steps done."""
    queue = work.queue_by_number(number)
    if queue is None:
        return 0
    queue.dedup_due_ms = 0
    for step in range(steps_max + 1):
        oldest = work.state.first(keys.dedup_age_prefix(number))
        if oldest is None:
            return step
        age, dedup = keys.read_dedup_age(oldest[0])
        until_ms, _ = age
        if until_ms > work.now_ms or step == steps_max:
            queue.dedup_due_ms = until_ms
            work.set_timer(until_ms, keys.TIMER_DEDUP, keys.u32(number))
            return step
        _forget(work, queue, age, dedup)
    return steps_max
