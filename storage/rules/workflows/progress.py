"""Takes a workflow through its phases, a bounded number of steps at a time. Its timer continues the rest."""

from trimaran.storage import records
from trimaran.storage.limits import WORKFLOW_OPERATION_STEPS
from trimaran.storage.records.workflows import NO_NODE, Node, NodeState, Phase, signal_key
from trimaran.storage.rules.workflows import cleanup, contents
from trimaran.storage.rules.workflows.enqueuing import STEP_COST, enqueue
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, catalog_of, read_details, read_signal, read_workflow

SIGNAL_REUSED = "another step has already waited for its signal: give each wait a name of its own"


def begin(work: UnitOfWork, workflow: OpenWorkflow, root: Node) -> None:
    """Start a workflow or a continuation whose nodes are all stored."""
    workflow.record.phase = Phase.RUNNING
    _start(work, workflow, root)
    advance(work, workflow)


def workflow_due(work: UnitOfWork, number: int, steps_max: int) -> int:
    """Run a workflow's timer, which the caller has deleted. Returns the steps done."""
    record = read_workflow(work.state, number)
    record.due_ms = 0
    with OpenWorkflow(work, record) as workflow:
        if record.phase in (Phase.UPLOADING, Phase.KEPT) or catalog_of(work.state, record) is None:
            cleanup.begin_sweep(workflow, Phase.DELETING)
        return advance(work, workflow, steps_max)


def advance(work: UnitOfWork, workflow: OpenWorkflow, steps_max: int = WORKFLOW_OPERATION_STEPS) -> int:
    """Do about `steps_max` steps of a workflow's outstanding work. Returns the steps done."""
    record = workflow.record
    steps = 0
    while steps < steps_max:
        if record.phase is Phase.RUNNING and (number := workflow.next_scheduled()) is not None:
            node = workflow.node(number)
            if node.state is NodeState.WAITING:
                cleanup.abandon_next(work, workflow, node)
            else:
                (_start_member if node.state is NodeState.ACTIVE else _report)(work, workflow, node)
            steps += STEP_COST
        elif record.phase is Phase.CLOSING:
            cleanup.close_next(work, workflow)
            steps += STEP_COST if record.is_cancelled else 1
        elif record.phase is Phase.DELETING and not workflow.is_deleted:
            cleanup.delete_next(work, workflow)
            steps += STEP_COST if record.is_cancelled else 1
        else:
            break
    return steps


def _start(work: UnitOfWork, workflow: OpenWorkflow, node: Node) -> None:
    if node.kind == "step":
        if not _is_decided_by_signal(work, workflow, node):
            enqueue(work, workflow, node)
    elif node.members:
        node.next_member = node.number + 1
        workflow.put(node, NodeState.ACTIVE)
        workflow.schedule(node)
    else:
        workflow.end_node(node)


def _is_decided_by_signal(work: UnitOfWork, workflow: OpenWorkflow, step: Node) -> bool:
    """Let a step wait for its signal, if it has one. Returns True if it has ended at once."""
    if not (name := read_details(work.state, workflow.record, step.number).signal):
        return False
    signal = read_signal(work.state, workflow.record, name)
    if signal.node != NO_NODE:
        workflow.fail_step(step, "failed", SIGNAL_REUSED)
    else:
        signal.node = step.number
        work.state.put(signal_key(workflow.record.number, name), records.encode(signal))
        if signal.value is None:
            return False
        workflow.end_node(step)
    contents.discard(workflow, step)
    return True


def _start_member(work: UnitOfWork, workflow: OpenWorkflow, node: Node) -> None:
    """Start the first member of a chain, or the next member of a group."""
    member = workflow.node(node.next_member)
    node.next_member = member.end
    workflow.put(node)
    if node.kind == "chain" or member.end == node.end:
        workflow.unschedule(node)
    _start(work, workflow, member)


def _report(work: UnitOfWork, workflow: OpenWorkflow, node: Node) -> None:
    """Pass the end of a node on to its parent. A chain ends at its first failure, and a group with its last member."""
    workflow.unschedule(node)
    if node.parent == NO_NODE:
        # If a failure has reached the root, the outcome is decided already, and this call does not change it.
        workflow.decide("succeeded")
        cleanup.begin_sweep(workflow, Phase.CLOSING)
        return
    parent = workflow.node(node.parent)
    parent.ended_members += 1
    if parent.cause == NO_NODE and not parent.allows_failures:
        parent.cause = node.cause
    if parent.ended_members == parent.members or (parent.kind == "chain" and parent.cause != NO_NODE):
        workflow.end_node(parent)
        return
    workflow.put(parent)
    if parent.kind == "chain":
        _start(work, workflow, workflow.node(node.end))
