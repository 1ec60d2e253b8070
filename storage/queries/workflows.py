"""Queries for the state of workflows and their steps."""

from itertools import islice

from msgspec.structs import replace

from trimaran.storage import keys
from trimaran.storage.authorities import lineage
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import PIPELINES_LEVEL, read_level
from trimaran.storage.limits import WORKFLOW_NAME_BYTES_MAX, fits
from trimaran.storage.lookup import find_message, find_queue, state_of
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.workflows.commands import WORKFLOW_ID
from trimaran.storage.operations.workflows.queries import (
    DetailedStepPage,
    DetailedWorkflowInfo,
    DetailedWorkflowList,
    FindWorkflow,
    GetWorkflow,
    ListSteps,
    ListWorkflows,
    ReadStepInput,
    SignalState,
    StepMessage,
    StepPage,
    Submission,
    WorkflowInfo,
    WorkflowList,
    WorkflowQuery,
)
from trimaran.storage.placement import find_ownership, listed
from trimaran.storage.queries.final_states import find_note
from trimaran.storage.queries.message_summaries import Located, Page
from trimaran.storage.queries.workflow_results import PAGE_BYTES_MAX, read_input, read_result
from trimaran.storage.records import Queue
from trimaran.storage.records import workflows as stored
from trimaran.storage.records.workflows import NO_DETAILS, NO_NODE, STATUSES, Node, NodeState, Signal, Workflow
from trimaran.storage.work.workflow_steps import waits_for
from trimaran.storage.work.workflows import (
    find_catalog,
    find_workflow,
    find_workflow_through,
    read_details,
    read_fingerprint,
    read_node,
    read_sender,
    read_workflow,
)

FAILURES_MAX = 20
NAMES_MAX = 50
"""Maximum names of steps, and of signals, in the description of a workflow."""
LIST_MAX = 200


def answer(state: State, query: WorkflowQuery) -> tuple[Outcome, bytes]:
    """Answer a query. Returns the outcome and its block of results."""
    if isinstance(query, ListWorkflows):
        return _list(state, query), b""
    if isinstance(query, ReadStepInput):
        return read_input(state, query)
    if not WORKFLOW_ID.fullmatch(query.workflow):
        return Refused(refusals.MALFORMED), b""
    if isinstance(query, FindWorkflow):
        found = find_workflow(state, query.workflow)
        return _page(state, [found] if found and listed(state, query.patterns)(found.queues[0]) else []), b""
    workflow = find_workflow_through(state, find_ownership(state), query.queue, query.workflow)
    if workflow is None:
        return Refused(refusals.WORKFLOW_NOT_FOUND), b""
    if isinstance(query, GetWorkflow):
        is_valid = fits(query.name, WORKFLOW_NAME_BYTES_MAX)
        return _describe(state, workflow, query.name) if is_valid else Refused(refusals.MALFORMED), b""
    if isinstance(query, ListSteps):
        return _list_steps(state, workflow, query), b""
    if workflow.status != "succeeded":
        return Refused(refusals.WORKFLOW_HAS_NO_RESULT), b""
    return read_result(state, workflow, 0, query.start, query.sender)


def _describe(state: State, workflow: Workflow, only_name: str) -> WorkflowInfo:
    """List the step that ended the workflow first, and then the dead steps before the failed ones."""
    indexed = islice(state.scan(stored.failures_prefix(workflow.number)), FAILURES_MAX)
    numbers = dict.fromkeys([workflow.cause, *(keys.read_u32(key[-4:]) for key, _ in indexed)])
    failures = [read_node(state, workflow, number) for number in numbers if number != NO_NODE][:FAILURES_MAX]
    queues = workflow.queues if workflow.steps[NodeState.BLOCKED] else []
    blocking = [name for name in queues if state.first(stored.blocked_prefix(name) + keys.u32(workflow.number))]
    if read_level(state) < PIPELINES_LEVEL:
        return WorkflowInfo(workflow, failures, blocking)
    counts = {
        name: stored.decode_counts(record)
        for name, record in _by_name(state, stored.counts_key(workflow.number, ""), only_name)
        if name == (only_name or name)
    }
    signals = {
        name: signal_state
        for name, record in _by_name(state, stored.signal_key(workflow.number, ""))
        if (signal_state := _signal_state(state, workflow, name, stored.decode_signal(record)))
    }
    return DetailedWorkflowInfo(workflow, failures, blocking, _submission(state, workflow), counts, signals)


def _by_name(state: State, prefix: bytes, start: str = "") -> list[tuple[str, bytes]]:
    found = islice(state.scan(prefix + start.encode()), NAMES_MAX)
    return [(key[len(prefix) :].decode(), record) for key, record in found]


def _signal_state(state: State, workflow: Workflow, name: str, signal: Signal) -> SignalState | None:
    """Return None for a wait that was cancelled."""
    if signal.value is not None:
        return "kept" if signal.node == NO_NODE else "delivered"
    if workflow.is_cancelled:
        return None
    step = read_node(state, workflow, signal.node)
    found = _locate(state, step)
    return "waiting" if waits_for(state, workflow, step, name, found[1].segment if found else None) else "timed_out"


def _submission(state: State, workflow: Workflow) -> Submission:
    first = state.first(stored.details_prefix(workflow.number))
    details = NO_DETAILS if first is None else stored.decode_details(first[1])
    senders = list(lineage(state, read_sender(state, workflow)))
    return Submission(senders, details.arguments, read_fingerprint(state, workflow))


def _list_steps(state: State, workflow: Workflow, query: ListSteps) -> StepPage:
    page = DetailedStepPage(workflow, [], None, _submission(state, workflow), {}, {})
    start = keys.u32(min(max(0, query.start), workflow.size))
    resume = None
    size = 0
    for count, (_, record) in enumerate(state.scan(stored.nodes_prefix(workflow.number), start)):
        node = stored.decode_node(record)
        number = node.number
        if count == LIST_MAX or size >= PAGE_BYTES_MAX:
            resume = number
            break
        if node.kind in ("chain", "group") and not query.with_containers:
            continue
        page.steps.append(node)
        if (details := read_details(state, workflow, number)) is not NO_DETAILS:
            page.details[number] = details
        if (message := _message_of(state, node)) is not None:
            page.messages[number] = message
            size += len(message.note or "")
    nodes = page.steps
    while query.with_containers and nodes and nodes[0].parent != NO_NODE:
        if (parent := read_node(state, workflow, nodes[0].parent)).kind not in ("chain", "group"):
            break  # a continuation is listed as a tree of its own
        nodes.insert(0, parent)
    return replace(page, resume=resume) if read_level(state) >= PIPELINES_LEVEL else StepPage(workflow, nodes, resume)


def _locate(state: State, step: Node) -> tuple[Queue, Located] | None:
    queue = find_queue(state, step.queue) if step.queue_number else None
    if not queue or queue.number != step.queue_number or not (found := find_message(state, queue, step.message_id)):
        return None
    return queue, Located(*found, step.message_id)


def _message_of(state: State, step: Node) -> StepMessage | None:
    if (found := _locate(state, step)) is None:
        return None
    queue, message = found
    segment = message.segment
    note = find_note(state, queue, step.message_id)
    error = Page(state, queue).last_error(message)
    return StepMessage(state_of(segment), segment.attempts, max(segment.due_ms, 0), note.text if note else None, error)


def _page(state: State, workflows: list[Workflow], resume: int | None = None) -> WorkflowList:
    if read_level(state) < PIPELINES_LEVEL:
        return WorkflowList(workflows, resume)
    return DetailedWorkflowList(workflows, resume, [_submission(state, each) for each in workflows])


def _list(state: State, query: ListWorkflows) -> WorkflowList | Refused:
    if not (0 < query.limit <= LIST_MAX and 0 <= query.start < 2**32):
        return Refused(refusals.MALFORMED)
    if find_queue(state, query.queue) is None:
        return Refused(refusals.QUEUE_NOT_FOUND)
    if (catalog := find_catalog(state, query.queue)) is None:
        return WorkflowList([])
    prefixes = [stored.listing_prefix(catalog.number, each) for each in STATUSES if query.status in (None, each)]
    page = list[Workflow]()
    start = query.start
    while found := [last[0][-4:] for prefix in prefixes if (last := state.floor(prefix, keys.u32(start)))]:
        if len(page) == query.limit:
            return _page(state, page, start)
        page.append(read_workflow(state, keys.read_u32(max(found))))
        start = page[-1].number - 1
    return _page(state, page)
