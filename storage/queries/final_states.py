"""Final states of messages that have left their queue: when and why they left, and where they are now."""

from trimaran.storage import keys, records
from trimaran.storage.authorities import lineage
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import AWAIT_MESSAGES_MAX, AWAIT_NOTE_BYTES_MAX, ID_END, KEY_BYTES_MAX
from trimaran.storage.lookup import find_message, find_queue, state_of
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    AwaitCompletions,
    ContinuedStatus,
    FinalState,
    GetSender,
    HistoryWithTraceback,
    MessageHistory,
    MessageSender,
    MessageStatus,
    MessageStatuses,
)
from trimaran.storage.operations.refusals import (
    MALFORMED,
    MESSAGE_NOT_FOUND,
    QUEUE_NOT_FOUND,
    RESULT_FORBIDDEN,
    Refused,
)
from trimaran.storage.records import DEAD, Chunk, Event, History, NoteWithSender, Queue, Segment
from trimaran.storage.records.workflows import id_of_job
from trimaran.storage.work import history, tracebacks
from trimaran.storage.work.backup import is_skipped
from trimaran.storage.work.workflows import find_workflow, is_provisional

MOVES_MAX = 16
"""Maximum moves through which a message is followed. Redriven dead letters can move in a cycle."""

FORGOTTEN = "forgotten"
PURGED = "purged"
NEVER_SENT = "unborn"
DELETED = "deleted"


def not_found(state: State, queue: Queue, message_id: int) -> Refused:
    """Build the refusal for a message that is not in its queue, including its final state."""
    return Refused(MESSAGE_NOT_FOUND, final_state=_final_state(state, queue, message_id))


def history_of(
    state: State, queue: Queue, message_id: int, found: tuple[int, Chunk, Segment] | None
) -> MessageHistory | Refused:
    """Return a message's history. `found` is its location if it is still in the queue."""
    kept = _find_history(state, queue, message_id)
    if kept is None:
        return not_found(state, queue, message_id) if found is None else MessageHistory(found[1].sent_ms, True, [], 0)
    final_state = _final_state(state, queue, message_id) if found is None else None
    if found is not None and (traceback := tracebacks.read(state, queue.number, message_id)):
        return HistoryWithTraceback(kept[0].sent_ms, True, kept[1], kept[0].forgotten, None, traceback)
    return MessageHistory(kept[0].sent_ms, found is not None, kept[1], kept[0].forgotten, final_state)


def status_of(state: State, query: AwaitCompletion) -> MessageStatus | Refused:
    """Return the current or final state of a message."""
    if not 0 <= query.message_id < ID_END or len(query.key.encode()) > KEY_BYTES_MAX:
        return Refused(MALFORMED)
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    message_id = query.message_id or _last_with_key(state, queue, query.key)
    if not message_id:
        return Refused(MESSAGE_NOT_FOUND)
    found = find_message(state, queue, message_id)
    note = find_note(state, queue, message_id)
    if note is not None and is_foreign(state, note.sender, query.sender):
        return Refused(RESULT_FORBIDDEN)
    text = None if note is None else note.text
    if found is None:
        final_state = _final_state(state, queue, message_id)
        if final_state.what == NEVER_SENT:
            return Refused(MESSAGE_NOT_FOUND, final_state=final_state)
        workflow = find_workflow(state, id_of_job(queue.name, message_id))
        if workflow is not None and not is_provisional(state, workflow):
            return ContinuedStatus(message_id, "", "", text, final_state, workflow.id)
        return MessageStatus(message_id, "", "", text, final_state)
    dead = found[2].dead if found[2].due_ms == DEAD else None
    return MessageStatus(message_id, state_of(found[2]), "" if dead is None else dead.reason, text)


def statuses_of(state: State, query: AwaitCompletions) -> MessageStatuses | Refused:
    """Return the states of several messages, until their notes reach `AWAIT_NOTE_BYTES_MAX`."""
    if not 0 < len(query.messages) <= AWAIT_MESSAGES_MAX:
        return Refused(MALFORMED)
    statuses: list[MessageStatus | None] = []
    note_bytes = 0
    for message in query.messages:
        message_id, key = (0, message) if isinstance(message, str) else (message, "")
        found = status_of(state, AwaitCompletion(query.queue, message_id, key, sender=query.sender))
        if isinstance(found, MessageStatus):
            statuses.append(found)
            note_bytes += len((found.note or "").encode())
        elif found.code in (MESSAGE_NOT_FOUND, RESULT_FORBIDDEN):
            statuses.append(None)
        else:
            return found
        if note_bytes >= AWAIT_NOTE_BYTES_MAX:
            break
    return MessageStatuses(statuses)


def sender_of(state: State, query: GetSender) -> MessageSender | Refused:
    """Return the recorded sender of a message, from the queue that holds it now."""
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    found = find_message(state, queue, query.message_id)
    if found is None:
        final = _final_state(state, queue, query.message_id)
        if final.queue and final.state != DELETED and (target := find_queue(state, final.queue)) is not None:
            found = find_message(state, target, final.message_id)
    sender = "" if found is None else found[1].sender
    return MessageSender(query.successor if query.successor in lineage(state, sender) else sender)


def is_foreign(state: State, sender: str, asking: str) -> bool:
    """Whether a result with this recorded `sender` is hidden from a producer. If either is empty, nothing is hidden.

    A key's successor reads its results.
    """
    return bool(sender and asking and asking not in lineage(state, sender))


def _last_with_key(state: State, queue: Queue, key: str) -> int:
    """Return the id of the last known message with a producer-assigned key, or 0."""
    ends = keys.u64(ID_END)
    prefixes = keys.key_prefix(queue.number, key), keys.gone_key_prefix(queue.number, key)
    found = [state.floor(prefix, ends) for prefix in prefixes]
    return max((keys.read_u64(each[0][-8:]) for each in found if each is not None), default=0)


def find_note(state: State, queue: Queue, message_id: int) -> NoteWithSender | None:
    """Return the note on a message, if it has one."""
    found = state.get(keys.note_key(queue.number, message_id)) if queue.notes_bytes else None
    return None if found is None else records.decode_note(found)


def _final_state(state: State, queue: Queue, message_id: int) -> FinalState:
    end = _final_event(state, queue, message_id)
    if end.what != history.MOVED:
        return FinalState(end.what, end.at_ms, end.why)
    there = end
    place = ""
    for _ in range(MOVES_MAX):
        target = find_queue(state, there.who)
        if target is None or target.created_ms > there.at_ms:
            place = DELETED
            break
        found = find_message(state, target, there.message_id)
        if found is not None:
            place = state_of(found[2])
            break
        later = _final_event(state, target, there.message_id)
        place = later.what
        if later.what != history.MOVED:
            break
        there = later
    return FinalState(end.what, end.at_ms, end.why, there.who, there.message_id, place)


def _final_event(state: State, queue: Queue, message_id: int) -> Event:
    """Find the event by which a message left a queue."""
    if message_id >= queue.next_id:
        return Event(0, 1, queue.created_ms, NEVER_SENT)
    kept = _find_history(state, queue, message_id)
    ends = [] if kept is None else [event for event in kept[1] if event.what in history.FINAL_EVENTS]
    if ends:
        return ends[-1]
    note = find_note(state, queue, message_id)
    if note is not None and note.acked_ms:
        return Event(0, 1, note.acked_ms, history.ACKED)
    if message_id < queue.purged_id:
        return Event(0, 1, queue.purged_ms, PURGED)
    is_recorded = 0 < queue.history_from_id <= message_id and (kept is None or not kept[0].forgotten)
    return Event(0, 1, 0, history.ACKED if is_recorded and not is_skipped(state, queue, message_id) else FORGOTTEN)


def _find_history(state: State, queue: Queue, message_id: int) -> tuple[History, list[Event]] | None:
    """Return the history that covers a message and the message's own events, or None if there is no history."""
    found = history_covering(state, queue, message_id)
    if found is None:
        return None
    chunk_id, kept = found
    position = message_id - chunk_id
    return kept, [event.of(position) for event in kept.events if event.first <= position < event.first + event.count]


def history_covering(state: State, queue: Queue, message_id: int) -> tuple[int, History] | None:
    """Return the history that covers a message, after the id of its first message."""
    found = state.floor(keys.history_prefix(queue.number), keys.u64(message_id))
    if found is None:
        return None
    chunk_id = keys.read_u64(found[0][5:])
    kept = records.decode_history(found[1])
    return (chunk_id, kept) if message_id < chunk_id + kept.count else None
