"""Uploading: a workflow's nodes arrive in pre-order, in as many operations as they need."""

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import PIPELINES_LEVEL
from trimaran.storage.limits import WORKFLOW_RESERVED_BYTES_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused, WorkflowFault
from trimaran.storage.operations.workflows.commands import Part, UploadRepeated, UploadWorkflow, WorkflowUploaded
from trimaran.storage.records.workflows import (
    DIGEST_BYTES,
    NO_NODE,
    Catalog,
    NodeState,
    Phase,
    Workflow,
    catalog_key,
    digests_prefix,
    fingerprint_key,
    sender_key,
)
from trimaran.storage.rules.batches import EntryBlock
from trimaran.storage.rules.workflows import parts, progress
from trimaran.storage.work.numbers import queue_number
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, find_catalog, find_workflow, read_fingerprint, read_node


def upload(work: UnitOfWork, operation: UploadWorkflow, bodies: EntryBlock) -> WorkflowUploaded | Refused:
    """Store some nodes of a workflow, and start it if they are the last."""
    record = find_workflow(work.state, operation.workflow)
    if (decided := _check_position(work, record, operation)) is not None:
        if record is not None and record.phase is Phase.UPLOADING and not isinstance(decided, Refused):
            # A client abandons an upload by repeating a part with a short timeout.
            with OpenWorkflow(work, record):
                record.expires_ms = min(record.expires_ms, work.now_ms + operation.timeout_ms)
        return decided
    tree = parts.Tree(work, record, record.cursor if record else NO_NODE)
    if isinstance(block := parts.check(work, operation, bodies, tree), Refused):
        return block
    size = 1 + operation.nodes[0].descendants
    with (
        OpenWorkflow(work, record)
        if record
        else create(work, operation, operation.workflow, size, bodies.sender) as workflow
    ):
        record = workflow.record
        record.expires_ms = work.now_ms + operation.timeout_ms
        record.uploaded += len(operation.nodes)
        record.cursor = NO_NODE if tree.parent is None else tree.parent.number
        if operation.fingerprint:
            work.state.put(fingerprint_key(record.number), operation.fingerprint.encode())
        if operation.digests:
            work.state.put(digests_prefix(record.number) + keys.u32(operation.first), operation.digests)
        parts.store(work, workflow, operation, tree, block, bodies.sender)
        if record.uploaded == record.size:
            progress.begin(work, workflow, workflow.node(0))
    return WorkflowUploaded(record.uploaded, record.size)


def _check_position(
    work: UnitOfWork, record: Workflow | None, operation: UploadWorkflow
) -> WorkflowUploaded | Refused | None:
    """Return the outcome, unless these nodes are the next ones."""
    first = operation.first
    if record is None:
        return Refused(refusals.WORKFLOW_NOT_FOUND) if first else None
    size = read_node(work.state, record, 0).end  # without continuations
    uploaded = min(record.uploaded, size)
    if record.queues[0] != operation.queue or (not first and size != 1 + operation.nodes[0].descendants):
        return Refused(refusals.WORKFLOW_EXISTS)
    if operation.fingerprint != read_fingerprint(work.state, record):
        return Refused(refusals.WORKFLOW_EXISTS)
    if operation.digests and _has_other_nodes(work.state, record, operation):
        return Refused(refusals.WORKFLOW_EXISTS)
    if first + len(operation.nodes) <= uploaded or record.is_cancelled:
        return (UploadRepeated if work.level >= PIPELINES_LEVEL else WorkflowUploaded)(uploaded, size)
    if first != uploaded or record.phase is not Phase.UPLOADING:
        return out_of_order(uploaded, size)
    return None


def _has_other_nodes(state: State, record: Workflow, operation: UploadWorkflow) -> bool:
    """Whether a stored node differs from the operation's node with that number. A node without a digest never does."""
    first = operation.first
    end = min(first + len(operation.nodes), record.uploaded)
    while end > first and (found := state.floor(digests_prefix(record.number), keys.u32(end - 1))) is not None:
        key, digests = found
        start = keys.read_u32(key[-4:])
        stored = digests[DIGEST_BYTES * max(first - start, 0) :]
        given = operation.digests[DIGEST_BYTES * max(start - first, 0) :]
        size = min(len(stored), len(given))
        if stored[:size] != given[:size]:
            return True
        end = start
    return False


def create(work: UnitOfWork, operation: Part, workflow_id: str, size: int, sender: str) -> OpenWorkflow:
    """Create a workflow in the operation's queue, without any nodes."""
    queue = work.queue(operation.queue)
    assert queue is not None, "the part has been checked"
    number = queue_number(work)
    steps = [0] * len(NodeState)
    if (catalog := find_catalog(work.state, queue.name)) is None:
        catalog = Catalog(number, queue.owner)
        work.state.put(catalog_key(queue.name), records.encode(catalog))
    if work.level >= PIPELINES_LEVEL:
        work.state.put(sender_key(number), sender.encode())
    record = Workflow(workflow_id, number, catalog.number, [queue.name], operation.name, size, work.now_ms, steps)
    record.reserved_bytes = min(operation.total_bytes, WORKFLOW_RESERVED_BYTES_MAX) if work.shard.quotas else 0
    return OpenWorkflow(work, record, is_new=True)


def out_of_order(uploaded: int, size: int) -> Refused:
    """Return the refusal of a part that does not follow the stored nodes."""
    stored = f"{uploaded} of the workflow's {size} nodes are stored"
    return Refused(refusals.WORKFLOW_INVALID, detail=f"{WorkflowFault.OUT_OF_ORDER.value}: {stored}")
