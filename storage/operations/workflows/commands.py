"""Uploading, signalling and cancelling a workflow, and completing or continuing one of its steps."""

import re

import msgspec

from trimaran.storage.levels import LEVEL_MIN, PIPELINES_LEVEL
from trimaran.storage.limits import (
    BATCH_MESSAGES_MAX,
    HOLD_MS_MAX,
    ID_END,
    WORKFLOW_NAME_BYTES_MAX,
    WORKFLOW_NODES_MAX,
    WORKFLOW_OPERATION_STEPS,
    WORKFLOW_SIGNAL_BYTES_MAX,
    fits,
)
from trimaran.storage.operations.command import Command, Done, distinct
from trimaran.storage.operations.settle import Ack, Claim
from trimaran.storage.operations.traits import CommandTraits, QueueLayout, Scope, management_traits, send_traits
from trimaran.storage.options import Options
from trimaran.storage.records.workflows import DIGEST_BYTES, Kind, StepDetails
from trimaran.storage.rights import Need, Right
from trimaran.storage.settings import QUEUE_NAME

CHOSEN_ID = re.compile(r"[A-Za-z0-9_-]{1,64}", re.ASCII)
WORKFLOW_ID = re.compile(rf"(?:{CHOSEN_ID.pattern}|(?:{QUEUE_NAME.pattern})\.[0-9]{{1,19}})", re.ASCII)
"""A chosen id, or that of a job which has continued (`storage.records.workflows.id_of_job`)."""
SIGNAL_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,99}", re.ASCII)


class PlannedNode(msgspec.Struct, array_like=True, frozen=True):
    """A node as it is uploaded. The next `descendants` nodes are inside it."""

    kind: Kind
    descendants: int = 0
    allows_failures: bool = False
    queue: str = ""
    name: str = ""
    options: Options | None = None
    details: StepDetails | None = None

    @property
    def signal(self) -> str:
        """The name of the signal for which it waits, or ""."""
        return "" if self.details is None else self.details.signal

    @property
    def is_valid(self) -> bool:
        """Whether it has the fields of its kind, within their limits."""
        if self.allows_failures and self.kind != "group":
            return False
        if self.kind != "step":
            has_step_fields = self.queue or self.name or self.options is not None or self.details
            return (self.kind == "chain") <= self.descendants < WORKFLOW_NODES_MAX and not has_step_fields
        return (
            not self.descendants
            and QUEUE_NAME.fullmatch(self.queue) is not None
            and fits(self.name, WORKFLOW_NAME_BYTES_MAX)
            and (self.options is None or self.options.is_valid)
            and (self.details is None or fits(self.details.arguments, WORKFLOW_NAME_BYTES_MAX))
            and (not self.signal or SIGNAL_NAME.fullmatch(self.signal) is not None)
        )


def _cost_of_upload(upload: Part, layout: QueueLayout) -> int:
    return len(upload.nodes) + WORKFLOW_OPERATION_STEPS


def _cost_of_progress(operation: object, layout: QueueLayout) -> int:
    return WORKFLOW_OPERATION_STEPS


def _is_valid_part(part: Part) -> bool:
    return (
        QUEUE_NAME.fullmatch(part.queue) is not None
        and 0 <= part.first < WORKFLOW_NODES_MAX
        and 0 < len(part.nodes) <= BATCH_MESSAGES_MAX
        and part.total_bytes >= 0
        and 0 < part.timeout_ms <= HOLD_MS_MAX
        and fits(part.name, WORKFLOW_NAME_BYTES_MAX)
        and all(node.is_valid for node in part.nodes)
    )


def _upload_traits(right: Right, level: int) -> CommandTraits:
    return CommandTraits(
        right,
        Scope.QUEUE,
        adds_data=True,
        runs_while_paused=False,
        only_moves_messages=False,
        cost=_cost_of_upload,
        message_count=lambda upload: len(upload.steps),
        level=level,
    )


class UploadWorkflow(Command["WorkflowUploaded"], frozen=True, tag=160):
    """Store the nodes of a workflow from number `first` on, unless they are stored. The last node starts it.

    The item's block has the messages of the steps.
    """

    traits = _upload_traits(Right.SEND, LEVEL_MIN)

    queue: str
    workflow: str
    first: int
    nodes: list[PlannedNode]
    timeout_ms: int
    """An incomplete workflow is deleted unless more nodes arrive within this time."""
    name: str = ""
    total_bytes: int = 0
    """An estimate of the size of all its messages, so that a quota can refuse the first part."""
    sender: str = ""
    digests: bytes = b""
    """A digest of each node's content, which tells a retry from another workflow with the same id. May be empty."""
    fingerprint: str = ""
    """The sender's own digest of all nodes. A repetition must have the same."""

    @property
    def steps(self) -> list[PlannedNode]:
        """The nodes that have a message."""
        return [node for node in self.nodes if node.kind == "step"]

    @property
    def is_valid(self) -> bool:
        has_digests = len(self.digests) in (0, DIGEST_BYTES * len(self.nodes))
        has_names = CHOSEN_ID.fullmatch(self.workflow) is not None and fits(self.fingerprint, WORKFLOW_NAME_BYTES_MAX)
        return has_names and has_digests and _is_valid_part(self)

    @property
    def level_required_by_values(self) -> int:
        return PIPELINES_LEVEL if self.fingerprint or any(node.details for node in self.nodes) else LEVEL_MIN

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue, *[step.queue for step in self.steps])

    def required_rights(self) -> list[Need]:
        """Return the right to send to each queue."""
        return [Need(Right.SEND, name) for name in self.resource_names]


class ContinueMessage(Command["MessageContinued"], frozen=True, tag=310):
    """Upload the nodes that take the place of a leased message. The last node acks the message, and starts them.

    A first part with a valid receipt abandons any earlier upload for that message, even if it is then refused.
    See `UploadWorkflow` and `CompleteStep`.
    """

    traits = _upload_traits(Right.RECEIVE, PIPELINES_LEVEL)

    queue: str
    message_id: int
    token: int
    first: int
    nodes: list[PlannedNode]
    timeout_ms: int
    name: str = ""
    """The label of the message, and of its new workflow, if it is not a step."""
    total_bytes: int = 0
    note: str | None = None

    @property
    def steps(self) -> list[PlannedNode]:
        """The nodes that have a message."""
        return [node for node in self.nodes if node.kind == "step"]

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue, *[step.queue for step in self.steps])

    @property
    def completion(self) -> CompleteStep:
        """The ack that the last part includes."""
        return CompleteStep(self.queue, self.message_id, self.token, note=self.note)

    @property
    def is_valid(self) -> bool:
        return self.completion.is_valid and _is_valid_part(self)

    def required_rights(self) -> list[Need]:
        """Return the right to receive the message, and to send to the queue of each step."""
        names = distinct(*[step.queue for step in self.steps])
        return [Need(Right.RECEIVE, self.queue), *(Need(Right.SEND, name) for name in names)]


Part = UploadWorkflow | ContinueMessage


class CompleteStep(Command[Done], frozen=True, tag=161):
    """Ack a message. If it is a step, it succeeds with the result in the item's block. A stale receipt is refused."""

    traits = send_traits(
        Right.RECEIVE,
        Scope.QUEUE,
        cost=_cost_of_progress,
        message_count=lambda completion: int(completion.has_result),
    )

    queue: str
    message_id: int
    token: int
    has_result: bool = False
    note: str | None = None

    @property
    def ack(self) -> Ack:
        """The ack that it includes."""
        notes = {} if self.note is None else {self.message_id: self.note}
        return Ack(self.queue, [Claim(self.token, self.message_id, 1)], notes=notes)

    @property
    def is_valid(self) -> bool:
        return self.token > 0 and self.ack.is_valid

    @property
    def adds_data(self) -> bool:
        return self.has_result


class CancelWorkflow(Command[Done], frozen=True, tag=162):
    """Enqueue no more steps of a workflow, and remove those that are enqueued. `queue` is any of its queues."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False, cost=_cost_of_progress)

    queue: str
    workflow: str
    is_own: bool = False
    """Whether the gateway has found that the caller enqueued the workflow."""

    @property
    def is_valid(self) -> bool:
        return WORKFLOW_ID.fullmatch(self.workflow) is not None

    @property
    def level_required_by_values(self) -> int:
        return PIPELINES_LEVEL if self.is_own or not CHOSEN_ID.fullmatch(self.workflow) else LEVEL_MIN

    def required_rights(self) -> list[Need]:
        """Return the right to manage the queue, or only to send to it."""
        return [Need(Right.SEND if self.is_own else Right.MANAGE, self.queue)]


class CancelJob(Command[Done], frozen=True, tag=311):
    """Delete a message in any state, and cancel the workflow as which it has continued."""

    traits = management_traits(
        Right.MANAGE, Scope.QUEUE, adds_data=False, cost=_cost_of_progress, level=PIPELINES_LEVEL
    )

    queue: str
    message_id: int
    only_from: str = ""
    """If set, the message must be from this access key, or from a key that it has succeeded."""

    @property
    def is_valid(self) -> bool:
        return 0 <= self.message_id < ID_END

    def required_rights(self) -> list[Need]:
        """Return the right to manage the queue, or only to send to it."""
        return [Need(Right.SEND if self.only_from else Right.MANAGE, self.queue)]


class SendSignal(Command["SignalSent"], frozen=True, tag=312):
    """Give a workflow's signal its value, which completes the step that waits for it, now or later."""

    traits = management_traits(
        Right.MANAGE,
        Scope.QUEUE,
        adds_data=True,
        runs_while_paused=False,
        cost=_cost_of_progress,
        level=PIPELINES_LEVEL,
    )

    queue: str
    workflow: str
    signal: str
    value: str
    replaces: bool = False
    """Whether it may change an earlier value."""
    is_own: bool = False

    @property
    def is_valid(self) -> bool:
        has_names = WORKFLOW_ID.fullmatch(self.workflow) and SIGNAL_NAME.fullmatch(self.signal)
        return bool(has_names) and fits(self.value, WORKFLOW_SIGNAL_BYTES_MAX)

    def required_rights(self) -> list[Need]:
        """Return the rights of `CancelWorkflow`."""
        return CancelWorkflow(self.queue, self.workflow, self.is_own).required_rights()


class WorkflowUploaded(msgspec.Struct, array_like=True, frozen=True, tag=160):
    """The numbers of a workflow's nodes: those that are stored, and all."""

    uploaded: int
    size: int


class UploadRepeated(WorkflowUploaded, frozen=True, tag=311):
    """The upload has had no effect, because its nodes were already stored. Returned from level 14 on."""


class MessageContinued(WorkflowUploaded, frozen=True, tag=310):
    """The numbers of a continuation's nodes, and the workflow that has them."""

    workflow: str


class SignalSent(msgspec.Struct, array_like=True, frozen=True, tag=312):
    """Whether a step has the signal's value as its result, and whether the signal had that value before."""

    is_delivered: bool
    is_duplicate: bool


WorkflowOperation = UploadWorkflow | ContinueMessage | CompleteStep | CancelWorkflow | CancelJob | SendSignal
WorkflowOutcome = WorkflowUploaded | UploadRepeated | MessageContinued | SignalSent
