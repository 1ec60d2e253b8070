"""Decides who may use a workflow: its sender, and keys with a right on all its queues."""

from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.access.rights import Grant
from trimaran.api.gateway.submit import submitter_of
from trimaran.api.management.calls import Call
from trimaran.api.native.messages.failures import reads_failures
from trimaran.storage.limits import WORKFLOW_NODES_MAX
from trimaran.storage.operations.workflows.queries import ListSteps, StepPage, Submission, WorkflowInfo
from trimaran.storage.queries.workflows import FAILURES_MAX
from trimaran.storage.records.workflows import Node, Workflow
from trimaran.storage.rights import Need, Right


def is_own(grant: Grant, workflow: Workflow, submission: Submission) -> bool:
    """Whether a key has enqueued a workflow, and is still a producer of its queue.

    The other queues do not matter, because a continuation adds them without the sender.
    """
    return grant.owner in submission.senders and grant.may(Right.SEND, workflow.queues[0])


def may(grant: Grant, right: Right, workflow: Workflow, submission: Submission) -> bool:
    """Whether a workflow is the key's own, or the key has `right` on all its queues."""
    return is_own(grant, workflow, submission) or all(grant.may(right, name) for name in workflow.queues)


def require(request: web.Request, right: Right, workflow: Workflow, submission: Submission) -> None:
    """Raise `Problem` unless `may` is true."""
    if not is_own(request[GRANT], workflow, submission):
        for name in workflow.queues:
            submitter_of(request).require(Need(right, name))


async def find_authorized(call: Call, right: Right, queue: str, workflow: str) -> StepPage:
    """Return a workflow in a page without steps, its cheapest description. Raises `Problem` unless `may` is true."""
    found = await call.run(ListSteps(queue, workflow, start=WORKFLOW_NODES_MAX))
    require(call.request, right, found.workflow, found.submission)
    return found


async def reads_failed_steps(call: Call, found: WorkflowInfo | StepPage, steps: list[Node]) -> bool:
    """Whether the client may read the reasons of a workflow's failed `steps`. Raises `ClusterError`."""
    if is_own(call.grant, found.workflow, found.submission):
        return True
    messages = [(step.queue, step.message_id) for step in steps[:FAILURES_MAX]]
    return await reads_failures(call, found.workflow.queues, messages)
