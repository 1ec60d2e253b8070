"""The sweeps over a workflow's nodes: when it ends, when it is deleted, and when a continuation is abandoned."""

from trimaran.storage import keys
from trimaran.storage.limits import HISTORY_MS, WORKFLOW_KEPT_BYTES_MAX, WORKFLOW_KEPT_MS_MIN
from trimaran.storage.operations.messages import CancelMessage
from trimaran.storage.records.workflows import (
    Node,
    NodeState,
    Phase,
    catalog_key,
    digests_prefix,
    extras_prefix,
    listing_prefix,
    node_key,
)
from trimaran.storage.rules.messages import cancel_message
from trimaran.storage.rules.workflows import contents
from trimaran.storage.work import usage
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, find_catalog, find_node, last_node, read_workflow


def begin_sweep(workflow: OpenWorkflow, phase: Phase) -> None:
    """Enter the phase `CLOSING` or `DELETING`, unless the workflow has reached it."""
    if workflow.record.phase < phase:
        workflow.record.phase = phase
        workflow.record.cursor = 0


def close_next(work: UnitOfWork, workflow: OpenWorkflow) -> None:
    """Close the next node. After a failed step all results stay, because its dead letter may still be retried."""
    record = workflow.record
    if (node := find_node(work.state, record, record.cursor)) is not None:
        _close(work, workflow, node)
    record.cursor += 1
    if record.cursor == record.uploaded:
        record.phase = Phase.KEPT
        record.expires_ms = work.now_ms + _kept_ms(work, record.queues[0], record.kept_bytes)


def _close(work: UnitOfWork, workflow: OpenWorkflow, node: Node) -> None:
    record = workflow.record
    keeps_result = not record.is_cancelled and (node.is_final or record.steps[NodeState.FAILED])
    if not (node.state is NodeState.SUCCEEDED and keeps_result):
        contents.discard(workflow, node)
    if node.state < NodeState.SUCCEEDED:
        workflow.put(node, NodeState.CANCELLED)
    if record.is_cancelled:
        workflow.unschedule(node)
        _remove_message(work, workflow, node)


def _remove_message(work: UnitOfWork, workflow: OpenWorkflow, step: Node) -> None:
    if step.queue_number:
        queue = work.queue_by_number(step.queue_number)
        step.queue_number = 0
        # Store the step first, so that removing its message does not open the workflow again.
        workflow.put(step)
        if queue is not None:
            cancel_message(work, CancelMessage(queue.name, step.message_id))


def _kept_ms(work: UnitOfWork, name: str, size: int) -> int:
    queue = work.queue(name)
    catalog = find_catalog(work.state, name)
    assert queue is not None, "a workflow stops when its queue is deleted"
    assert catalog is not None, "a queue with a workflow has a catalog"
    kept_ms = queue.settings.history_ms or HISTORY_MS
    return min(kept_ms, WORKFLOW_KEPT_MS_MIN) if catalog.kept_bytes + size > WORKFLOW_KEPT_BYTES_MAX else kept_ms


def delete_next(work: UnitOfWork, workflow: OpenWorkflow) -> None:
    """Delete the next node. Its message stays as an ordinary one, unless the workflow was cancelled."""
    record = workflow.record
    if (extra := work.state.first(extras_prefix(record.number))) is not None:
        work.state.delete(extra[0])
        if record.cursor == record.uploaded - 1:
            return  # the last node goes when nothing else is left
    node = find_node(work.state, record, record.cursor)
    record.cursor += 1
    if node is None:
        return
    contents.discard(workflow, node)
    if record.is_cancelled:
        _remove_message(work, workflow, node)
    workflow.unindex(node)
    workflow.unschedule(node)
    work.state.delete(digests_prefix(record.number) + keys.u32(node.number))
    work.state.delete(node_key(record.number, node.number))


def abandon_next(work: UnitOfWork, workflow: OpenWorkflow, root: Node) -> None:
    """Delete the last node of a continuation that was never completed."""
    node = last_node(work.state, workflow.record, root)
    if node.kind == "step":
        contents.discard(workflow, node)
        workflow.forget_step(node)
    workflow.unschedule(node)
    work.state.delete(node_key(workflow.record.number, node.number))


def queue_deleted(work: UnitOfWork, name: str) -> None:
    """Stop the workflows that belong to a queue at once. A timer deletes them."""
    if (catalog := find_catalog(work.state, name)) is not None:
        work.state.delete(catalog_key(name))
        usage.count_bytes(work, name, catalog.owner, -catalog.bytes, -catalog.nodes)
        work.set_timer(work.now_ms, keys.TIMER_WORKFLOW_CATALOG, keys.u32(catalog.number))


def catalog_due(work: UnitOfWork, catalog: int, steps_max: int) -> int:
    """Begin to delete the workflows of a deleted queue. Returns the steps done."""
    for steps in range(steps_max):
        if (found := work.state.first(listing_prefix(catalog))) is None:
            return steps
        with OpenWorkflow(work, read_workflow(work.state, keys.read_u32(found[0][-4:]))) as workflow:
            begin_sweep(workflow, Phase.DELETING)
    work.set_timer(work.now_ms, keys.TIMER_WORKFLOW_CATALOG, keys.u32(catalog))
    return steps_max
