"""Sending a signal. The step that waits for it is a delayed message, which only a timeout delivers."""

from trimaran.storage import records
from trimaran.storage.operations.refusals import SIGNAL_CONFLICT, SIGNAL_TOO_LATE, WORKFLOW_NOT_FOUND, Refused
from trimaran.storage.operations.workflows.commands import SendSignal, SignalSent
from trimaran.storage.records.workflows import NO_NODE, Node, Phase, Signal, Workflow, signal_key
from trimaran.storage.rules.messages import find_message
from trimaran.storage.rules.workflows import contents, progress
from trimaran.storage.rules.workflows.completion import check_quota
from trimaran.storage.work import history
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflow_steps import waits_for
from trimaran.storage.work.workflows import OpenWorkflow, is_provisional, read_signal


def send_signal(work: UnitOfWork, record: Workflow, operation: SendSignal) -> SignalSent | Refused:
    """Store a signal's value, and complete the step that waits for it."""
    if is_provisional(work.state, record):
        return Refused(WORKFLOW_NOT_FOUND)  # the job's next run would discard the signal
    old = read_signal(work.state, record, operation.signal)
    new = Signal(old.node, operation.value)
    if old == new:
        return SignalSent(old.node != NO_NODE, True)
    if old.value is not None and not operation.replaces:
        return Refused(SIGNAL_CONFLICT)
    # The parallel steps of a failed one still run, so their waits must be able to end.
    if record.phase > Phase.RUNNING:
        return Refused(SIGNAL_TOO_LATE)
    with OpenWorkflow(work, record) as workflow:
        if (refused := check_quota(workflow, new.size)) is not None:
            return refused
        if old.value is None and old.node != NO_NODE:
            step = workflow.node(old.node)
            if not _withdraw(work, workflow, step, operation.signal):
                return Refused(SIGNAL_TOO_LATE)
            workflow.end_node(step)
        work.state.put(signal_key(record.number, operation.signal), records.encode(new))
        record.bytes += new.size - old.size
        progress.advance(work, workflow)
    return SignalSent(new.node != NO_NODE, False)


def _withdraw(work: UnitOfWork, workflow: OpenWorkflow, step: Node, signal: str) -> bool:
    """Remove the message of a step that is still waiting, as if it had been acked. Returns False after the timeout."""
    queue = work.queue_by_number(step.queue_number)
    found = None if queue is None else find_message(work, queue, step.message_id)
    if not waits_for(work.state, workflow.record, step, signal, found[1] if found else None):
        return False
    if found is None:  # it is blocked
        contents.discard(workflow, step)
        return True
    step.queue_number = 0
    work.follows_steps = False
    with found[0] as chunk:
        chunk.queue.counts.acked += 1
        history.note(chunk, 0, 1, history.ACKED)
        chunk.drop(found[1], history.ACKED)
    work.follows_steps = True
    return True
