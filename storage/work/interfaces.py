"""The parts of `UnitOfWork`, `OpenChunk` and `OpenGroup` that the other modules of this package use.

The three classes refer to each other at run time, and each calls helper modules that need it in turn. Those modules
depend on these protocols instead of on the classes, so imports form no cycle. The classes document each member.
"""

from typing import Protocol

from trimaran.storage.base.protocols import State
from trimaran.storage.placement import Ownership
from trimaran.storage.records import Chunk, History, Queue, Segment, Shard
from trimaran.storage.work.segments import Tally


class Work(Protocol):
    """The members of `UnitOfWork` that the other modules of this package use."""

    state: State
    index: int
    shard: Shard
    now_ms: int
    ownership: Ownership | None
    tails: dict[int, int]
    pieces_left: int
    forgets_left: int
    serving: GroupHandle | None
    follows_steps: bool
    more_ready: set[str]
    ended: dict[str, list[range]]
    removed: set[tuple[str, int]] | None
    due_ms: float
    turns: dict[bytes, bytes]
    histories: dict[bytes, History]

    @property
    def level(self) -> int:
        """The level whose rules apply to the entry."""

    def fingerprint_of(self, index: int) -> bytes:
        """Return the fingerprint of a log entry."""

    def set_timer(self, due_ms: int, kind: bytes, subject: bytes) -> None:
        """Set a timer."""

    def cancel_timer(self, due_ms: int, kind: bytes, subject: bytes) -> None:
        """Cancel a timer."""

    def record_ended(self, queue: Queue, first_id: int, count: int) -> None:
        """Record that messages have reached a final state."""

    def queue(self, name: str) -> Queue | None:
        """Return the queue with this name."""

    def queue_by_number(self, number: int) -> Queue | None:
        """Return the queue with this number."""

    def schedule_retention(self, queue: Queue, earliest_ms: int = 0) -> None:
        """Set a queue's retention timer."""

    def group(self, queue: Queue, name: str) -> GroupHandle:
        """Open a group."""

    def forget_group(self, number: int, name: str) -> None:
        """Delete an empty group."""

    def chunk(self, queue: Queue, chunk_id: int) -> ChunkHandle:
        """Open an existing chunk."""

    def is_open(self, queue: Queue, chunk_id: int) -> bool:
        """Whether a chunk is open, and may therefore differ from its record."""

    def add_chunk(self, queue: Queue, chunk_id: int, record: Chunk, unindexed: int | None = None) -> ChunkHandle:
        """Add a chunk to a queue."""

    def forget_chunk(self, number: int, chunk_id: int, record: Chunk) -> None:
        """Delete an empty chunk."""


class ChunkHandle(Protocol):
    """The members of `OpenChunk` that the other modules of this package use."""

    work: Work
    queue: Queue
    id: int
    record: Chunk
    segments: list[Segment]
    returned: list[Segment]

    @property
    def unindexed_since(self) -> int:
        """The log index since which the chunk has been waiting to be indexed."""

    def update(self) -> None:
        """Bring counts, marks and timers in line with the segments."""

    def remove_for_split(self) -> None:
        """Remove the chunk, keeping its history."""


class GroupHandle(Protocol):
    """The members of `OpenGroup` that the other modules of this package use."""

    def count(self, chunk_id: int, before: Tally, after: Tally) -> None:
        """Update the group after one of its chunks has changed."""

    def mark(self) -> None:
        """Update the group's ready mark."""
