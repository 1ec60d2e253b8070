"""Builds the summaries in a list of messages. Each has a message's state, body excerpt, task and last error."""

from typing import NamedTuple

import msgspec

from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage
from trimaran.storage.limits import ID_END
from trimaran.storage.lookup import find_message, find_queue, read_for_display, state_of
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import (
    Browsed,
    MessageSummary,
    SummarizeMessages,
    TaskSummary,
)
from trimaran.storage.properties import decode_properties
from trimaran.storage.queries import final_states
from trimaran.storage.queries.messages import message_info
from trimaran.storage.queries.task_arguments import READ_CHARACTERS, format_arguments
from trimaran.storage.queries.task_names import Call, find_call, nested, string
from trimaran.storage.records import DEAD, Chunk, History, Queue, Segment
from trimaran.storage.rules.redrive import is_dead_letter
from trimaran.storage.work import history
from trimaran.storage.work.segments import is_scheduled, message_sizes, waits_for_retry

READ_BYTES_MAX = 1024 * 1024
"""A query stops after it has read this many bytes of messages. A message counts with its full size even if only an
excerpt is shown, because the whole message must be read to verify its checksum.
"""
MESSAGE_BYTES = 2 * 1024
"""Each message that is read is charged this many extra bytes against `READ_BYTES_MAX`, for the fixed cost of a read."""
SUMMARY_BYTES = 4 * 1024
"""Each summary of a message's task is charged this many bytes against `READ_BYTES_MAX`, for its processing time."""
FORMAT_FACTOR = 16
"""Each byte of task arguments that is formatted for display is charged as this many bytes against `READ_BYTES_MAX`."""
WINDOW_MESSAGES = 16
WINDOW_BYTES_MAX = 32 * 1024
"""A listing with bodies reads up to this many messages and bytes together, because each read has a fixed cost."""
EXCERPT_BYTES = 400
ERROR_CHARACTERS_MAX = 400
_FAILURES = (history.NACKED, history.LEASE_ENDED)


class Located(NamedTuple):
    """A message's id, and the records that hold the message's state. The first three fields are from `find_message`."""

    chunk_id: int
    chunk: Chunk
    segment: Segment
    message_id: int

    def read_with_neighbours(self, state: State, count: int) -> dict[int, StoredMessage]:
        """Read up to `count` messages of the segment from the log, this one among them. Return them by id."""
        position = self.message_id - self.chunk_id
        aligned = position - position % count
        first = max(aligned, self.segment.first)
        end = min(aligned + count, self.segment.first + self.segment.count)
        if sum(message_sizes(self.chunk, first, end - first)) > WINDOW_BYTES_MAX:
            first = position
            end = position + 1
        return dict(enumerate(read_for_display(state, self.chunk, first, end), self.chunk_id + first))


def is_nacked(segment: Segment) -> bool:
    """Whether the segment's messages are delayed because of a nack."""
    return waits_for_retry(segment, 0)


def is_retrying(segment: Segment, call: Call | None) -> bool:
    """Whether a message waits for a retry: it was nacked, or a task library sent it to repeat a failed call.

    A nack does not count as a retry if the consumer used it to reschedule an unprocessed message (`is_scheduled`).
    """
    if is_nacked(segment):
        return not is_scheduled(segment)
    return state_of(segment) == "delayed" and call is not None and call.is_retry


class Page:
    """Collects the message summaries of one query. `bytes_left` is the part of `READ_BYTES_MAX` that remains."""

    def __init__(self, state: State, queue: Queue, *, with_bodies: bool = False) -> None:
        self._state = state
        self._queue = queue
        self._with_bodies = with_bodies
        self._histories: dict[int, tuple[int, History] | None] = {}
        """The history of each chunk, by the chunk's id, so that it is decoded once."""
        self._window: dict[int, StoredMessage] = {}
        self._tasks: list[TaskSummary] = []
        self.messages: list[MessageSummary] = []
        self.bodies: list[StoredMessage] = []
        self.bytes_left = READ_BYTES_MAX

    def read(self, message: Located) -> tuple[StoredMessage, Call | None]:
        """Read a message, and subtract the cost of the read from `bytes_left`.

        Return the message and the task call in its body. The call is None if the body is not a task call.
        """
        if message.message_id not in self._window:
            self._window = message.read_with_neighbours(self._state, WINDOW_MESSAGES if self._with_bodies else 1)
        stored = self._window[message.message_id]
        self.bytes_left -= MESSAGE_BYTES + stored.body_bytes
        return stored, find_call(stored.body)

    def add(self, message: Located, stored: StoredMessage, call: Call | None) -> None:
        """Append the summary of a message."""
        chunk_id, chunk, segment, message_id = message
        error = self.last_error(message)
        task = TaskSummary(
            is_retrying=is_retrying(segment, call),
            is_nacked=is_nacked(segment),
            is_dead_letter=is_dead_letter(self._queue, segment),
            sent_ms=chunk.sent_ms,
            last_ms=segment.last_ms,
        )
        if call is not None:
            self.bytes_left -= SUMMARY_BYTES + FORMAT_FACTOR * min(stored.body_bytes, 2 * READ_CHARACTERS)
            task.name = call.name
            task.arguments = format_arguments(call)
            error = error or ("" if task.is_dead_letter else _error_of_retry(call))
        self._tasks.append(task)
        info = message_info(chunk_id, chunk, segment, message_id - chunk_id)
        excerpt = None if self._with_bodies else _excerpt(stored)
        self.messages.append(MessageSummary(info, stored.body_bytes, excerpt, error))
        if self._with_bodies:
            self.bytes_left -= len(stored.data) - stored.body_bytes
            self.bodies.append(stored)

    def outcome(self, total: int, resume: tuple[int, int] | None) -> Browsed:
        """Return the collected summaries."""
        last_id = self._queue.next_id - 1
        return Browsed(self.messages, total, resume, self._tasks, last_id)

    def last_error(self, message: Located) -> str:
        """Return why a message's last attempt has failed; "" if none has, or if it is dead."""
        segment = message.segment
        if not (segment.attempts or is_nacked(segment)) or segment.due_ms == DEAD:
            return ""
        if message.chunk_id not in self._histories:
            self._histories[message.chunk_id] = final_states.history_covering(
                self._state, self._queue, message.message_id
            )
        if found := self._histories[message.chunk_id]:
            position = message.message_id - found[0]
            for event in reversed(found[1].events):
                if event.first <= position < event.first + event.count and event.what in _FAILURES:
                    return event.why if event.what == history.NACKED else "lease expired"
        return ""


def _excerpt(stored: StoredMessage) -> str | None:
    try:
        is_binary = bool(stored.properties) and decode_properties(bytes(stored.properties)).binary
    except msgspec.MsgspecError, UnicodeDecodeError:
        # The properties cannot be decoded, although their checksum is right: they were already malformed when they were
        # stored. Treat the body as binary, so that no excerpt is shown.
        is_binary = True
    return None if is_binary else bytes(stored.body[:EXCERPT_BYTES]).decode(errors="ignore")


def _error_of_retry(call: Call) -> str:
    """Return the last line of the traceback that dramatiq puts into a retry message.

    For Celery and taskiq, the result is empty, because their retry messages have no traceback.
    """
    traceback = string(nested(call.envelope.options).traceback)
    return traceback.rstrip().rpartition("\n")[2][:ERROR_CHARACTERS_MAX]


def summarize(state: State, query: SummarizeMessages) -> Browsed | Refused:
    """Summarize the requested messages that still exist. Stop early once `READ_BYTES_MAX` bytes have been read."""
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    page = Page(state, queue)
    for position, message_id in enumerate(query.message_ids):
        if page.bytes_left <= 0 or position >= query.IDS_MAX:
            return page.outcome(len(query.message_ids), (0, position))
        if 0 <= message_id < ID_END and (found := find_message(state, queue, message_id)):
            message = Located(*found, message_id)
            page.add(message, *page.read(message))
    return page.outcome(len(query.message_ids), None)
