"""Uploading a workflow, or the continuation of a message."""

from collections.abc import Callable
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.message_format import Batch
from trimaran.api.gateway.message_options import check_text
from trimaran.api.gateway.submit import ENVELOPE_BYTES, router_of, submit, submitter_of
from trimaran.api.gateway.tracing import trace_of
from trimaran.api.http.fields import Count, describe, text
from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.paths import in_path
from trimaran.api.http.problem import invalid, refused
from trimaran.api.http.request import RequestBody, check_queue, queue_name, read_either, respond, too_large
from trimaran.api.native.workflows import access
from trimaran.api.native.workflows.nodes import (
    EncodedNode,
    Label,
    Nodes,
    Number,
    PackedWorkflowNodeIn,
    WorkflowNodeIn,
    digest_of,
    encode_nodes,
    refused_part,
)
from trimaran.api.native.workflows.results import checked_receipt
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import KEY, TRACEPARENT, Route, Section
from trimaran.storage.block import encode_block
from trimaran.storage.levels import PIPELINES_LEVEL
from trimaran.storage.limits import (
    HOLD_MS_MAX,
    NOTE_BYTES_MAX,
    OPERATION_BYTES_MAX,
    WORKFLOW_NAME_BYTES_MAX,
)
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.workflows.commands import (
    CHOSEN_ID,
    ContinueMessage,
    Part,
    UploadRepeated,
    UploadWorkflow,
)
from trimaran.storage.operations.workflows.queries import GetWorkflow, Submission
from trimaran.storage.records.workflows import Phase
from trimaran.storage.rights import Right

TIMEOUT_MS = 10 * 60 * 1000


class _Part(RequestBody, kw_only=True):
    encoded_bytes_max = OPERATION_BYTES_MAX
    first: Annotated[Number, describe("The number of nodes that earlier requests have uploaded.")] = 0
    name: Label = ""
    total_bytes: Annotated[
        int, msgspec.Meta(ge=0, le=2**50, description="About the size of all messages. Quotas reserve it at once.")
    ] = 0
    timeout_ms: Annotated[
        int, msgspec.Meta(ge=1, le=HOLD_MS_MAX, description="An incomplete workflow waits this long for more nodes.")
    ] = TIMEOUT_MS

    def count_members(self, nodes: list[WorkflowNodeIn]) -> int:
        """Count the given fields, and those of the nodes."""
        are_given = [bool(self.first), bool(self.total_bytes), bool(self.name), self.timeout_ms != TIMEOUT_MS]
        return 1 + are_given.count(True) + sum([node.members() for node in nodes])


class _Upload(_Part, kw_only=True):
    fingerprint: Annotated[
        str,
        text(
            WORKFLOW_NAME_BYTES_MAX,
            "A hash of all nodes. A repetition must have the same, and may then have other attributes.",
            least=0,
        ),
    ] = ""


class WorkflowPartIn(_Upload):
    """Consecutive nodes of a workflow. The workflow's first node contains all others."""

    nodes: Batch[WorkflowNodeIn]

    def members(self) -> int:
        return self.count_members(self.nodes) + (1 if self.fingerprint else 0)


class PackedWorkflowPartIn(_Upload):
    """Consecutive nodes of a workflow, in MessagePack."""

    nodes: Batch[PackedWorkflowNodeIn]


class _Continuation(_Part, kw_only=True):
    receipt: str
    note: Annotated[str, text(NOTE_BYTES_MAX, "A note on the message, as in an ack.", least=0)] | UnsetType = UNSET


class ContinuationPartIn(_Continuation):
    """Consecutive nodes of the work that takes a message's place. The first node contains all others."""

    nodes: Batch[WorkflowNodeIn]

    def members(self) -> int:
        return self.count_members(self.nodes) + (1 if self.note is UNSET else 2)


class PackedContinuationPartIn(_Continuation):
    """Consecutive nodes of a continuation, in MessagePack."""

    nodes: Batch[PackedWorkflowNodeIn]


class WorkflowUploadedOut(msgspec.Struct):
    """How many of a workflow's nodes are stored. It has started if all are."""

    uploaded: Count
    nodes: Count
    duplicate: Annotated[bool, describe("Whether an earlier request has stored these nodes.")] | UnsetType = UNSET


class ContinuedOut(msgspec.Struct):
    """How many of a continuation's nodes are stored. If all are, the message is acked and they have started."""

    uploaded: Count
    nodes: Count
    workflow: Annotated[str, describe("The step's own workflow. Any other message gets the new one QUEUE.MESSAGE_ID.")]


async def upload_workflow(request: web.Request) -> web.Response:
    """Upload a workflow, or the next part of one. Repeating a request has no effect while the workflow is kept."""
    queue = queue_name(request)
    workflow = in_path(request, "workflow")
    if not CHOSEN_ID.fullmatch(workflow):
        raise invalid("workflow", "only the cluster creates ids with a dot", "Use 1 to 64 of A-Z a-z 0-9 _ -.", 64)
    params = await read_either(request, WorkflowPartIn, PackedWorkflowPartIn)
    is_upgraded = router_of(request).level_for(queue) >= PIPELINES_LEVEL
    check_text(params.fingerprint, WORKFLOW_NAME_BYTES_MAX, "$.fingerprint", empty=True)

    def operation_of(nodes: list[EncodedNode]) -> UploadWorkflow:
        planned = [each.planned for each in nodes]
        digests = b"".join(digest_of(each, with_attributes=not params.fingerprint) for each in nodes)
        return UploadWorkflow(
            queue,
            workflow,
            params.first,
            planned,
            params.timeout_ms,
            params.name,
            params.total_bytes,
            digests=digests,
            fingerprint=params.fingerprint,
        )

    operation, block = await _encode(request, params.name, params.nodes, operation_of, with_arguments=is_upgraded)
    await _authorize_stored_parts(request, operation)
    stored = (await submit(request, operation, block, as_problem=refused_part)).outcome
    is_duplicate = isinstance(stored, UploadRepeated) if is_upgraded else UNSET
    return respond(request, WorkflowUploadedOut(stored.uploaded, stored.size, is_duplicate))


async def continue_message(request: web.Request) -> web.Response:
    """Replace a received message with steps, atomically with its ack. The key must be a producer of their queues."""
    queue = queue_name(request)
    check_queue(queue, "queue")
    params = await read_either(request, ContinuationPartIn, PackedContinuationPartIn)
    receipt = checked_receipt(params.receipt, params.note or "")
    note = None if params.note is UNSET else params.note

    def operation_of(nodes: list[EncodedNode]) -> ContinueMessage:
        planned = [each.planned for each in nodes]
        return ContinueMessage(
            queue, *receipt, params.first, planned, params.timeout_ms, params.name, params.total_bytes, note
        )

    operation, block = await _encode(request, params.name, params.nodes, operation_of, with_arguments=True)
    stored = (await submit(request, operation, block, as_problem=refused_part)).outcome
    return respond(request, ContinuedOut(stored.uploaded, stored.size, stored.workflow))


async def _encode[P: Part](
    request: web.Request,
    name: str,
    nodes: Nodes,
    operation_of: Callable[[list[EncodedNode]], P],
    *,
    with_arguments: bool,
) -> tuple[P, bytes]:
    """Return the operation for a part, and the block of its messages. Raises `Problem`."""
    check_text(name, WORKFLOW_NAME_BYTES_MAX, "$.name", empty=True)
    # If the part is too large, it may fit without what the gateway adds.
    for trace, adds_arguments in ((trace_of(request.headers), with_arguments), ({}, False)):
        encoded = await encode_nodes(nodes, queue_name(request), trace, with_arguments=adds_arguments)
        operation = operation_of(encoded)
        block = encode_block([(each.body, each.properties) for each in encoded if each.planned.kind == "step"])
        if len(block) + len(msgspec.msgpack.encode(operation)) <= OPERATION_BYTES_MAX - ENVELOPE_BYTES:
            return operation, block
    raise too_large(OPERATION_BYTES_MAX)


async def _authorize_stored_parts(request: web.Request, part: UploadWorkflow) -> None:
    """Any part can start or abandon a workflow, so it also needs the right to send to the queues of the other parts."""
    if not request[GRANT].patterns(Right.SEND):
        return
    query = GetWorkflow(part.queue, part.workflow)
    found = (await submitter_of(request).already_counted().submit(reservation_of(request), query, b"", None)).outcome
    if isinstance(found, Refused):
        if found.code != refusals.WORKFLOW_NOT_FOUND:
            raise refused(found)
    elif found.workflow.phase is Phase.UPLOADING:
        access.require(request, Right.SEND, found.workflow, Submission())


# Values for the examples.
_CHAIN = [{"chain": 2}, {"message": {"body": "download"}}, {"message": {"body": "resize"}}]

ROUTES = Section.WORKFLOWS.routes(
    Route(
        "POST",
        "/v1/queues/{queue}/workflows/{workflow}",
        upload_workflow,
        Right.SEND,
        WorkflowPartIn,
        {200: WorkflowUploadedOut},
        [KEY, TRACEPARENT],
    ),
    Example(
        "/v1/queues/images/workflows/w9", {"nodes": _CHAIN}, response={"uploaded": 3, "nodes": 3, "duplicate": False}
    ),
    Route(
        "POST",
        "/v1/queues/{queue}/continue",
        continue_message,
        Right.RECEIVE,
        ContinuationPartIn,
        {200: ContinuedOut},
        [KEY, TRACEPARENT],
    ),
    Example("/v1/queues/images/continue", {"receipt": "142824652cd5494c54", "nodes": _CHAIN}),
)
