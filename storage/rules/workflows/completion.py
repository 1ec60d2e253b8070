"""Completing a step: its ack, together with its result."""

from trimaran.storage.limits import WORKFLOW_QUOTA_FACTOR, WORKFLOW_RESULT_BYTES_MAX
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, STALE_RECEIPT, Refused
from trimaran.storage.operations.settle import Settled
from trimaran.storage.operations.workflows.commands import CompleteStep
from trimaran.storage.records import Queue
from trimaran.storage.records.workflows import Node, Workflow
from trimaran.storage.rules.batches import EntryBlock, ParsedBlock, read_block
from trimaran.storage.rules.settle import settle
from trimaran.storage.rules.workflows import contents, enqueuing, progress
from trimaran.storage.work import forwards, usage
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflow_steps import find_step
from trimaran.storage.work.workflows import OpenWorkflow, catalog_of


def complete(work: UnitOfWork, operation: CompleteStep, bodies: EntryBlock) -> Done | Refused:
    """Ack a message, and let it succeed if it is a step."""
    if (queue := work.queue(operation.queue)) is None:
        return Refused(QUEUE_NOT_FOUND)
    result = read_block(bodies, 1) if operation.has_result else None
    if operation.has_result and (result is None or result.sizes[0] > WORKFLOW_RESULT_BYTES_MAX):
        return Refused(MALFORMED)
    found = _find_step(work, queue, operation)
    if found is not None and (workflow := OpenWorkflow(work, found[0])).awaits(found[1]):
        with workflow:
            refused = (result and check_quota(workflow, result.sizes[0])) or _succeed(
                work, workflow, found[1], operation, result
            )
    else:
        refused = _ack(work, operation)
    if refused is not None:
        return refused
    enqueuing.unblock(work, queue.name, 2 * enqueuing.STEP_COST)
    return Done()


def _find_step(work: UnitOfWork, queue: Queue, operation: CompleteStep) -> tuple[Workflow, Node] | None:
    """Find the step of a receipt, also if its message has moved to a dead-letter queue since."""
    message_id = operation.message_id
    queue, message_id = forwards.follow(work, queue, operation.token, message_id) or (queue, message_id)
    chunk = work.find_chunk(queue, message_id)
    return None if chunk is None else find_step(work.state, queue.number, message_id, chunk.record)


def check_quota(workflow: OpenWorkflow, size: int) -> Refused | None:
    """Return a refusal if a result of this size does not fit into a workflow's quotas."""
    work = workflow.work
    if not work.shard.quotas or (catalog := catalog_of(work.state, workflow.record)) is None:
        return None
    name = workflow.record.queues[0]
    return usage.refuse_bytes(work, name, catalog.owner, size, 0, factor=WORKFLOW_QUOTA_FACTOR)


def _succeed(
    work: UnitOfWork, workflow: OpenWorkflow, step: Node, operation: CompleteStep, result: ParsedBlock | None
) -> Refused | None:
    sender = _sender_of(work, step)
    if (refused := ack_step(work, operation)) is not None:
        return refused
    step.queue_number = 0
    if result is not None:
        contents.hold(workflow, step, result, 0, sender)
    workflow.end_node(step)
    progress.advance(work, workflow)
    return None


def _sender_of(work: UnitOfWork, step: Node) -> str:
    """Return the sender of a step whose message is in a queue."""
    queue = work.queue_by_number(step.queue_number)
    chunk = None if queue is None else work.find_chunk(queue, step.message_id)
    assert chunk is not None, "the step was found through its message"
    return chunk.record.sender


def ack_step(work: UnitOfWork, operation: CompleteStep) -> Refused | None:
    """Ack a message, and leave its step to the caller."""
    work.follows_steps = False
    refused = _ack(work, operation)
    work.follows_steps = True
    return refused


def _ack(work: UnitOfWork, operation: CompleteStep) -> Refused | None:
    return None if settle(work, operation.ack) == Settled([]) else Refused(STALE_RECEIPT)
