"""Checks and stores one part of an upload or a continuation: consecutive nodes, in pre-order."""

from collections import Counter

from trimaran.storage import keys, records
from trimaran.storage.limits import WORKFLOW_DEPTH_MAX, WORKFLOW_QUEUES_MAX, WORKFLOW_QUOTA_FACTOR
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import distinct
from trimaran.storage.operations.refusals import Refused, WorkflowFault
from trimaran.storage.operations.workflows.commands import Part, PlannedNode, UploadWorkflow
from trimaran.storage.records import Queue
from trimaran.storage.records.workflows import Node, Workflow, details_prefix
from trimaran.storage.rules.batches import PLAIN, EntryBlock, ParsedBlock, read_block
from trimaran.storage.rules.registrations import record_seen
from trimaran.storage.rules.workflows import contents
from trimaran.storage.work import usage
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import OpenWorkflow, read_node


class Tree:
    """Places new nodes in a workflow's tree, without writing anything.

    Args:
        cursor: The chain or group of the next node.
        root: The number of the first part's first node.
        host: For a continuation, the step whose place its root takes.
    """

    def __init__(
        self, work: UnitOfWork, record: Workflow | None, cursor: int, root: int = 0, host: Node | None = None
    ) -> None:
        self._state = work.state
        self.record = record
        self._root = root
        self._host = host
        self.changed: dict[int, Node] = {}
        self.parent = self._open(cursor)
        """The chain or group of the next node."""

    def _open(self, number: int) -> Node | None:
        if number not in self.changed and number >= self._root and self.record is not None:
            self.changed[number] = read_node(self._state, self.record, number)
        return self.changed.get(number)

    def add(self, operation: Part) -> Refused | None:
        """Add the operation's nodes, or return the refusal of the first that does not fit."""
        for position, planned in enumerate(operation.nodes):
            node = self._place(self._root + operation.first + position, planned)
            if node.number != self._root and (self.parent is None or node.end > self.parent.end):
                return Refused(refusals.WORKFLOW_INVALID, 0, position, detail=WorkflowFault.OUTSIDE_PARENT.value)
            if node.depth > WORKFLOW_DEPTH_MAX:
                detail = WorkflowFault.TOO_DEEP.value
                return Refused(refusals.WORKFLOW_INVALID, WORKFLOW_DEPTH_MAX, position, detail=detail)
            self.parent = self.changed[node.number] = node
            while self.parent is not None and self.parent.end == node.number + 1:
                self.parent = self._open(self.parent.parent)
        return None

    def _place(self, number: int, planned: PlannedNode) -> Node:
        node = Node(number, planned.kind, number + 1 + planned.descendants, allows_failures=planned.allows_failures)
        node.queue = planned.queue
        node.name = planned.name
        node.options = planned.options
        if (parent := self.parent) is not None:
            node.parent = parent.number
            node.depth = parent.depth + 1
            node.source = parent.last_member if parent.kind == "chain" and parent.members else parent.source
            node.is_final = parent.is_final and (parent.kind == "group" or node.end == parent.end)
            node.is_tolerated = parent.is_tolerated or parent.allows_failures
            parent.members += 1
            parent.last_member = number
        elif (host := self._host) is not None:
            node.parent = host.parent if number == host.number else host.number
            node.depth = host.depth
            node.is_final = host.is_final
            node.is_tolerated = host.is_tolerated
        return node


def check(work: UnitOfWork, operation: Part, bodies: EntryBlock, tree: Tree) -> ParsedBlock | Refused:
    """Add a part's nodes to `tree`, and return the block of its messages. This writes nothing."""
    count = len(operation.steps)
    block = read_block(bodies, count) if count else ParsedBlock(bodies, (), [], [], 0)
    if block is None:
        return Refused(refusals.MALFORMED)
    names = distinct(*(tree.record.queues if tree.record else ()), *operation.resource_names)
    if len(names) > WORKFLOW_QUEUES_MAX:
        return Refused(refusals.WORKFLOW_INVALID, WORKFLOW_QUEUES_MAX, detail=WorkflowFault.TOO_MANY_QUEUES.value)
    queues: dict[str, Queue] = {}
    for name in distinct(*operation.resource_names, names[0]):
        if (queue := work.queue(name)) is None:
            return Refused(refusals.QUEUE_NOT_FOUND, queue=name)
        queues[name] = queue
    refused = tree.add(operation) or _check_steps(operation, queues, block)
    return refused or _admit(work, operation, names[0], queues, block) or block


def store(
    work: UnitOfWork, workflow: OpenWorkflow, operation: Part, tree: Tree, block: ParsedBlock, sender: str
) -> None:
    """Store a part that `check` has accepted."""
    record = workflow.record
    record.queues = list(distinct(*record.queues, *operation.resource_names))
    for node in tree.changed.values():
        workflow.put(node)
    steps = [node for node in tree.changed.values() if node.kind == "step"]
    for name, count in Counter(step.name for step in steps).items():
        workflow.add_steps(name, count)
    for position, (step, planned) in enumerate(zip(steps, operation.steps, strict=True)):
        contents.hold(workflow, step, block, position, sender)
        if step.options is not None and step.options.producer:
            record_seen(work, "producer", step.options.producer)
        if planned.details is not None:
            work.state.put(details_prefix(record.number) + keys.u32(step.number), records.encode(planned.details))
            record.bytes += planned.details.size


def _check_steps(operation: Part, queues: dict[str, Queue], block: ParsedBlock) -> Refused | None:
    """Refuse the first step that its queue would never accept."""
    steps = [(position, node) for position, node in enumerate(operation.nodes) if node.kind == "step"]
    for (position, step), body_bytes, size in zip(steps, block.body_bytes, block.sizes, strict=True):
        settings = queues[step.queue].settings
        options = step.options or PLAIN
        if body_bytes > settings.body_bytes_max:
            return Refused(refusals.BODY_TOO_LARGE, settings.body_bytes_max, position)
        if size > settings.bytes_max > 0:
            detail = f"{WorkflowFault.BYTES_MAX.value} {step.queue}"
            return Refused(refusals.WORKFLOW_INVALID, settings.bytes_max, position, detail=detail)
        if settings.fifo and not (options.group or step.signal):
            return Refused(refusals.GROUP_REQUIRED, 0, position)
        if options.priority and settings.groups:
            return Refused(refusals.PRIORITY_NOT_ALLOWED, 0, position)
    return None


def _admit(
    work: UnitOfWork, operation: Part, home: str, queues: dict[str, Queue], block: ParsedBlock
) -> Refused | None:
    """Apply backpressure: the first step must fit into its queue, and the nodes into the quotas of all their queues.

    The first part reserves the whole size, and later parts have the allowance of a running workflow. Otherwise two
    incomplete uploads could fill a quota, and wait for each other. A continuation has that allowance from the start,
    because its message may be what fills the queue. `home` is the queue to which the workflow belongs.
    """
    is_new_work = type(operation) is UploadWorkflow and not operation.first
    if is_new_work and block.sizes:
        queue = queues[operation.steps[0].queue]
        if queue.settings.overflow == "reject" and not queue.has_capacity(1, block.sizes[0]):
            setting = "messages_max" if queue.excess(1) > 0 else "bytes_max"
            return Refused(refusals.QUEUE_FULL, getattr(queue.settings, setting), detail=setting, queue=queue.name)
    if not work.shard.quotas:
        return None
    sizes: dict[str, list[int]] = {name: [] for name in queues}
    for step, size in zip(operation.steps, block.sizes, strict=True):
        sizes[step.queue].append(size)
    needs = {name: (sum(each), len(each)) for name, each in sizes.items()}
    needs[home] = sum(block.sizes), len(operation.nodes)
    factor = 1 if is_new_work else WORKFLOW_QUOTA_FACTOR
    if not operation.first:
        needs[home] = max(sum(block.sizes), operation.total_bytes), 1 + operation.nodes[0].descendants
    for name, (size, count) in needs.items():
        more_size, more = work.uncounted_growth(queues[name])
        refused = usage.refuse_bytes(work, name, queues[name].owner, size + more_size, count + more, factor=factor)
        if refused is not None:
            if size + count * usage.message_overhead(work.state, refused.queue) <= refused.limit:
                return refused
            detail = f"{WorkflowFault.QUOTA.value} {refused.queue}"
            return Refused(refusals.WORKFLOW_INVALID, refused.limit, detail=detail)
    return None
