"""Listing workflows, and reading the state of one and of its steps."""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Grant
from trimaran.api.gateway.message_options import check_text
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.times import timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.parameters import WaitMs, between
from trimaran.api.native.messages.failures import failure_type
from trimaran.api.native.workflows import access
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import Section
from trimaran.storage.limits import WORKFLOW_NAME_BYTES_MAX
from trimaran.storage.operations.workflows.queries import (
    FindWorkflow,
    GetWorkflow,
    ListSteps,
    ListWorkflows,
    SignalState,
    StepPage,
    Submission,
    WorkflowInfo,
    WorkflowList,
)
from trimaran.storage.queries.workflows import FAILURES_MAX, LIST_MAX, NAMES_MAX
from trimaran.storage.records.workflows import NO_DETAILS, Node, NodeState, Status, Workflow
from trimaran.storage.rights import Right

START_MAX = 2**32 - 1
Start = Annotated[int, between(0, START_MAX, "The previous page's `next`.")]
Next = Annotated[int, describe("Present if there is another page: pass it as `start`.")]
_Arguments = Annotated[str, describe("The start of a task's arguments, as one line of text.")]


class StepCountsOut(msgspec.Struct):
    """The number of a workflow's steps, and how many are in each state."""

    total: Count
    waiting: Annotated[int, describe("Not enqueued yet.")]
    blocked: Annotated[int, describe("Due, but their queue is full, over a quota or missing.")]
    enqueued: Annotated[int, describe("Ready, delayed or leased.")]
    dead: Annotated[int, describe("Dead letters. The workflow continues when they are retried.")]
    succeeded: Count
    failed: Annotated[int, describe("Removed without an ack, or dead-lettered in a group that allows failures.")]
    cancelled: Annotated[int, describe("The workflow has ended without them.")]


_STATES = StepCountsOut.__struct_fields__[1:]
"""The API's name for each `NodeState`, indexed by the state's value."""


class WorkflowStepOut(msgspec.Struct):
    """A step of a workflow. Its arguments, progress and error text are for its sender, and for readers of its queue."""

    node: Count
    name: str
    state: Annotated[str, describe(enum=list(_STATES))]
    queue: Annotated[str, describe("Omitted, like `message_id`, if the access key may not see it.")] | UnsetType = UNSET
    message_id: Id | UnsetType = UNSET
    arguments: _Arguments | UnsetType = UNSET
    signal: Annotated[str, describe("The signal for which it waits.")] | UnsetType = UNSET
    message_state: Annotated[str, describe(enum=["ready", "leased", "delayed", "dead"])] | UnsetType = UNSET
    attempts: Count | UnsetType = UNSET
    due: Annotated[Time, describe("The end of its delay, or of its wait for the signal.")] | UnsetType = UNSET
    progress: Annotated[str, describe("Its consumer's latest note.")] | UnsetType = UNSET
    error: Annotated[str, describe("Why its last attempt, or the step itself, has failed.")] | UnsetType = UNSET
    continued_at: Annotated[Count, describe("The first node of its continuation.")] | UnsetType = UNSET


class WorkflowContainerOut(msgspec.Struct):
    """A chain, whose members run in sequence, or a group, whose members run in parallel."""

    node: Count
    kind: Literal["chain", "group"]
    last_node: Annotated[Count, describe("Its last nested node. It contains all nodes from `node` + 1 to this one.")]
    members: Annotated[Count, describe("The number of steps, chains and groups that are directly inside it.")]
    allow_failures: bool


class WorkflowStepsOut(msgspec.Struct):
    """A page of steps, in the order of their definition. A page may be short or empty even if more pages follow."""

    steps: list[WorkflowStepOut]
    containers: Annotated[
        list[WorkflowContainerOut], describe("The chains and groups that overlap this page, by node.")
    ]
    next: Next | UnsetType = UNSET


class FailedStepOut(msgspec.Struct):
    """A step that is dead or has failed. Its last place is omitted if the access key does not cover that queue."""

    node: Count
    name: str
    reason: str
    removed: Annotated[bool, describe("Whether the step has no message any more, so that it cannot be retried.")]
    tolerated: Annotated[bool, describe("Whether it is in a group that allows failures.")]
    queue: str | UnsetType = UNSET
    message_id: Id | UnsetType = UNSET


class WorkflowSummaryOut(msgspec.Struct, kw_only=True):
    """A workflow and its progress. `arguments` are those of its first step, for its sender and for readers."""

    workflow: str
    name: str
    queues: Annotated[list[str], describe("The queue that it belongs to, and then the other queues of its steps.")]
    status: Status
    steps: StepCountsOut
    created: Time
    ended: Annotated[Time | None, describe("When the status became final. Until then, `failed` can be resumed.")]
    arguments: _Arguments | UnsetType = UNSET


class SignalOut(msgspec.Struct):
    """A signal that has been sent, or for which a step has begun to wait."""

    name: str
    state: SignalState


class WorkflowOut(WorkflowSummaryOut, kw_only=True):
    """A workflow, with the causes of a failure or a delay."""

    failures: Annotated[list[FailedStepOut], describe(f"At most {FAILURES_MAX}. The cause of the status is first.")]
    blocked_by: Annotated[list[str], describe("The queues of the blocked steps.")]
    steps_by_name: Annotated[dict[str, StepCountsOut], describe(f"The counts for at most {NAMES_MAX} names of steps.")]
    signals: Annotated[list[SignalOut], describe(f"At most {NAMES_MAX}, by name.")]
    fingerprint: Annotated[str, describe("That of the upload. Only for its sender and for readers.")] | UnsetType = (
        UNSET
    )


class WorkflowsOut(msgspec.Struct):
    """A page of workflows, newest first."""

    workflows: list[WorkflowSummaryOut]
    next: Next | UnsetType = UNSET
    omitted: Annotated[Count, describe("The page's workflows that the access key cannot see.")] | UnsetType = UNSET


@action("GET /v1/queues/{queue}/workflows", Right.LOOK)
async def list_workflows(
    call: Call,
    queue: str,
    status: Literal["any", Status] = "any",
    limit: Annotated[int, between(1, LIST_MAX, "The maximum page size.")] = 100,
    start: Start | None = None,
) -> WorkflowsOut:
    """List the workflows that belong to a queue. Those with a queue that the access key does not cover are omitted."""
    wanted = None if status == "any" else status
    page = await call.run(ListWorkflows(queue, limit, wanted, START_MAX if start is None else start))
    return visible_workflows(call.grant, page)


@action("GET /v1/workflows/{workflow}", Right.LOOK)
async def find_workflow(call: Call, workflow: str) -> WorkflowsOut:
    """Find a workflow by its id alone. The list has several only if queues in different shards use that id."""
    return visible_workflows(call.grant, await call.run(FindWorkflow(workflow)))


def visible_workflows(grant: Grant, page: WorkflowList) -> WorkflowsOut:
    """Return the workflows of a page that an access key may see."""
    pairs = zip(page.workflows, page.submissions, strict=True)
    visible = [_summary(grant, *each) for each in pairs if access.may(grant, Right.LOOK, *each)]
    omitted = len(page.workflows) - len(visible)
    return WorkflowsOut(visible, UNSET if page.resume is None else page.resume, omitted or UNSET)


@action("GET /v1/queues/{queue}/workflows/{workflow}", Right.LOOK)
async def get_workflow(
    call: Call,
    queue: str,
    workflow: str,
    wait_ms: WaitMs = 0,
    name: Annotated[str, describe("Limit `steps_by_name` to this name.")] = "",
) -> WorkflowOut:
    """Return the state of a workflow, optionally after waiting until it has ended or failed."""
    check_text(name, WORKFLOW_NAME_BYTES_MAX, "name", empty=True)
    query = GetWorkflow(queue, workflow, wait_ms, name)
    found: WorkflowInfo = (await call.app[DRAIN].poll(query, call.submit)).outcome
    access.require(call.request, Right.LOOK, found.workflow, found.submission)
    with_text = await access.reads_failed_steps(call, found, found.failures)
    may_read = access.may(call.grant, Right.READ, found.workflow, found.submission)
    return WorkflowOut(
        **msgspec.structs.asdict(_summary(call.grant, found.workflow, found.submission)),
        failures=[failed_step(each, call.grant, with_text=with_text) for each in found.failures],
        blocked_by=found.blocking,
        steps_by_name={name: StepCountsOut(sum(counts), *counts) for name, counts in found.counts.items()},
        signals=[SignalOut(*each) for each in found.signals.items()],
        fingerprint=(may_read and found.submission.fingerprint) or UNSET,
    )


@action("GET /v1/queues/{queue}/workflows/{workflow}/steps", Right.LOOK)
async def list_steps(call: Call, queue: str, workflow: str, start: Start = 0) -> WorkflowStepsOut:
    """List the steps of a workflow, with their states and their messages, and the chains and groups around them."""
    page = await call.run(ListSteps(queue, workflow, start, True))
    access.require(call.request, Right.LOOK, page.workflow, page.submission)
    steps = []
    containers = []
    for node in page.steps:
        if node.kind in ("chain", "group"):
            last_node = node.end - 1
            containers.append(
                WorkflowContainerOut(node.number, node.kind, last_node, node.members, node.allows_failures)
            )
        else:
            steps.append(_step(call.grant, page, node))
    return WorkflowStepsOut(steps, containers, page.resume or UNSET)


def _step(grant: Grant, page: StepPage, node: Node) -> WorkflowStepOut:
    state = NodeState.SUCCEEDED if node.kind == "continued" else node.state
    out = WorkflowStepOut(node.number, node.name, _STATES[state], *_queue_and_message_id(node, grant))
    details = page.details.get(node.number, NO_DETAILS)
    message = page.messages.get(node.number)
    error = node.reason or (message.error if message else "")
    out.signal = details.signal or UNSET
    out.continued_at = node.last_member if node.kind == "continued" else UNSET
    if message is not None:
        out.message_state = message.state
        out.attempts = message.attempts
        out.due = timestamp(message.due_ms) if message.state == "delayed" else UNSET
    if grant.may(Right.READ, node.queue) or access.is_own(grant, page.workflow, page.submission):
        out.arguments = details.arguments or UNSET
        out.progress = (message and message.note) or UNSET
        out.error = error or UNSET
    else:
        out.error = failure_type(error) or UNSET
    return out


def failed_step(step: Node, grant: Grant, *, with_text: bool) -> FailedStepOut:
    """Return a failed step as a response object. Without `with_text`, only a reader of its queue gets the text."""
    reason = step.reason if with_text or grant.may(Right.READ, step.queue) else failure_type(step.reason)
    is_removed = not step.queue_number
    return FailedStepOut(
        step.number, step.name, reason, is_removed, step.is_tolerated, *_queue_and_message_id(step, grant)
    )


def _queue_and_message_id(step: Node, grant: Grant) -> tuple[str | UnsetType, int | UnsetType]:
    return (step.queue, step.message_id or UNSET) if grant.may(Right.LOOK, step.queue) else (UNSET, UNSET)


def _summary(grant: Grant, workflow: Workflow, submission: Submission) -> WorkflowSummaryOut:
    return WorkflowSummaryOut(
        workflow=workflow.id,
        name=workflow.name,
        queues=workflow.queues,
        status=workflow.status,
        steps=StepCountsOut(sum(workflow.steps), *workflow.steps),
        created=timestamp(workflow.created_ms),
        ended=timestamp(workflow.ended_ms) if workflow.ending else None,
        arguments=(access.may(grant, Right.READ, workflow, submission) and submission.arguments) or UNSET,
    )


ROUTES = Section.WORKFLOWS.routes(
    list_workflows.route,
    Example("/v1/queues/images/workflows?status=succeeded"),
    get_workflow.route,
    Example("/v1/queues/images/workflows/w7?wait_ms=1000"),
    list_steps.route,
    Example("/v1/queues/images/workflows/w7/steps"),
    find_workflow.route,
    Example("/v1/workflows/w7"),
)
