"""Open workflows, which keep their indexes, their quota usage and their timer consistent:

    with OpenWorkflow(work, record) as workflow:
        …  # change workflow.record and its nodes

Nothing is cached, so a workflow must not be open twice at the same time.
"""

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.keys import PRESENT, u32
from trimaran.storage.placement import Ownership
from trimaran.storage.records import workflows as stored
from trimaran.storage.records.workflows import (
    NO_DETAILS,
    NO_NODE,
    Catalog,
    Ending,
    Node,
    NodeState,
    Phase,
    Signal,
    StepDetails,
    Workflow,
)
from trimaran.storage.work import usage
from trimaran.storage.work.interfaces import Work


def find_catalog(state: State, queue: str) -> Catalog | None:
    """Return the totals of a queue's workflows, or None if it has none."""
    found = state.get(stored.catalog_key(queue))
    return None if found is None else stored.decode_catalog(found)


def catalog_of(state: State, workflow: Workflow) -> Catalog | None:
    """Return a workflow's catalog, or None if its queue has been deleted."""
    catalog = find_catalog(state, workflow.queues[0])
    return catalog if catalog is not None and catalog.number == workflow.catalog else None


def read_workflow(state: State, number: int) -> Workflow:
    """Return a workflow that an index or a timer refers to."""
    found = state.get(stored.workflow_key(number))
    assert found is not None, f"workflow {number} is indexed but missing"
    return stored.decode_workflow(found)


def find_record(state: State, workflow_id: str) -> Workflow | None:
    """Return the workflow with this id even if it is being deleted, or None."""
    number = state.get(stored.id_key(workflow_id))
    return None if number is None else read_workflow(state, keys.read_u32(number))


def find_workflow(state: State, workflow_id: str) -> Workflow | None:
    """Return the workflow with this id, or None."""
    workflow = find_record(state, workflow_id)
    return workflow if workflow and workflow.phase is not Phase.DELETING and catalog_of(state, workflow) else None


def find_workflow_through(state: State, ownership: Ownership | None, queue: str, workflow_id: str) -> Workflow | None:
    """Return a workflow if `queue` is one of its queues, unless it is a copy that a split has left behind."""
    workflow = find_workflow(state, workflow_id)
    if workflow is None or queue not in workflow.queues:
        return None
    return workflow if ownership is None or ownership.owns(workflow.queues[0]) == ownership.owns(queue) else None


def find_content(state: State, workflow: Workflow, step: Node) -> records.Chunk | None:
    """Return the chunk of a step's message or result, if the workflow holds one."""
    found = state.get(keys.chunk_key(workflow.number, step.number))
    return None if found is None else records.decode_chunk(found)


def find_node(state: State, workflow: Workflow, number: int) -> Node | None:
    """Return a node, or None if it has not been uploaded or was abandoned."""
    found = state.get(stored.node_key(workflow.number, number))
    return None if found is None else stored.decode_node(found)


def read_node(state: State, workflow: Workflow, number: int) -> Node:
    """Return a node that has been uploaded."""
    found = state.get(stored.node_key(workflow.number, number))
    assert found is not None, f"node {number} of workflow {workflow.number} is missing"
    return stored.decode_node(found)


def next_node(state: State, workflow: Workflow) -> Node | None:
    """Return the node that a sweep visits next, or None at its end."""
    found = state.first(stored.nodes_prefix(workflow.number), u32(workflow.cursor))
    return None if found is None else stored.decode_node(found[1])


def is_provisional(state: State, workflow: Workflow) -> bool:
    """Whether it holds only a part of a job's continuation. The job may still end otherwise, or upload another one."""
    first = read_node(state, workflow, 0)
    return first.kind == "step" and stored.id_of_job(first.queue, first.message_id) == workflow.id


def last_node(state: State, workflow: Workflow, root: Node) -> Node:
    """Return the last stored node of a continuation that has not started."""
    found = state.floor(stored.nodes_prefix(workflow.number), u32(root.end - 1))
    assert found is not None, "the root itself is stored"
    return stored.decode_node(found[1])


def read_details(state: State, workflow: Workflow, number: int) -> StepDetails:
    """Return the details of a step."""
    found = state.get(stored.details_prefix(workflow.number) + u32(number))
    return NO_DETAILS if found is None else stored.decode_details(found)


def read_signal(state: State, workflow: Workflow, name: str) -> Signal:
    """Return a signal. One that is not stored is empty."""
    found = state.get(stored.signal_key(workflow.number, name))
    return Signal() if found is None else stored.decode_signal(found)


def read_fingerprint(state: State, workflow: Workflow) -> str:
    """Return the fingerprint that a workflow's sender has given it, or ""."""
    return (state.get(stored.fingerprint_key(workflow.number)) or b"").decode()


def read_sender(state: State, workflow: Workflow) -> str:
    """Return the id of the access key that enqueued a workflow, or "" if it is not recorded."""
    return (state.get(stored.sender_key(workflow.number)) or b"").decode()


class OpenWorkflow:
    """A workflow that an entry is modifying. See the module docstring."""

    def __init__(self, work: Work, record: Workflow, *, is_new: bool = False) -> None:
        self.work = work
        self.record = record
        self._listed = None if is_new else self._listing_key()
        self._counted = (0, 0, 0, 0) if is_new else self._share()

    def __enter__(self) -> OpenWorkflow:
        return self

    def __exit__(self, error: object, _: object, __: object) -> None:
        if error is not None:
            return
        self._update_listing()
        self._update_catalog()
        self._update_timer()
        key = stored.workflow_key(self.record.number)
        if self.is_deleted:
            self.work.state.delete(key)
            # Keep the id's record if another workflow has reused the id.
            if self.work.state.get(id_key := stored.id_key(self.record.id)) == key[-4:]:
                self.work.state.delete(id_key)
        else:
            self.work.state.put(key, records.encode(self.record))

    @property
    def is_deleted(self) -> bool:
        """Whether its last node has been deleted."""
        return self.record.phase is Phase.DELETING and next_node(self.work.state, self.record) is None

    def node(self, number: int) -> Node:
        """Read a node. Call `put` after a change."""
        return read_node(self.work.state, self.record, number)

    def put(self, node: Node, state: NodeState | None = None) -> None:
        """Write a node, optionally with a new state."""
        if state is not None and node.kind == "step":
            self.unindex(node)
            self._count(node.name, {node.state: -1, state: 1} if state is not node.state else {})
            if (key := self._index_key(node, state)) is not None:
                self.work.state.put(key, PRESENT)
        if state is not None:
            node.state = state
        self.work.state.put(stored.node_key(self.record.number, node.number), records.encode(node))

    def add_steps(self, name: str, count: int) -> None:
        """Count new steps, which are waiting."""
        state = self.work.state
        key = stored.counts_key(self.record.number, name)
        if state.get(key) is None and state.get(stored.sender_key(self.record.number)) is not None:
            state.put(key, records.encode([0] * len(NodeState)))
        self._count(name, {NodeState.WAITING: count})

    def forget_step(self, step: Node) -> None:
        """Remove a step from the counts and the indexes, with its details. The caller deletes or replaces its node."""
        self.unindex(step)
        self._count(step.name, {step.state: -1})
        self.record.bytes -= read_details(self.work.state, self.record, step.number).size
        self.work.state.delete(stored.details_prefix(self.record.number) + u32(step.number))

    def _count(self, name: str, changes: dict[NodeState, int]) -> None:
        key = stored.counts_key(self.record.number, name)
        found = self.work.state.get(key)
        counts = [0] * len(NodeState) if found is None else stored.decode_counts(found)
        for state, change in changes.items():
            self.record.steps[state] += change
            counts[state] += change
        if found is not None and any(counts):
            self.work.state.put(key, records.encode(counts))
        elif found is not None:
            self.work.state.delete(key)

    def unindex(self, node: Node) -> None:
        """Remove a step from the index that its state has, if any."""
        if (key := self._index_key(node, node.state)) is not None:
            self.work.state.delete(key)

    def _index_key(self, node: Node, state: NodeState) -> bytes | None:
        if state is NodeState.BLOCKED:
            return stored.blocked_prefix(node.queue) + u32(self.record.number) + u32(node.number)
        if state in (NodeState.DEAD, NodeState.FAILED):
            return stored.failures_prefix(self.record.number) + bytes([state]) + u32(node.number)
        return None

    def awaits(self, step: Node) -> bool:
        """Whether the outcome of an enqueued step still matters."""
        return self.record.phase is Phase.RUNNING and step.state < NodeState.SUCCEEDED

    def end_node(self, node: Node) -> None:
        """End a node, which has failed if it has a `cause`."""
        self.abandon_continuation(node)
        self.put(node, NodeState.SUCCEEDED if node.cause == NO_NODE else NodeState.FAILED)
        self.schedule(node)

    def abandon_continuation(self, node: Node) -> None:
        """Schedule the deletion of what a step has uploaded of a continuation, if anything. Call `put` afterwards."""
        if node.kind == "step" and node.last_member != NO_NODE:
            self.schedule(self.node(node.last_member))
            node.last_member = NO_NODE

    def fail_step(self, step: Node, ending: Ending, reason: str) -> None:
        """End a step without a result. Unless a group tolerates that, the workflow gets the status `ending`."""
        step.cause = step.number
        step.reason = reason
        self.end_node(step)
        if not step.is_tolerated:
            self.decide(ending, step.number)

    def decide(self, ending: Ending, cause: int = NO_NODE) -> None:
        """Set the final status, unless there is one."""
        record = self.record
        if record.ending is None:
            record.ending = ending
            record.ended_ms = self.work.now_ms
            record.cause = cause

    # --- the agenda ---

    def schedule(self, node: Node) -> None:
        """Add a node to the agenda."""
        self.work.state.put(stored.agenda_prefix(self.record.number) + u32(node.number), PRESENT)

    def unschedule(self, node: Node) -> None:
        """Remove a node from the agenda."""
        self.work.state.delete(stored.agenda_prefix(self.record.number) + u32(node.number))

    def next_scheduled(self) -> int | None:
        """Return the highest node of the agenda, so that a nested member starts before the next member does."""
        found = self.work.state.floor(stored.agenda_prefix(self.record.number), u32(self.record.size))
        return None if found is None else keys.read_u32(found[0][-4:])

    # --- derived state ---

    def _listing_key(self) -> bytes | None:
        record = self.record
        if record.phase is Phase.DELETING:
            return None
        return stored.listing_prefix(record.catalog, record.status) + u32(record.number)

    def _update_listing(self) -> None:
        state = self.work.state
        record = self.record
        key = self._listing_key()
        if key == self._listed:
            return
        if self._listed is None:
            state.put(stored.id_key(record.id), u32(record.number))
        else:
            state.delete(self._listed)
        if key is not None:
            state.put(key, PRESENT)
        for queue in record.queues:
            self.work.ended.setdefault(queue, []).append(range(record.waiter_id, record.waiter_id + 1))

    def _share(self) -> tuple[int, int, int, int]:
        """Return the workflow's part of the totals in `Catalog`."""
        record = self.record
        if record.phase is Phase.UPLOADING:
            return 1, record.size, max(record.bytes, record.reserved_bytes), 0
        if record.phase < Phase.KEPT:
            return 1, record.uploaded, record.bytes, 0
        return (1, 0, 0, record.kept_bytes) if record.phase is Phase.KEPT else (0, 0, 0, 0)

    def _update_catalog(self) -> None:
        work = self.work
        queue = self.record.queues[0]
        share = self._share()
        if share == self._counted or (catalog := catalog_of(work.state, self.record)) is None:
            return
        workflows, nodes, size, kept = (after - before for after, before in zip(share, self._counted, strict=True))
        catalog.workflows += workflows
        catalog.nodes += nodes
        catalog.bytes += size
        catalog.kept_bytes += kept
        if work.shard.quotas:
            usage.count_bytes(work, queue, catalog.owner, size, nodes)
        if catalog.workflows:
            work.state.put(stored.catalog_key(queue), records.encode(catalog))
        else:
            work.state.delete(stored.catalog_key(queue))

    def _update_timer(self) -> None:
        work = self.work
        record = self.record
        if record.phase in (Phase.UPLOADING, Phase.KEPT):
            due_ms = record.expires_ms
        elif self.is_deleted or (record.phase is Phase.RUNNING and self.next_scheduled() is None):
            due_ms = 0
        else:  # a timer that is already due keeps its place among the others
            due_ms = min(record.due_ms or work.now_ms, work.now_ms) or 1
        if due_ms != record.due_ms:
            subject = u32(record.catalog) + u32(record.number)
            if record.due_ms:
                work.cancel_timer(record.due_ms, keys.TIMER_WORKFLOW, subject)
            if due_ms:
                work.set_timer(due_ms, keys.TIMER_WORKFLOW, subject)
            record.due_ms = due_ms
