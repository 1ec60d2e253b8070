"""Continuations: nodes that a consumer uploads, and that take the place of its message.

A step's continuation joins that step's workflow. Any other message becomes the first step of a new workflow.
"""

from trimaran.storage.limits import WORKFLOW_NODES_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused, WorkflowFault
from trimaran.storage.operations.workflows.commands import ContinueMessage, MessageContinued
from trimaran.storage.records.workflows import NO_NODE, Node, NodeState, Phase, Workflow, id_of_job
from trimaran.storage.rules.batches import EntryBlock
from trimaran.storage.rules.links import link
from trimaran.storage.rules.messages import find_message
from trimaran.storage.rules.workflows import cleanup, completion, enqueuing, parts, progress, upload
from trimaran.storage.work import forwards
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflow_steps import find_step, is_cancelled
from trimaran.storage.work.workflows import OpenWorkflow, find_workflow, last_node, read_node


def continue_message(work: UnitOfWork, operation: ContinueMessage, bodies: EntryBlock) -> MessageContinued | Refused:
    """Store a part of a continuation. If it is the last, ack the message and start the continuation."""
    if isinstance(chunk := _held_message(work, operation), Refused):
        return chunk
    found = find_step(work.state, chunk.queue.number, chunk.id, chunk.record)
    is_step = found is not None and OpenWorkflow(work, found[0]).awaits(found[1])
    job_id = id_of_job(operation.queue, operation.message_id)
    earlier = None if is_step else find_workflow(work.state, job_id)
    if is_cancelled(work.state, chunk.record) or (earlier and earlier.phase is not Phase.UPLOADING):
        return Refused(refusals.WORKFLOW_CANCELLED)
    record: Workflow | None = None
    host = Node(0, "step", 1, name=operation.name, queue=operation.queue, message_id=operation.message_id)
    if found and is_step:
        record, host = found
    elif earlier and operation.first:
        record = earlier
        host = read_node(work.state, earlier, 0)
    elif earlier:
        with OpenWorkflow(work, earlier) as abandoned:
            cleanup.begin_sweep(abandoned, Phase.DELETING)
    # An earlier upload is abandoned even if this part is refused. Otherwise it could fill the quota forever.
    if record and not operation.first and host.last_member != NO_NODE:
        with OpenWorkflow(work, record) as workflow:
            workflow.abandon_continuation(host)
            workflow.put(host)
    if isinstance(place := _place(work, operation, record, host), Refused):
        return place
    root, size, tree = place
    if isinstance(block := parts.check(work, operation, bodies, tree), Refused):
        return block
    sender = chunk.record.sender
    is_last = tree.parent is None
    ack = completion.ack_step if is_step else completion.ack
    if is_last and (refused := ack(work, operation.completion)) is not None:
        return refused

    with OpenWorkflow(work, record) if record else upload.create(work, operation, job_id, 1, sender) as workflow:
        if record is None:
            # If the incomplete workflow is cancelled, so is the job.
            host.queue_number = chunk.queue.number if chunk.queue.name == host.queue else 0
            workflow.record.uploaded = 1
            workflow.add_steps(host.name, 1)
            workflow.put(host, NodeState.ACTIVE)
        record = workflow.record
        record.expires_ms = work.now_ms + operation.timeout_ms
        record.size = max(record.size, root + size)
        if root == host.number:
            workflow.forget_step(host)
        else:
            record.uploaded += len(operation.nodes)
            _attach(workflow, host, root, is_complete=is_last)
        parts.store(work, workflow, operation, tree, block, sender)
        if is_last:
            progress.begin(work, workflow, workflow.node(root))
    for name in operation.resource_names:
        if name != record.queues[0]:
            link(work, (record.queues[0], name))
    if is_last:
        enqueuing.fill_vacancy(work, operation.queue)
    return MessageContinued(operation.first + len(operation.nodes), size, record.id)


def _held_message(work: UnitOfWork, operation: ContinueMessage) -> OpenChunk | Refused:
    """Return the chunk of the message if the receipt could still ack it."""
    if (queue := work.queue(operation.queue)) is None:
        return Refused(refusals.QUEUE_NOT_FOUND, queue=operation.queue)
    moved = forwards.follow(work, queue, operation.token, operation.message_id)
    found = find_message(work, *(moved or (queue, operation.message_id)))
    if found is None or (found[1].attempts if moved else abs(found[1].token) != operation.token):
        return Refused(refusals.STALE_RECEIPT)
    return found[0]


def _place(
    work: UnitOfWork, operation: ContinueMessage, record: Workflow | None, host: Node
) -> tuple[int, int, parts.Tree] | Refused:
    """Return the number of a continuation's root, the number of its nodes, and the tree for the part."""
    if not operation.first:
        size = 1 + operation.nodes[0].descendants
        # A single step replaces its host, so a loop neither nests nor grows.
        root = host.number if operation.nodes[0].kind == "step" else record.size if record else 1
        if root + size > WORKFLOW_NODES_MAX:
            return Refused(refusals.WORKFLOW_INVALID, WORKFLOW_NODES_MAX, detail=WorkflowFault.TOO_MANY_NODES.value)
        return root, size, parts.Tree(work, record, NO_NODE, root, host)
    if record is None or host.last_member == NO_NODE:
        return Refused(refusals.WORKFLOW_NOT_FOUND)
    top = read_node(work.state, record, host.last_member)
    size = top.end - top.number
    cursor = last_node(work.state, record, top)
    following = cursor.number + 1
    if following != top.number + operation.first:
        return upload.out_of_order(following - top.number, size)
    while cursor.end == following:
        cursor = read_node(work.state, record, cursor.parent)
    return top.number, size, parts.Tree(work, record, cursor.number, top.number, host)


def _attach(workflow: OpenWorkflow, host: Node, root: int, *, is_complete: bool) -> None:
    host.last_member = root
    if is_complete:
        workflow.put(host, NodeState.SUCCEEDED)  # it stays in the counts as a step that has succeeded
        host.kind = "continued"
        host.state = NodeState.ACTIVE
        host.members = 1
        host.queue_number = 0
        host.reason = ""
    workflow.put(host)
