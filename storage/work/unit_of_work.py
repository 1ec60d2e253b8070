"""The unit of work of one log entry: the records that its operations share, decoded once and written once.

Keys that determine existence and order (chunks, marks and timers) are written immediately, so scans of the state are
always accurate. Only the contents of frequently updated records are written back at the end: those of queues, chunks,
histories, groups and sessions.
"""

from collections.abc import Iterator
from functools import cached_property
from math import inf
from typing import NamedTuple

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.dates import read_calendar
from trimaran.storage.keys import PRESENT
from trimaran.storage.levels import LIFETIMES_LEVEL, ORIGINS_LEVEL, TIMER_TURNS_LEVEL, read_level
from trimaran.storage.limits import (
    ENTRY_RECEIVE_BYTES_MAX,
    ENTRY_TAKES_MAX,
    EVICTION_STEPS_MAX,
    NOTES_FORGET_MAX,
    PIECES_MAX,
    SESSION_WINDOW_MS,
)
from trimaran.storage.placement import find_ownership
from trimaran.storage.records import Chunk, Group, History, Queue, Session, Shard, Topic
from trimaran.storage.work import lanes, lifetimes, usage, workflow_steps
from trimaran.storage.work.backup import is_cluster_paused
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.groups import OpenGroup
from trimaran.storage.work.interfaces import GroupHandle
from trimaran.storage.work.segments import NO_MESSAGES, tally
from trimaran.storage.work.sessions import OpenIdempotencyKeys, OpenSession


class Savepoint(NamedTuple):
    """A copy of the parts of a unit of work that are not in the state."""

    shard: Shard
    tails: dict[int, int]
    receive_bytes_left: int
    more_ready: set[str]


class SubscriptionChange(NamedTuple):
    """A subscription was created, changed or deleted, which took its topic from one version to the next."""

    topic_number: int
    name: str
    old_version: int
    new_version: int


class UnitOfWork:
    """The caches, budgets and effects of one log entry. It is discarded after the entry is applied."""

    def __init__(self, state: State, index: int, at_ms: int) -> None:
        self.state = state
        self.index = index
        found = state.get(keys.SHARD_KEY)
        self.shard = records.decode_shard(found) if found is not None else Shard()
        self.now_ms = max(self.shard.clock_ms, at_ms)
        self.shard.clock_ms = self.now_ms
        self.is_paused = is_cluster_paused(state)
        """Whether the cluster is paused after a restore (`storage.rules.backup`)."""
        self.ownership = find_ownership(state)
        """The names that this shard serves; None if it serves all."""
        self.is_placement_changed = False
        """Whether the entry has changed the shard's placement or the shard map."""
        self.tails: dict[int, int] = {}
        """For each queue number, the chunk that this entry's plain sends are appended to."""
        self.receive_bytes_left = ENTRY_RECEIVE_BYTES_MAX
        """The bytes that the entry's remaining receives may return."""
        self.takes_left = ENTRY_TAKES_MAX
        """The runs of messages that the entry's remaining receives may lease."""
        self.pieces_left = PIECES_MAX
        """How many more new chunks this entry may create by splitting chunks. A split that edits a message is free."""
        self.eviction_steps_left = EVICTION_STEPS_MAX
        """The steps that the entry's remaining sends may spend on evicting messages from full queues."""
        self.forgets_left = NOTES_FORGET_MAX
        """The histories that the entry may still delete to free space for notes."""
        self.serving: GroupHandle | None = None
        """The group that is being served, or whose chunk is being split. Its mark is updated afterwards."""
        self.follows_steps = True
        """False while a workflow adds or acks the message of a step, which it then updates itself."""
        self.more_ready: set[str] = set()
        """The queues in which messages became ready, or in which a lease limit may now allow a delivery."""
        self.ended: dict[str, list[range]] = {}
        """The ids of removed or dead-lettered messages, by queue. After a rollback, some of them may exist again."""
        self.removed: set[tuple[str, int]] | None = None
        """While a transaction runs, the messages that it has removed, by the queue and the id of their origin."""
        self.deleted: list[str] = []
        """Queues that were deleted."""
        self.subscription_changes: list[SubscriptionChange] = []
        self.due_ms = inf
        """The earliest due time of the work that the entry leaves to the leader: timers, and messages to index."""
        self.turns: dict[bytes, bytes] = {}
        """The keys of the lanes' turns that the entry has read or written."""
        self.is_upgrade = False
        """Whether the entry has changed the level or the migration record."""
        self.is_calendar_changed = False
        self.replaced = b""
        """What the current operation has replaced (`storage.replaced`). It is not stored."""
        self.sessions: dict[int, OpenSession] = {}
        self.keys: dict[str, OpenIdempotencyKeys] = {}
        """The idempotency records that the entry has touched, by access key."""
        self.next_position = index << 16
        """The sequence number for the next record of an idempotency key or a dedup id (`storage.work.identifiers`). The
        number becomes a prefix of the record's database key. The number need not be unique, because the rest of the
        database key already identifies the record.
        """
        self.histories: dict[bytes, History] = {}
        """Modified histories that have not been written yet, by key."""
        self._queues: dict[str, Queue] = {}
        self._counted_sizes: dict[str, tuple[int, int]] = {}
        """The bytes and messages of each loaded queue that quota usage already includes. Empty without quotas."""
        self._chunks: dict[tuple[int, int], OpenChunk] = {}
        self._groups: dict[tuple[int, str], OpenGroup] = {}
        self._fingerprint = b""
        """The entry's fingerprint, computed on first use."""

    @cached_property
    def level(self) -> int:
        """The level whose rules apply to the whole entry (`storage.levels`)."""
        return read_level(self.state)

    @property
    def date_ms(self) -> int:
        """The entry's calendar time (`storage.dates`)."""
        return self.now_ms + read_calendar(self.state).offset_ms

    def finish(self) -> None:
        """Write back all cached records at the end of the entry."""
        for session, known in self.sessions.items():
            known.finish(keys.session_key(session))
        self.write_back()
        self._chunks.clear()  # break the reference cycles, so that memory is freed without the garbage collector
        self._groups.clear()

    def write_back(self) -> None:
        """Write the cached queues, groups, chunks and histories, and the shard record."""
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
        """Record that these messages have reached a final state, so that the leader can wake completion waiters."""
        self.ended.setdefault(queue.name, []).append(range(first_id, first_id + count))

    def savepoint(self) -> Savepoint:
        """Create a savepoint and clear the caches. Call `write_back` first."""
        self.forget_decoded()
        return Savepoint(
            msgspec.structs.replace(self.shard), dict(self.tails), self.receive_bytes_left, set(self.more_ready)
        )

    def restore(self, savepoint: Savepoint) -> None:
        """Return to a savepoint. The caller has already rolled the state back to it."""
        self.forget_decoded()
        self.shard, self.tails, self.receive_bytes_left, self.more_ready = savepoint

    def forget_decoded(self) -> None:
        """Clear the caches, so that records are read from the state again. Call `write_back` first."""
        self._queues.clear()
        self._counted_sizes.clear()
        self.turns.clear()
        self.histories.clear()
        self._chunks.clear()
        self._groups.clear()

    # --- sessions and timers ---

    def session(self, session: int) -> OpenSession:
        """Open a session, creating it if it is new, and update its last-seen time."""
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
        """Set a timer for `due_ms`. See `storage.rules.timers`."""
        if self.level >= TIMER_TURNS_LEVEL:
            lane = keys.lane_of(kind, subject)
            self.state.put(keys.lane_timer_key(lane, due_ms, subject), PRESENT)
            lanes.ensure_turn(self, lane, due_ms)
        else:
            self.state.put(keys.timer_key(due_ms, kind, subject), PRESENT)
            self.due_ms = min(self.due_ms, due_ms)

    def cancel_timer(self, due_ms: int, kind: bytes, subject: bytes) -> None:
        """Cancel a timer, at whichever level it was set."""
        if self.level >= TIMER_TURNS_LEVEL:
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
        """Return the queue called `name`, or None."""
        queue = self._queues.get(name)
        if queue is None:
            number = self.state.get(keys.name_key(name))
            if number is None:
                return None
            record = self.state.get(keys.queue_key(keys.read_u32(number)))
            assert record is not None, "a named queue has a record"
            queue = self._cache(records.decode_queue(record))
        return queue

    def cached_queue(self, name: str) -> Queue | None:
        """Return the queue called `name` if this entry has loaded it. Its record in the state may then be outdated."""
        return self._queues.get(name)

    def queue_by_number(self, number: int) -> Queue | None:
        """Return the queue with this number, or None if it was purged or deleted."""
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
        """Store a queue under its name and number."""
        self.state.put(keys.name_key(queue.name), keys.u32(queue.number))
        self.state.put(keys.queue_key(queue.number), records.encode(queue))
        self._cache(queue)

    def remove_queue(self, queue: Queue) -> None:
        """Retire a queue's number. A timer deletes the records under that number."""
        # Write the histories now, because the timer that deletes them may run in this same entry.
        self._write_histories()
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
        """Set the retention timer for the oldest chunk that has not been swept, if one can expire."""
        self.cancel_retention(queue)
        if not queue.settings.retention_ms:
            return
        found = self.state.first(keys.chunk_prefix(queue.number), keys.u64(queue.swept_id))
        if found is not None:
            oldest = self.chunk(queue, keys.read_u64(found[0][5:]))
            queue.retention_due_ms = max(earliest_ms, oldest.record.sent_ms + queue.settings.retention_ms)
            self.set_timer(queue.retention_due_ms, keys.TIMER_RETENTION, queue.name.encode())

    def cancel_retention(self, queue: Queue) -> None:
        """Cancel the queue's retention timer."""
        if queue.retention_due_ms:
            self.cancel_timer(queue.retention_due_ms, keys.TIMER_RETENTION, queue.name.encode())
            queue.retention_due_ms = 0

    def next_count(self) -> int:
        """Return the next value of the shard's counter. See `storage.work.numbers`."""
        self.shard.next_number += 1
        return self.shard.next_number - 1

    # --- groups ---

    def group(self, queue: Queue, name: str) -> OpenGroup:
        """Open a queue's group, creating it if it is new."""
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
        """Delete an empty group."""
        self._groups.pop((number, name), None)
        self.state.delete(keys.group_key(number, name))

    # --- topics ---

    def topic(self, name: str) -> Topic | None:
        """Return the topic called `name`, or None. Topics are not cached: call `put_topic` after a change."""
        found = self.state.get(keys.topic_key(name))
        return None if found is None else records.decode_topic(found)

    def put_topic(self, topic: Topic) -> None:
        """Write a topic's record."""
        self.state.put(keys.topic_key(topic.name), records.encode(topic))

    # --- chunks ---

    def find_chunk(self, queue: Queue, chunk_id: int) -> OpenChunk | None:
        """Open a chunk, or return None if it does not exist."""
        chunk = self._chunks.get((queue.number, chunk_id))
        if chunk is None:
            found = self.state.get(keys.chunk_key(queue.number, chunk_id))
            if found is not None:
                chunk = self._read_chunk(queue, chunk_id, found)
        return chunk

    def chunk(self, queue: Queue, chunk_id: int) -> OpenChunk:
        """Open a chunk that must exist, because a mark or a timer refers to it."""
        chunk = self.find_chunk(queue, chunk_id)
        assert chunk is not None, f"chunk {chunk_id} of queue {queue.number} is marked but missing"
        return chunk

    def is_open(self, queue: Queue, chunk_id: int) -> bool:
        """Whether a chunk is open, and may therefore differ from its record."""
        return (queue.number, chunk_id) in self._chunks

    def peek_chunk(self, queue: Queue, chunk_id: int) -> Chunk:
        """Return the record of an existing chunk for reading only. This is much cheaper than opening it."""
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
        """Partition the ids `message_id` … `message_id + count - 1` into (chunk, first, end), with None for a gap."""
        prefix = keys.chunk_prefix(queue.number)
        position = message_id
        end = message_id + count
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
        """Add a chunk to a queue. Later sends are not appended to any earlier chunk.

        If the queue has filter indexes, the chunk awaits indexing since the log index `unindexed`, which defaults to
        this entry. 0 means that it is already indexed.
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
            self.due_ms = 0
        chunk.update()
        self.state.put(keys.chunk_key(queue.number, chunk_id), records.encode(record))
        chunk.is_changed = False  # the chunk was just written
        self.state.put(keys.entry_key(record.index, queue.number, chunk_id), self.fingerprint_of(record.index))
        return chunk

    def remove_dead_chunk(self, number: int, chunk_id: int) -> None:
        """Remove a chunk whose queue was purged or deleted, with its timers."""
        known = self._chunks.get((number, chunk_id))
        found = self.state.get(keys.chunk_key(number, chunk_id))
        record = records.decode_chunk(found or b"") if known is None else known.record
        for due_ms in sorted(tally(record.segments).dues):
            self.cancel_timer(due_ms, keys.TIMER_CHUNK, keys.chunk_subject(number, chunk_id))
        workflow_steps.purged(self, number, chunk_id, record)
        self.forget_chunk(number, chunk_id, record)

    def forget_chunk(self, number: int, chunk_id: int, record: Chunk) -> None:
        """Delete a chunk that is empty or whose queue no longer exists."""
        self.state.delete(keys.chunk_key(number, chunk_id))
        self._chunks.pop((number, chunk_id), None)
        extras = record.extras
        if extras is not None:
            if extras.key:
                self.state.delete(keys.key_prefix(number, extras.key) + keys.u64(chunk_id))
            if extras.expires_ms:
                self.cancel_timer(extras.expires_ms, keys.TIMER_EXPIRY, keys.chunk_subject(number, chunk_id))
        if self.level >= LIFETIMES_LEVEL:
            lifetimes.forget(self, number, chunk_id)
        # Few chunks have an origin, and deleting a missing key costs several times as much as looking it up.
        if self.level >= ORIGINS_LEVEL and self.state.get(origin_key := keys.origin_key(number, chunk_id)) is not None:
            self.state.delete(origin_key)
        self.state.delete(keys.entry_key(record.index, number, chunk_id))

    def fingerprint_of(self, index: int) -> bytes:
        """Return the fingerprint of a log entry."""
        if index != self.index:
            return self.state.fingerprint(index)
        self._fingerprint = self._fingerprint or self.state.fingerprint(index)
        return self._fingerprint
