"""Reading the state and the results of workflows."""

from typing import Literal

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.levels import LEVEL_MIN, PIPELINES_LEVEL
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.traits import Scope, Traits
from trimaran.storage.records.workflows import Node, Status, StepDetails, Workflow
from trimaran.storage.rights import Right

SignalState = Literal["waiting", "kept", "delivered", "timed_out"]


class GetWorkflow(Returns["WorkflowInfo"], frozen=True, tag=163):
    """Wait up to `wait_ms` until a workflow has ended or failed, and return it. `queue` is any of its queues."""

    traits = Traits(Right.LOOK, Scope.QUEUE, waits=True)

    queue: str
    workflow: str
    wait_ms: int = 0
    name: str = ""
    """If set, only the steps of this name are counted by name."""

    @property
    def level_required_by_values(self) -> int:
        return PIPELINES_LEVEL if self.name else LEVEL_MIN

    def awaited_id(self, outcome: WorkflowInfo) -> int | None:
        return outcome.workflow.waiter_id if outcome.is_pending else None


class ListWorkflows(Returns["WorkflowList"], frozen=True, tag=164):
    """List the workflows that belong to a queue, newest first, from the number `start` down."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    limit: int
    status: Status | None = None
    start: int = 2**32 - 1


class FindWorkflow(Returns["WorkflowList"], frozen=True, tag=313):
    """List the workflows with an id, of which each shard has at most one."""

    traits = Traits(Right.LOOK, Scope.ALL_SHARDS, level=PIPELINES_LEVEL)

    workflow: str
    patterns: list[str] = []


class ReadWorkflowResult(Returns["ResultPage"], frozen=True, tag=165):
    """Read the result of a workflow that has succeeded, from the node `start` on."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    workflow: str
    start: int = 0
    sender: str = ""


class ReadStepInput(Returns["ResultPage"], frozen=True, tag=166):
    """Check that a message is a step that may run, and read the result of its predecessor from the node `start` on."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    message_id: int
    start: int = 0
    only_checks: bool = False


class ListSteps(Returns["StepPage"], frozen=True, tag=167):
    """List one page of a workflow's steps.

    A workflow is a tree of numbered nodes. One page covers a limited number of nodes, beginning with node `start`.
    """

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    workflow: str
    start: int = 0
    with_containers: bool = False
    """Whether to also list the container nodes (chains and groups of steps). The result then includes the containers on
    this page, and all containers that enclose the page's first node.
    """


class Submission(msgspec.Struct, array_like=True, frozen=True):
    """Who has enqueued a workflow, and with which arguments. It is empty for a workflow from before level 14."""

    senders: list[str] = []
    """The access key, and its successors."""
    arguments: str = ""
    """Those of the first step that has any."""
    fingerprint: str = ""


class StepMessage(msgspec.Struct, array_like=True, frozen=True):
    """The state of a step's message, as in `MessageInfo`, with its note and the error of its last attempt."""

    state: str
    attempts: int
    due_ms: Instant
    note: str | None
    error: str


class StepPage(msgspec.Struct, array_like=True, frozen=True, tag=167):
    """A page of steps. `resume` is the `start` of the next page, if there is one."""

    workflow: Workflow
    steps: list[Node]
    resume: int | None

    @property
    def submission(self) -> Submission:
        """Empty below level 14, like `details` and `messages`."""
        return Submission()

    @property
    def details(self) -> dict[int, StepDetails]:
        """The details of the steps that have any, by node."""
        return {}

    @property
    def messages(self) -> dict[int, StepMessage]:
        """The messages of the steps that have one, by node."""
        return {}


class DetailedStepPage(StepPage, frozen=True, tag=315):
    """Returned from level 14 on."""

    submission: Submission = Submission()
    details: dict[int, StepDetails] = {}
    messages: dict[int, StepMessage] = {}


class WorkflowInfo(msgspec.Struct, array_like=True, frozen=True, tag=163):
    """A workflow, some of its dead and failed steps, and the queues that block its steps."""

    workflow: Workflow
    failures: list[Node]
    blocking: list[str]

    @property
    def submission(self) -> Submission:
        """Empty below level 14, like `counts` and `signals`."""
        return Submission()

    @property
    def counts(self) -> dict[str, list[int]]:
        """For the first few names, the number of their steps in each `NodeState`."""
        return {}

    @property
    def signals(self) -> dict[str, SignalState]:
        """The first few signals, by name."""
        return {}

    @property
    def is_pending(self) -> bool:
        """Whether it is neither ended nor failed."""
        return self.workflow.status in ("uploading", "running")


class DetailedWorkflowInfo(WorkflowInfo, frozen=True, tag=316):
    """Returned from level 14 on."""

    submission: Submission = Submission()
    counts: dict[str, list[int]] = {}
    signals: dict[str, SignalState] = {}


class WorkflowList(msgspec.Struct, array_like=True, frozen=True, tag=164):
    """A page of workflows. `resume` is the `start` of the next page, if there is one."""

    workflows: list[Workflow]
    resume: int | None = None

    @property
    def submissions(self) -> list[Submission]:
        """One for each workflow. They are empty below level 14."""
        return [Submission()] * len(self.workflows)


class DetailedWorkflowList(WorkflowList, frozen=True, tag=317):
    """Returned from level 14 on."""

    submissions: list[Submission] = []


class ResultItem(msgspec.Struct, array_like=True, frozen=True):
    """A part of a result, in pre-order. Without any field, it is a step whose result is not stored."""

    members: int | None = None
    """A group: the results of this many members follow."""
    failure: Node | None = None
    """A member that has failed, because of this step."""
    has_value: bool = False
    """A step, whose result is the next message of the block."""


class ResultPage(msgspec.Struct, array_like=True, frozen=True, tag=165):
    """A page of a result. `resume` is the `start` of the next page, if there is one."""

    items: list[ResultItem]
    resume: int | None = None

    @property
    def signals(self) -> dict[int, tuple[str, str]]:
        """The name and the value of each signal that has completed a step, by the position of that step's item."""
        return {}


class ResultPageWithSignals(ResultPage, frozen=True, tag=318):
    """A page with at least one signal."""

    signals: dict[int, tuple[str, str]] = {}


WorkflowQuery = GetWorkflow | ListWorkflows | FindWorkflow | ReadWorkflowResult | ReadStepInput | ListSteps
WorkflowQueryOutcome = (
    WorkflowInfo
    | DetailedWorkflowInfo
    | WorkflowList
    | DetailedWorkflowList
    | ResultPage
    | ResultPageWithSignals
    | StepPage
    | DetailedStepPage
)
