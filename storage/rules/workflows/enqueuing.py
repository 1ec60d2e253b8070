"""Moves a step's message into its queue. While that queue is full, over a quota or missing, the step is *blocked*."""

from msgspec.structs import replace

from trimaran.storage import keys
from trimaran.storage.limits import WORKFLOW_BLOCKED_CHECK_MS, WORKFLOW_QUOTA_FACTOR
from trimaran.storage.records import Chunk, Queue
from trimaran.storage.records.workflows import STEP_KEY_PREFIX, Node, NodeState, Phase, Workflow, blocked_prefix
from trimaran.storage.rules.batches import PLAIN
from trimaran.storage.rules.capacity import fit_or_evict
from trimaran.storage.rules.links import link
from trimaran.storage.rules.send import send_stored
from trimaran.storage.rules.workflows import contents
from trimaran.storage.work import usage
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, catalog_of, find_content, read_node, read_workflow

STEP_COST = 2
"""The timer steps that enqueuing or cancelling one message counts as."""


def enqueue(work: UnitOfWork, workflow: OpenWorkflow, step: Node) -> None:
    """Enqueue a step, or block it. It does not overtake the blocked steps of its queue."""
    queue = work.queue(step.queue)
    message = _message_of(work, workflow.record, step)
    is_first = work.state.first(blocked_prefix(step.queue)) is None
    size = message.blocks[0].size
    fits = queue is not None and queue.has_capacity(1, size) and not _exceeds_quota(work, queue, size)
    if is_first and queue and fits and _is_here(work, workflow.record, step):
        _send(work, workflow, step, queue, message)
        return
    workflow.put(step, NodeState.BLOCKED)
    if is_first:
        work.set_timer(work.now_ms, keys.TIMER_BLOCKED_STEPS, step.queue.encode())


def fill_vacancy(work: UnitOfWork, name: str) -> None:
    """Give the place of a step that has left its queue to a blocked one, ahead of the timer."""
    unblock(work, name, 2 * STEP_COST)


def unblock(work: UnitOfWork, name: str, steps_max: int) -> int:
    """Enqueue the blocked steps of a queue that fit, those of the oldest workflow first. Returns the steps done.

    No workflow may be open, because an eviction can end a step of any of them.
    """
    steps = 0
    while (found := work.state.first(blocked_prefix(name))) is not None:
        if steps >= steps_max:
            work.set_timer(work.now_ms, keys.TIMER_BLOCKED_STEPS, name.encode())
            break
        if not _unblock_step(work, found[0]):
            # Try again later. The time is rounded up, so that the timers of one queue merge.
            due_ms = (work.now_ms // WORKFLOW_BLOCKED_CHECK_MS + 1) * WORKFLOW_BLOCKED_CHECK_MS
            work.set_timer(due_ms, keys.TIMER_BLOCKED_STEPS, name.encode())
            break
        steps += STEP_COST
    return steps


def _unblock_step(work: UnitOfWork, key: bytes) -> bool:
    """Remove a step from the index of blocked steps. Returns False if it has to stay there."""
    record = read_workflow(work.state, keys.read_u32(key[-8:-4]))
    if record.phase is not Phase.RUNNING or catalog_of(work.state, record) is None:
        work.state.delete(key)
        return True
    step = read_node(work.state, record, keys.read_u32(key[-4:]))
    queue = work.queue(step.queue)
    message = _message_of(work, record, step)
    if not _is_here(work, record, step):
        with OpenWorkflow(work, record) as workflow:
            workflow.fail_step(step, "failed", "its queue was deleted, and that name now belongs to another shard")
        return True
    # An empty queue accepts any step, so that a step above a limit cannot block the steps behind it forever.
    size = message.blocks[0].size
    if queue is None or (queue.messages and (_exceeds_quota(work, queue, size) or fit_or_evict(work, queue, 1, size))):
        return False
    with OpenWorkflow(work, read_workflow(work.state, record.number)) as workflow:
        _send(work, workflow, step, queue, message)
    return True


def _exceeds_quota(work: UnitOfWork, queue: Queue, size: int) -> bool:
    if not work.shard.quotas:
        return False
    more_size, more = work.uncounted_growth(queue)
    refused = usage.refuse_bytes(
        work, queue.name, queue.owner, size + more_size, 1 + more, factor=WORKFLOW_QUOTA_FACTOR
    )
    return refused is not None


def _is_here(work: UnitOfWork, record: Workflow, step: Node) -> bool:
    """Whether a step's queue is in its workflow's shard. Deleting the queue removes the link that ensures that."""
    return work.ownership is None or work.ownership.owns(step.queue) == work.ownership.owns(record.queues[0])


def _message_of(work: UnitOfWork, record: Workflow, step: Node) -> Chunk:
    message = find_content(work.state, record, step)
    assert message is not None, "a running workflow holds the messages that it has not enqueued"
    return message


def _send(work: UnitOfWork, workflow: OpenWorkflow, step: Node, queue: Queue, message: Chunk) -> None:
    """Add the message. Its options are adapted, because the queue's settings may have changed since the upload."""
    record = workflow.record
    options = step.options or PLAIN
    settings = queue.settings
    key = f"{STEP_KEY_PREFIX}{record.id}/{step.number}"
    group = options.group or (key if settings.fifo else "")
    options = replace(options, key=key, group=group, priority=0 if settings.groups else options.priority)
    step.queue_number = queue.number
    work.follows_steps = False
    step.message_id = send_stored(work, queue, message, options)
    work.follows_steps = True
    step.options = None
    workflow.put(step, NodeState.ACTIVE)
    contents.release(workflow, step, message)
    if queue.name != record.queues[0]:
        link(work, (record.queues[0], queue.name))
