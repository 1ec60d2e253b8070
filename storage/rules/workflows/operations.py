"""Dispatches the operations of workflows, and cancels workflows."""

from trimaran.storage.authorities import lineage
from trimaran.storage.levels import WORKFLOWS_LEVEL
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.messages import CancelMessage
from trimaran.storage.operations.refusals import MALFORMED, RESULT_FORBIDDEN, WORKFLOW_NOT_FOUND, Refused
from trimaran.storage.operations.workflows.commands import (
    CancelJob,
    CancelWorkflow,
    CompleteStep,
    ContinueMessage,
    SendSignal,
    UploadWorkflow,
    WorkflowOperation,
)
from trimaran.storage.records.workflows import Phase, Workflow, id_of_job
from trimaran.storage.rules.batches import EntryBlock
from trimaran.storage.rules.links import link
from trimaran.storage.rules.messages import cancel_message, find_message
from trimaran.storage.rules.workflows import cleanup, progress
from trimaran.storage.rules.workflows.completion import complete
from trimaran.storage.rules.workflows.continuations import continue_message
from trimaran.storage.rules.workflows.signals import send_signal
from trimaran.storage.rules.workflows.upload import upload
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, find_workflow, find_workflow_through, read_sender


def apply(work: UnitOfWork, operation: WorkflowOperation, bodies: EntryBlock) -> Outcome:
    """Apply an operation."""
    if work.level < WORKFLOWS_LEVEL:
        return Refused(MALFORMED)
    match operation:
        case UploadWorkflow():
            outcome = upload(work, operation, bodies)
            if not isinstance(outcome, Refused):
                for name in operation.resource_names[1:]:
                    link(work, (operation.queue, name))
            return outcome
        case CompleteStep():
            return complete(work, operation, bodies)
        case ContinueMessage():
            return continue_message(work, operation, bodies)
        case CancelJob():
            return _cancel_job(work, operation)
        case CancelWorkflow() | SendSignal():
            record = find_workflow_through(work.state, work.ownership, operation.queue, operation.workflow)
            if record is None:
                return Refused(WORKFLOW_NOT_FOUND)
            return send_signal(work, record, operation) if isinstance(operation, SendSignal) else _cancel(work, record)


def _cancel(work: UnitOfWork, record: Workflow) -> Done:
    if record.phase <= Phase.RUNNING:
        with OpenWorkflow(work, record) as workflow:
            record.is_cancelled = True
            workflow.decide("cancelled")
            cleanup.begin_sweep(workflow, Phase.CLOSING)
            progress.advance(work, workflow)
    return Done()


def _cancel_job(work: UnitOfWork, operation: CancelJob) -> Outcome:
    """While its continuation is being uploaded, a job has both a message and a workflow."""
    queue = work.queue(operation.queue)
    message = queue and find_message(work, queue, operation.message_id)
    record = find_workflow(work.state, id_of_job(operation.queue, operation.message_id))
    is_running = record is not None and record.phase <= Phase.RUNNING
    sender = message[0].record.sender if message else read_sender(work.state, record) if record else ""
    if operation.only_from and (message or is_running) and operation.only_from not in lineage(work.state, sender):
        return Refused(RESULT_FORBIDDEN)
    outcome = cancel_message(work, CancelMessage(operation.queue, operation.message_id))
    return _cancel(work, record) if record and is_running else outcome
