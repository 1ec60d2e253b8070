"""The nodes in an upload or a continuation: their format, their checks, and their refusals."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Annotated, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import MessageIn, PackedMessageIn, encode_message
from trimaran.api.gateway.message_options import check_text, read_runs
from trimaran.api.gateway.tracing import TRACE_ATTRIBUTES, Trace
from trimaran.api.http.fields import QueueName, describe, text
from trimaran.api.http.paths import PATH_PARAMETERS
from trimaran.api.http.problem import Problem, invalid, refused
from trimaran.api.http.request import RequestBody, check_queue
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.limits import (
    HOLD_MS_MAX,
    WORKFLOW_DEPTH_MAX,
    WORKFLOW_NAME_BYTES_MAX,
    WORKFLOW_NODES_MAX,
    WORKFLOW_QUEUES_MAX,
)
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused, WorkflowFault
from trimaran.storage.operations.workflows.commands import SIGNAL_NAME, PlannedNode
from trimaran.storage.options import Options
from trimaran.storage.properties import decode_properties
from trimaran.storage.queries.task_arguments import format_arguments
from trimaran.storage.queries.task_names import find_call
from trimaran.storage.records.workflows import DIGEST_BYTES, NO_DETAILS, StepDetails

_PLAIN = Options()
_ELLIPSIS = "…".encode()
_PLACE = "$.nodes[{position}]"
_REMEDIES = {
    WorkflowFault.TOO_MANY_QUEUES: f"Use at most {WORKFLOW_QUEUES_MAX} queues, or split the workflow.",
    WorkflowFault.TOO_DEEP: f"Nest at most {WORKFLOW_DEPTH_MAX} chains and groups, or split the workflow.",
    WorkflowFault.OUTSIDE_PARENT: "Correct the numbers in chain and group: they count all nested nodes.",
    WorkflowFault.OUT_OF_ORDER: "Set first to the number of stored nodes. No node can follow a complete workflow.",
    WorkflowFault.BYTES_MAX: "Send a smaller message, or raise the queue's bytes_max.",
    WorkflowFault.QUOTA: "Split the workflow, or raise the quota.",
    WorkflowFault.TOO_MANY_NODES: f"Use at most {WORKFLOW_NODES_MAX:,} nodes, or enqueue the rest as a new workflow.",
}
Label = Annotated[str, text(WORKFLOW_NAME_BYTES_MAX, "A label for the console.", least=0)]
Number = Annotated[int, msgspec.Meta(ge=0, le=WORKFLOW_NODES_MAX - 1)]


class _Node(RequestBody):
    chain: Annotated[Number, describe("How many of the next nodes run in sequence.")] | UnsetType = UNSET
    group: Annotated[Number, describe("How many of the next nodes run in parallel.")] | UnsetType = UNSET
    allow_failures: Annotated[bool, describe("The group succeeds even if members fail.")] = False
    queue: Annotated[QueueName, describe("The step's queue. By default, that in the path.")] | UnsetType = UNSET
    name: Label = ""
    signal: (
        Annotated[
            str,
            msgspec.Meta(pattern=f"^{SIGNAL_NAME.pattern}$"),
            describe("The signal that completes the step. Its message is delivered only if its `delay_ms` ends first."),
        ]
        | UnsetType
    ) = UNSET


class WorkflowNodeIn(_Node):
    """A chain, a group, or a step with a `message`. The numbers in `chain` and `group` include nested nodes."""

    message: MessageIn | UnsetType = UNSET

    def members(self) -> int:
        """Count the given fields, and those of the message."""
        are_given = [self.allow_failures, self.queue is not UNSET, bool(self.name), self.signal is not UNSET]
        own = 1 + are_given.count(True)
        return own if self.message is UNSET else own + self.message.members()


class PackedWorkflowNodeIn(_Node):
    """A chain, a group or a step, in MessagePack."""

    message: PackedMessageIn | UnsetType = UNSET


Nodes = Sequence[WorkflowNodeIn | PackedWorkflowNodeIn]


class EncodedNode(NamedTuple):
    """A node, and its message if it is a step."""

    planned: PlannedNode
    body: bytes = b""
    properties: bytes = b""


async def encode_nodes(nodes: Nodes, default_queue: str, trace: Trace, *, with_arguments: bool) -> list[EncodedNode]:
    """Check and encode the nodes of a request. Raises `Problem`."""
    encoded = []
    for position, node in enumerate(nodes):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        place = _PLACE.format(position=position)
        planned = _planned(node, place, default_queue)
        if node.message is UNSET:
            encoded.append(EncodedNode(planned))
            continue
        body, properties = encode_message(node.message, f"{place}.message", "", trace)
        details = StepDetails(_arguments(body) if with_arguments else "", node.signal or "")
        if details != NO_DETAILS:
            planned = msgspec.structs.replace(planned, details=details)
        encoded.append(EncodedNode(planned, body, properties))
    return encoded


def _arguments(body: bytes) -> str:
    text = b"" if (call := find_call(body)) is None else format_arguments(call).encode()
    if len(text) > WORKFLOW_NAME_BYTES_MAX:
        text = text[: WORKFLOW_NAME_BYTES_MAX - len(_ELLIPSIS)] + _ELLIPSIS
    return text.decode(errors="ignore")


def digest_of(encoded: EncodedNode, *, with_attributes: bool) -> bytes:
    """Return the digest of a node's content. Digests are stored, so a later release must compute the same.

    It omits what a retry may change: the trace, the order of the attributes, and the request's media type.
    """
    node, body, encoded_properties = encoded
    properties = decode_properties(encoded_properties)
    attributes = {name: value for name, value in properties.attributes.items() if name not in TRACE_ATTRIBUTES}
    labels = (attributes, properties.types) if with_attributes else ()
    given = msgspec.structs.asdict(node.options or _PLAIN)
    options = {name: value for name, value in given.items() if value != getattr(_PLAIN, name)}
    place = node.kind, node.descendants, node.allows_failures, node.queue, node.name, *filter(None, [node.signal])
    content = place, options, properties.binary, *labels, body
    return blake2b(msgspec.msgpack.encode(content, order="deterministic"), digest_size=DIGEST_BYTES).digest()


def _planned(node: WorkflowNodeIn | PackedWorkflowNodeIn, place: str, default_queue: str) -> PlannedNode:
    if [node.chain, node.group, node.message].count(UNSET) != 2:
        raise invalid(place, "exactly one of chain, group and message is required", "Give one of them.")
    if node.allow_failures and node.group is UNSET:
        raise invalid(f"{place}.allow_failures", "only a group can allow failures", "Put the node into a group.")
    if node.message is UNSET:
        if node.queue is not UNSET or node.name or node.signal:
            raise invalid(place, "only a step has a queue, a name and a signal", "Give them to each step.")
        if node.chain == 0:
            raise invalid(f"{place}.chain", "a chain cannot be empty", "Give the number of nodes that are inside it.")
        return PlannedNode("chain" if node.chain else "group", node.chain or node.group or 0, node.allow_failures)
    queue = default_queue if node.queue is UNSET else node.queue
    check_queue(queue, f"{place}.queue")
    check_text(node.name, WORKFLOW_NAME_BYTES_MAX, f"{place}.name", empty=True)
    options = next((run.options for run in read_runs([node.message], [f"{place}.message"])), None)
    if options is not None and (options.key or options.dedup_id):
        remedy = "Omit key, unique and dedup_id: each step gets a key of its own, and is enqueued once."
        raise invalid(f"{place}.message", "a step cannot have a key or a dedup id", remedy)
    if node.signal is not UNSET:
        PATH_PARAMETERS["signal"].read(f"{place}.signal", node.signal)
        options = options or _PLAIN
        if options.delay_ms < 0 and not options.at_ms:
            options = msgspec.structs.replace(options, delay_ms=HOLD_MS_MAX)
    return PlannedNode("step", queue=queue, name=node.name or node.signal or "", options=options)


def refused_part(refusal: Refused) -> Problem:
    """Return the problem for a refused part."""
    problem = refused(refusal, _PLACE + ".message")
    if refusal.code == refusals.WORKFLOW_INVALID:
        field = _PLACE.format(position=refusal.position)
        problem.document |= {"field": field, "detail": f"{field}: {refusal.detail}."}
        if fault := next((each for each in WorkflowFault if refusal.detail.startswith(each.value)), None):
            problem.document |= {"subtype": fault.name.lower().replace("_", "-"), "remedy": _REMEDIES[fault]}
    elif refusal.code in (refusals.QUEUE_NOT_FOUND, refusals.QUEUE_FULL):
        problem.document["detail"] = f"{problem.document['detail'].removesuffix('.')} (queue {refusal.queue})."
    elif refusal.code == refusals.QUOTA_EXCEEDED:
        problem.document["detail"] += " All steps of the workflow must fit into the rest."
    elif refusal.code == refusals.WORKFLOW_NOT_FOUND:
        problem.document["remedy"] = "Upload it from its first node. An incomplete workflow lasts for timeout_ms."
    return problem
