"""The unit of work of one log entry: the records that its operations share, decoded once and written once.

Keys that decide what exists and what comes next (chunks, marks, timers) are written at once, so that every look at the
state is true. Only the contents of records that are touched again and again wait for the end: those of queues, chunks,
histories, groups and sessions.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from math import inf
from typing import NamedTuple

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.keys import PRESENT
from trimaran.storage.levels import read_level
from trimaran.storage.limits import (
    ENTRY_RECEIVE_BYTES_MAX,
    ENTRY_TAKES_MAX,
    EVICTION_STEPS_MAX,
    NOTES_FORGET_MAX,
    PIECES_MAX,
    SESSION_WINDOW_MS,
)
from trimaran.storage.records import Chunk, Group, History, Queue, Session, Shard, Topic
from trimaran.storage.work import lanes, lifetimes, usage
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.groups import OpenGroup
from trimaran.storage.work.interfaces import GroupHandle
from trimaran.storage.work.segments import NO_MESSAGES, tally
from trimaran.storage.work.sessions import OpenIdempotencyKeys, OpenSession


class Savepoint(NamedTuple):
    """A copy of what a unit of work knows beyond the state."""

    shard: Shard
    tails: dict[int, int]
    receive_bytes_left: int
    more_ready: set[str]


class UnitOfWork:
    """Everything one entry touches. Made for the entry, then thrown away."""

    def __init__(self, state: State, index: int, at_ms: int) -> None:
        self.state = state
        self.index = index
        found = state.get(keys.SHARD_KEY)
        self.shard = records.decode_shard(found) if found is not None else Shard()
        self.now_ms = self.shard.clock_ms = max(self.shard.clock_ms, at_ms)
        self.tails: dict[int, int] = {}
        """Queue number → the chunk this entry's sends are gathered in."""
        self.receive_bytes_left = ENTRY_RECEIVE_BYTES_MAX
        """Bytes that the entry's further receives may return."""
        self.takes_left = ENTRY_TAKES_MAX
        """Runs of messages that they may take."""
        self.pieces_left = PIECES_MAX
        """Pieces that the entry's further operations may cut out of chunks, but for those that are changed."""
        self.eviction_steps_left = EVICTION_STEPS_MAX
        """Steps that the entry's further sends may take to make room in full queues."""
        self.forgets_left = NOTES_FORGET_MAX
        """Histories that may go for the entry's further notes."""
        self.serving: GroupHandle | None = None
        """The group that is being served, or one of whose chunks is replaced: its mark waits until that is done."""
        self.more_ready: set[str] = set()
        """Queues in which messages became ready, or a place for them among the leased ones."""
        self.ended: dict[str, list[range]] = {}
        """Ids of messages that have gone, or were given up, by queue. What is taken back is there again."""
        self.deleted: list[str] = []
        """Queues that were deleted."""
        self.timer_ms = inf
        """Time at which the first of the timers is due that the entry has set."""
        self.turns: dict[bytes, bytes] = {}
        """The keys of the lanes' turns that the entry has read or written."""
        self.is_upgrade = False
        """Whether the entry has changed the level or the migration record."""
        self.sessions: dict[int, OpenSession] = {}
        self.keys: dict[str, OpenIdempotencyKeys] = {}
        """The memory of Idempotency-Keys, by access key."""
        self.histories: dict[bytes, History] = {}
        """Histories that have changed and are not written yet, by their keys."""
        self._queues: dict[str, Queue] = {}
        self._counted_sizes: dict[str, tuple[int, int]] = {}
        """The bytes and messages of each loaded queue that quota usage already includes. Empty without quotas."""
        self._chunks: dict[tuple[int, int], OpenChunk] = {}
        self._groups: dict[tuple[int, str], OpenGroup] = {}
        self._seal = b""
        """The seal of the entry, once it is needed."""

    @cached_property
    def level(self) -> int:
        """The level whose rules apply to the whole entry (`storage.levels`)."""
        return read_level(self.state)

    def finish(self) -> None:
        """Write what waited."""
        for session, known in self.sessions.items():
            known.finish(keys.session_key(session))
        self.write_back()
        self._chunks.clear()  # they know the unit of work: as a circle, all would wait for the garbage collector
        self._groups.clear()

    def write_back(self) -> None:
        """Write what waited of queues, groups, chunks, histories and the shard."""
        self._write_histories()
        if self.shard.quotas:
            self._count_bytes()
        put = self.state.put
        for (number, chunk_id), chunk in self._chunks.items():
            if chunk.is_changed:
                put(keys.chunk_key(number, chunk_id), records.encode(chunk.record))
        for (number, name), group in self._groups.items():
            put(keys.group_key(number, name), records.encode(group.record))
        for queue in self._queues.values():
            put(keys.queue_key(queue.number), records.encode(queue))
        put(keys.SHARD_KEY, records.encode(self.shard))

    def _write_histories(self) -> None:
        for key, history in self.histories.items():
            self.state.put(key, records.encode(history))
        self.histories.clear()

    def record_ended(self, queue: Queue, first_id: int, count: int) -> None:
        """Tell those who wait for it that these messages have come to an end."""
        self.ended.setdefault(queue.name, []).append(range(first_id, first_id + count))

    def savepoint(self) -> Savepoint:
        """Copy what it knows beyond the state. Call it after `write_back`; from here on records are read again."""
        self.forget_decoded()
        return Savepoint(
            msgspec.structs.replace(self.shard), dict(self.tails), self.receive_bytes_left, set(self.more_ready)
        )

    def restore(self, savepoint: Savepoint) -> None:
        """Go back to a savepoint. The state was taken back to where it was then."""
        self.forget_decoded()
        self.shard, self.tails, self.receive_bytes_left, self.more_ready = savepoint

    def forget_decoded(self) -> None:
        """Read records again from here on. Call it after `write_back`."""
        self._queues.clear()
        self._counted_sizes.clear()
        self.turns.clear()
        self.histories.clear()
        self._chunks.clear()
        self._groups.clear()

    # --- sessions and timers ---

    def session(self, session: int) -> OpenSession:
        """The session, made known if it is new."""
        known = self.sessions.get(session)
        if known is None:
            found = self.state.get(keys.session_key(session))
            record = records.decode_session(found) if found is not None else Session()
            if found is None:
                self.set_timer(self.now_ms + SESSION_WINDOW_MS, keys.TIMER_SESSION, keys.u64(session))
            record.last_seen_ms = self.now_ms
            known = self.sessions[session] = OpenSession(self.state, session, record)
        return known

    def set_timer(self, due_ms: int, kind: bytes, subject: bytes) -> None:
        """Have something done at `due_ms`. See `storage.rules.timers`."""
        if self.level >= 8:
            lane = keys.lane_of(kind, subject)
            self.state.put(keys.lane_timer_key(lane, due_ms, subject), PRESENT)
            lanes.ensure_turn(self, lane, due_ms)
        else:
            self.state.put(keys.timer_key(due_ms, kind, subject), PRESENT)
            self.timer_ms = min(self.timer_ms, due_ms)

    def cancel_timer(self, due_ms: int, kind: bytes, subject: bytes) -> None:
        """Take a timer back, at whichever level it was set."""
        if self.level >= 8:
            self.state.delete(keys.lane_timer_key(keys.lane_of(kind, subject), due_ms, subject))
            if not self._has_old_timers:
                return
        self.state.delete(keys.timer_key(due_ms, kind, subject))

    @cached_property
    def _has_old_timers(self) -> bool:
        """Whether timers that were set at level 7 are left."""
        return self.state.first(keys.TIMERS) is not None

    # --- queues ---

    def queue(self, name: str) -> Queue | None:
        """The queue called `name`, or None."""
        queue = self._queues.get(name)
        if queue is None:
            number = self.state.get(keys.name_key(name))
            if number is None:
                return None
            record = self.state.get(keys.queue_key(keys.read_u32(number)))
            assert record is not None, "a named queue has a record"
            queue = self._cache(records.decode_queue(record))
        return queue

    def queue_by_number(self, number: int) -> Queue | None:
        """The queue that has this number now, or None if it was purged or deleted."""
        record = self.state.get(keys.queue_key(number))
        if record is None:
            return None
        queue = records.decode_queue(record)
        return self._queues.get(queue.name) or self._cache(queue)

    def _cache(self, queue: Queue) -> Queue:
        self._queues[queue.name] = queue
        if self.shard.quotas:
            self._counted_sizes[queue.name] = queue.bytes, queue.messages
        return queue

    def add_queue(self, queue: Queue) -> None:
        """Make a queue known under its name and number."""
        self.state.put(keys.name_key(queue.name), keys.u32(queue.number))
        self.state.put(keys.queue_key(queue.number), records.encode(queue))
        self._cache(queue)

    def remove_queue(self, queue: Queue) -> None:
        """Take a queue's number from its name. Timers clean what the number holds."""
        self._write_histories()  # they may do so in this very entry
        self.state.delete(keys.queue_key(queue.number))
        self.tails.pop(queue.number, None)
        self.record_ended(queue, 0, queue.next_id)
        del self._queues[queue.name]
        if self.shard.quotas:
            size, messages = self._counted_sizes.pop(queue.name)
            usage.count_bytes(self, queue.name, queue.owner, -size, -messages)
        for key in [key for key in self._groups if key[0] == queue.number]:
            del self._groups[key]
        self.set_timer(self.now_ms, keys.TIMER_QUEUE, keys.u32(queue.number))

    def uncounted_growth(self, queue: Queue) -> tuple[int, int]:
        """Return the change in a queue's bytes and messages that quota usage does not include yet."""
        size, messages = self._counted_sizes[queue.name]
        return queue.bytes - size, queue.messages - messages

    def _count_bytes(self) -> None:
        for name, queue in self._queues.items():
            size, messages = self.uncounted_growth(queue)
            if size or messages:
                self._counted_sizes[name] = queue.bytes, queue.messages
                usage.count_bytes(self, name, queue.owner, size, messages)

    def schedule_retention(self, queue: Queue, earliest_ms: int = 0) -> None:
        """Set the timer for the oldest chunk not yet swept; none is needed while there is none."""
        self.cancel_retention(queue)
        found = self.state.first(keys.chunk_prefix(queue.number), keys.u64(queue.swept_id))
        if found is not None:
            oldest = self.chunk(queue, keys.read_u64(found[0][5:]))
            queue.retention_due_ms = max(earliest_ms, oldest.record.sent_ms + queue.settings.retention_ms)
            self.set_timer(queue.retention_due_ms, keys.TIMER_RETENTION, queue.name.encode())

    def cancel_retention(self, queue: Queue) -> None:
        """Take the queue's retention timer back."""
        if queue.retention_due_ms:
            self.cancel_timer(queue.retention_due_ms, keys.TIMER_RETENTION, queue.name.encode())
            queue.retention_due_ms = 0

    def next_count(self) -> int:
        """A number never given before. See `storage.work.numbers`."""
        self.shard.next_number += 1
        return self.shard.next_number - 1

    # --- groups ---

    def group(self, queue: Queue, name: str) -> OpenGroup:
        """The group called `name` of a queue, made known if it is new."""
        group = self._groups.get((queue.number, name))
        if group is None:
            found = self.state.get(keys.group_key(queue.number, name))
            record = Group() if found is None else records.decode_group(found)
            group = self._groups[queue.number, name] = OpenGroup(self, queue, name, record)
        return group

    def has_groups(self, number: int) -> bool:
        """Whether a queue has groups with messages."""
        if any(known == number for known, _ in self._groups):
            return True
        return self.state.first(b"h" + keys.u32(number)) is not None

    def forget_group(self, number: int, name: str) -> None:
        """Forget a group of which nothing is left."""
        self._groups.pop((number, name), None)
        self.state.delete(keys.group_key(number, name))

    # --- topics ---

    def topic(self, name: str) -> Topic | None:
        """The topic called `name`, or None. Whoever changes it puts it back."""
        found = self.state.get(keys.topic_key(name))
        return None if found is None else records.decode_topic(found)

    def put_topic(self, topic: Topic) -> None:
        """Write a topic's record."""
        self.state.put(keys.topic_key(topic.name), records.encode(topic))

    # --- chunks ---

    def find_chunk(self, queue: Queue, chunk_id: int) -> OpenChunk | None:
        """The chunk, or None if it is gone."""
        chunk = self._chunks.get((queue.number, chunk_id))
        if chunk is None:
            found = self.state.get(keys.chunk_key(queue.number, chunk_id))
            if found is not None:
                chunk = self._read_chunk(queue, chunk_id, found)
        return chunk

    def chunk(self, queue: Queue, chunk_id: int) -> OpenChunk:
        """A chunk that a mark or a timer names: it is there."""
        chunk = self.find_chunk(queue, chunk_id)
        assert chunk is not None, f"chunk {chunk_id} of queue {queue.number} is marked but missing"
        return chunk

    def peek_chunk(self, queue: Queue, chunk_id: int) -> Chunk:
        """The record of a chunk that is there, not to be changed: that costs a fraction of opening it."""
        chunk = self._chunks.get((queue.number, chunk_id))
        if chunk is not None:
            return chunk.record
        found = self.state.get(keys.chunk_key(queue.number, chunk_id))
        assert found is not None, f"chunk {chunk_id} of queue {queue.number} is marked but missing"
        return records.decode_chunk(found)

    def _read_chunk(self, queue: Queue, chunk_id: int, found: bytes) -> OpenChunk:
        record = records.decode_chunk(found)
        chunk = self._chunks[queue.number, chunk_id] = OpenChunk(self, queue, chunk_id, record, tally(record.segments))
        if record.matches is not None:
            chunk.load_marks()
        return chunk

    def chunks_between(self, queue: Queue, message_id: int, count: int) -> Iterator[tuple[OpenChunk | None, int, int]]:
        """Cover the ids `message_id` … `message_id + count - 1` by (chunk or None for a gap, first, end)."""
        prefix, position, end = keys.chunk_prefix(queue.number), message_id, message_id + count
        while position < end:
            found = self.state.floor(prefix, keys.u64(position))
            if found is not None:
                chunk_id = keys.read_u64(found[0][5:])
                chunk = self._chunks.get((queue.number, chunk_id)) or self._read_chunk(queue, chunk_id, found[1])
                chunk_end = chunk_id + chunk.record.count
                if position < chunk_end:
                    yield chunk, position, min(end, chunk_end)
                    position = chunk_end
                    continue
            later = self.state.first(prefix, keys.u64(position + 1))
            gap_end = end if later is None else min(end, keys.read_u64(later[0][5:]))
            yield None, position, gap_end
            position = gap_end

    def add_chunk(self, queue: Queue, chunk_id: int, record: Chunk, unindexed: int | None = None) -> OpenChunk:
        """Add a chunk to a queue. What is sent next does not follow on the messages before it.

        If the queue has filter indexes it is to be indexed: since this entry, or since `unindexed`; 0: it is indexed.
        """
        self.tails.pop(queue.number, None)
        chunk = self._chunks[queue.number, chunk_id] = OpenChunk(self, queue, chunk_id, record, NO_MESSAGES)
        extras = record.extras
        if extras is not None:
            if extras.key:
                self.state.put(keys.key_prefix(queue.number, extras.key) + keys.u64(chunk_id), PRESENT)
            if extras.expires_ms:
                self.set_timer(extras.expires_ms, keys.TIMER_EXPIRY, keys.chunk_subject(queue.number, chunk_id))
        if queue.filter_indexes and unindexed != 0:
            index = self.index if unindexed is None else unindexed
            self.state.put(keys.unindexed_key(queue.number, chunk_id), keys.u64(index))
            queue.unindexed += 1
        chunk.update()
        self.state.put(keys.chunk_key(queue.number, chunk_id), records.encode(record))
        chunk.is_changed = False  # until then
        self.state.put(keys.entry_key(record.index, queue.number, chunk_id), self._seal_of(record.index))
        return chunk

    def remove_dead_chunk(self, number: int, chunk_id: int) -> None:
        """Remove a chunk whose queue was purged or deleted, with its timers."""
        known, found = self._chunks.get((number, chunk_id)), self.state.get(keys.chunk_key(number, chunk_id))
        record = records.decode_chunk(found or b"") if known is None else known.record
        for due_ms in sorted(tally(record.segments).dues):
            self.cancel_timer(due_ms, keys.TIMER_CHUNK, keys.chunk_subject(number, chunk_id))
        self.forget_chunk(number, chunk_id, record)

    def forget_chunk(self, number: int, chunk_id: int, record: Chunk) -> None:
        """Delete a chunk that has no messages any more, or no queue."""
        self.state.delete(keys.chunk_key(number, chunk_id))
        self._chunks.pop((number, chunk_id), None)
        extras = record.extras
        if extras is not None:
            if extras.key:
                self.state.delete(keys.key_prefix(number, extras.key) + keys.u64(chunk_id))
            if extras.expires_ms:
                self.cancel_timer(extras.expires_ms, keys.TIMER_EXPIRY, keys.chunk_subject(number, chunk_id))
        if self.level >= 8:
            lifetimes.forget(self, number, chunk_id)
        self.state.delete(keys.entry_key(record.index, number, chunk_id))

    def _seal_of(self, index: int) -> bytes:
        if index != self.index:
            return self.state.fingerprint(index)
        self._seal = self._seal or self.state.fingerprint(index)
        return self._seal
