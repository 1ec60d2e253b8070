"""Reads the result of a workflow, and the input of a step."""

from collections.abc import Callable
from functools import cache, partial

from trimaran.storage import block
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import ID_END
from trimaran.storage.lookup import find_message, find_queue, read_messages
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.workflows.queries import ReadStepInput, ResultItem, ResultPage, ResultPageWithSignals
from trimaran.storage.queries.final_states import is_foreign
from trimaran.storage.records.workflows import NO_NODE, Node, NodeState, Workflow
from trimaran.storage.work.workflow_steps import find_step, is_cancelled
from trimaran.storage.work.workflows import find_content, find_node, read_details, read_node, read_sender, read_signal

PAGE_NODES_MAX = 500
"""Maximum nodes that are read for one page of a result, so that it takes a few milliseconds."""
PAGE_BYTES_MAX = 512 * 1024
"""A page also ends once it has reached this size."""


def read_input(state: State, query: ReadStepInput) -> tuple[ResultPage | Refused, bytes]:
    """Read a page of a step's input, and its block of results."""
    if (queue := find_queue(state, query.queue)) is None:
        return Refused(refusals.QUEUE_NOT_FOUND), b""
    if not 0 <= query.message_id < ID_END or (message := find_message(state, queue, query.message_id)) is None:
        return Refused(refusals.MESSAGE_NOT_FOUND), b""
    if is_cancelled(state, message[1]):
        return Refused(refusals.WORKFLOW_CANCELLED), b""
    if (found := find_step(state, queue.number, message[0], message[1])) is None:
        return Refused(refusals.WORKFLOW_NOT_FOUND), b""
    workflow, step = found
    if query.only_checks or step.source == NO_NODE:
        return ResultPage([]), b""
    return read_result(state, workflow, step.source, query.start)


def read_result(
    state: State, workflow: Workflow, root: int, start: int, sender: str = ""
) -> tuple[ResultPage | Refused, bytes]:
    """Read the result of a node that has succeeded. That of a chain or a continued step is its last member's."""
    node_at = cache(partial(read_node, state, workflow))
    number: int | None = max(start, root)
    first = find_node(state, workflow, max(start, root)) if start < workflow.size else None
    if first is None or not _is_in_result(node_at, first, root):
        number = None  # the client has made up `start`
    items = list[ResultItem]()
    values = list[block.StoredMessage]()
    signals = dict[int, tuple[str, str]]()
    size = 0
    for _ in range(PAGE_NODES_MAX):
        if number is None or size >= PAGE_BYTES_MAX:
            break
        node = node_at(number)
        number = None
        if node.state is NodeState.FAILED:
            items.append(ResultItem(failure=node_at(node.cause)))
        elif node.kind == "group":
            items.append(ResultItem(node.members))
            number = node.number + 1 if node.members else None
        elif node.kind != "step":
            number = node.last_member
        elif (chunk := find_content(state, workflow, node)) is not None:
            if is_foreign(state, chunk.sender, sender):
                return Refused(refusals.RESULT_FORBIDDEN), b""
            (value,) = read_messages(state, chunk, 0, 1)
            if type(value) is block.GarbledMessage:
                return Refused(refusals.RESULT_DAMAGED), b""
            items.append(ResultItem(has_value=True))
            values.append(value)
            size += value.body_bytes
        else:
            name = read_details(state, workflow, node.number).signal
            signal = read_signal(state, workflow, name)
            if signal.value is not None:
                if is_foreign(state, read_sender(state, workflow), sender):
                    return Refused(refusals.RESULT_FORBIDDEN), b""
                signals[len(items)] = name, signal.value
            items.append(ResultItem())
            size += signal.size
        number = number or _next_member(node_at, node, root)
    return ResultPageWithSignals(items, number, signals) if signals else ResultPage(items, number), block.join(values)


def _is_in_result(node_at: Callable[[int], Node], node: Node, root: int) -> bool:
    """Whether the result of `node` is a part of that of `root`."""
    while node.number > root:
        parent = node_at(node.parent)
        if parent.state is not NodeState.SUCCEEDED or (parent.kind != "group" and parent.last_member != node.number):
            return False
        node = parent
    return node.number == root


def _next_member(node_at: Callable[[int], Node], node: Node, root: int) -> int | None:
    """Return the node whose result follows that of `node` inside `root`: the next member of the nearest group."""
    while node.number != root:
        parent = node_at(node.parent)
        if parent.kind == "group" and node.end < parent.end:
            return node.end
        node = parent
    return None
