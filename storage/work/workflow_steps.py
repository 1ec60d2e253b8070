"""Keeps each step of a workflow up to date with its message, whichever rule moves, dead-letters or removes that.

These functions run while the message's chunk is open, so they touch no queue. They only add to the workflow's agenda.
"""

import re

from trimaran.storage.base.protocols import State
from trimaran.storage.records import DEAD, Chunk, Queue, Segment
from trimaran.storage.records.workflows import STEP_KEY_PREFIX, Ending, Node, NodeState, Workflow
from trimaran.storage.work import history
from trimaran.storage.work.interfaces import ChunkHandle, Work
from trimaran.storage.work.workflows import OpenWorkflow, find_node, find_record, find_workflow, read_details

_STEP_KEY = re.compile(STEP_KEY_PREFIX + r"([^/]+)/([0-9]{1,9})")
_PURGED = "purged"
REMOVALS: dict[str, tuple[Ending, str]] = {
    history.CANCELLED: ("cancelled", "the job was cancelled"),
    history.EXPIRED: ("expired", "the job expired"),
    history.DROPPED: ("cancelled", "the job was evicted from its full queue"),
    _PURGED: ("cancelled", "the job's queue was purged or deleted"),
}


def find_step(state: State, queue_number: int, chunk_id: int, chunk: Chunk) -> tuple[Workflow, Node] | None:
    """Return the step whose message is in this chunk, or None. A message that merely has a step's key is no step."""
    parts = None if chunk.extras is None else _STEP_KEY.fullmatch(chunk.extras.key)
    if parts is None or (workflow := find_workflow(state, parts[1])) is None:
        return None
    step = find_node(state, workflow, int(parts[2]))
    return (workflow, step) if step and (step.queue_number, step.message_id) == (queue_number, chunk_id) else None


def is_cancelled(state: State, chunk: Chunk) -> bool:
    """Whether a message's key names a cancelled workflow, even if it is a copy or the workflow is being deleted."""
    parts = None if chunk.extras is None else _STEP_KEY.fullmatch(chunk.extras.key)
    return parts is not None and (workflow := find_record(state, parts[1])) is not None and workflow.is_cancelled


def waits_for(state: State, workflow: Workflow, step: Node, signal: str, segment: Segment | None) -> bool:
    """Whether a signal would still complete the step that it names. `segment` is that of the step's message."""
    if read_details(state, workflow, step.number).signal != signal:
        return False  # after its timeout, another step has replaced it
    is_delayed = segment is not None and segment.due_ms > 0 and not segment.attempts
    return step.state is NodeState.BLOCKED or (step.state is NodeState.ACTIVE and is_delayed)


def _followed(chunk: ChunkHandle) -> tuple[Workflow, Node] | None:
    work = chunk.work
    return find_step(work.state, chunk.queue.number, chunk.id, chunk.record) if work.follows_steps else None


def changed(chunk: ChunkHandle) -> None:
    """Record whether a chunk's message is a dead letter now."""
    if (found := _followed(chunk)) is None:
        return
    (record, step) = found
    (segment,) = chunk.segments
    is_dead = segment.due_ms == DEAD or _is_in_dead_letter_queue(chunk.queue, segment)
    with OpenWorkflow(chunk.work, record) as workflow:
        if not workflow.awaits(step):
            return
        step.reason = segment.dead.reason if is_dead and segment.dead is not None else ""
        if is_dead and step.is_tolerated:
            workflow.fail_step(step, "failed", step.reason)
        else:
            workflow.put(step, NodeState.DEAD if is_dead else NodeState.ACTIVE)


def moved(chunk: ChunkHandle, target: Queue, message_id: int) -> None:
    """Record the new place of a chunk's message, before it is added there."""
    if (found := _followed(chunk)) is not None:
        record, step = found
        step.queue = target.name
        step.queue_number = target.number
        step.message_id = message_id
        OpenWorkflow(chunk.work, record).put(step)


def removed(chunk: ChunkHandle, segment: Segment, event: str) -> None:
    """Record that a chunk's message has left its queue with this event of `storage.work.history`."""
    if (found := _followed(chunk)) is not None:
        # An ack in a dead-letter queue does not prove that the step ran: the consumer may merely have recorded the
        # message. A late ack from the step's own worker differs in that the message has had no attempt there.
        is_discarded = segment.attempts and _is_in_dead_letter_queue(chunk.queue, segment)
        _end(chunk.work, *found, history.CANCELLED if is_discarded else event)


def purged(work: Work, queue_number: int, chunk_id: int, chunk: Chunk) -> None:
    """Record that a chunk has been deleted with its queue."""
    if (found := find_step(work.state, queue_number, chunk_id, chunk)) is not None:
        _end(work, *found, _PURGED)


def _end(work: Work, record: Workflow, step: Node, event: str) -> None:
    step.queue_number = 0
    with OpenWorkflow(work, record) as workflow:
        if not workflow.awaits(step):
            workflow.put(step)
        elif event == history.ACKED:
            workflow.end_node(step)
        elif step.state is NodeState.DEAD:
            workflow.fail_step(step, "failed", step.reason)
        else:
            workflow.fail_step(step, *REMOVALS[event])


def _is_in_dead_letter_queue(queue: Queue, segment: Segment) -> bool:
    return segment.dead is not None and not segment.redriven and segment.dead.queue != queue.name
