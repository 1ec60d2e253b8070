"""Sending a signal. The step that waits for it is a delayed message, which only a timeout delivers."""

from trimaran.storage import records
from trimaran.storage.lookup import state_of
from trimaran.storage.operations.refusals import SIGNAL_CONFLICT, SIGNAL_TOO_LATE, Refused
from trimaran.storage.operations.workflows.commands import SendSignal, SignalSent
from trimaran.storage.records.workflows import NO_NODE, Node, NodeState, Phase, Signal, Workflow, signal_key
from trimaran.storage.rules.messages import find_message
from trimaran.storage.rules.workflows import contents, progress
from trimaran.storage.rules.workflows.completion import check_quota
from trimaran.storage.work import history
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, read_details, read_signal


def send_signal(work: UnitOfWork, record: Workflow, operation: SendSignal) -> SignalSent | Refused:
    """Store a signal's value, and complete the step that waits for it."""
    old = read_signal(work.state, record, operation.signal)
    new = Signal(old.node, operation.value)
    if old == new:
        return SignalSent(old.node != NO_NODE, True)
    if old.value is not None and not operation.replaces:
        return Refused(SIGNAL_CONFLICT)
    if record.phase > Phase.RUNNING or record.ending:
        return Refused(SIGNAL_TOO_LATE)
    with OpenWorkflow(work, record) as workflow:
        if (refused := check_quota(workflow, new.size)) is not None:
            return refused
        if old.value is None and old.node != NO_NODE:
            step = workflow.node(old.node)
            is_same_step = read_details(work.state, record, step.number).signal == operation.signal
            if not (is_same_step and _withdraw(work, workflow, step)):
                return Refused(SIGNAL_TOO_LATE)
            workflow.end_node(step)
        work.state.put(signal_key(record.number, operation.signal), records.encode(new))
        record.bytes += new.size - old.size
        progress.advance(work, workflow)
    return SignalSent(new.node != NO_NODE, False)


def _withdraw(work: UnitOfWork, workflow: OpenWorkflow, step: Node) -> bool:
    """Remove the message of a step that is still waiting, as if it had been acked. Returns False after the timeout."""
    if step.state is NodeState.BLOCKED:
        contents.discard(workflow, step)
        return True
    queue = work.queue_by_number(step.queue_number) if step.state is NodeState.ACTIVE else None
    found = queue and find_message(work, queue, step.message_id)
    if not found or state_of(found[1]) != "delayed":
        return False
    step.queue_number = 0
    work.follows_steps = False
    with found[0] as chunk:
        chunk.queue.counts.acked += 1
        history.note(chunk, 0, 1, history.ACKED)
        chunk.drop(found[1], history.ACKED)
    work.follows_steps = True
    return True
