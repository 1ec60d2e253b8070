"""`Workflow`: chains and groups as the application writes them, and their translation into a plan."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable
from typing import Any, Protocol
from uuid import uuid4

from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.tasks.sending import Outgoing, Producer, encode_call, transact, within_timeout
from trimaran.tasks.task import PREVIOUS, BoundTask, Task, TaskWithOptions
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, TaskRegistry, WorkflowJob, WorkflowRef
from trimaran.tasks.workflows.plan import Context, Group, Node, Step, Use, advance, needs_input

BRANCHES_MAX = 32
"""A group with more members is split into nested groups."""
RESERVED_OPTIONS = ("key", "unique", "dedup_id", "idempotency_key")


class WorkflowApp(Producer, TaskRegistry, Protocol):
    """The part of `App` that workflows need."""

    queue: str


class Workflow:
    """A chain or a group that has not been enqueued yet, returned by `App.chain` and `App.group`."""

    def __init__(
        self,
        app: WorkflowApp,
        members: Iterable[Member],
        *,
        is_group: bool,
    ) -> None:
        self._app, self._members, self._is_group = app, [_as_member(each) for each in members], is_group
        if not (is_group or self._members):
            raise ValueError("a chain needs at least one step")

    def then(self, step: Member) -> Workflow:
        """Return a chain of this workflow and `step`. After a group, `step` is the callback for the list of results."""
        return Workflow(self._app, [self, step], is_group=False)

    def enqueue(self) -> WorkflowJob:
        """Enqueue the workflow, and return its handle once a majority of the replicas has it on disk.

        Raises:
            TypeError: An argument of some step cannot be sent, or the first step needs a previous result.
            TooLarge: The steps and their arguments together exceed the queue's `body_bytes_max`.
            Unavailable: No node completed the request in time.
        """
        return WorkflowJob(in_background(self._send(self._app.client.core)))

    async def aenqueue(self) -> AsyncWorkflowJob:
        """The asyncio version of `enqueue`."""
        return AsyncWorkflowJob(await self._send(await self._app.async_client()))

    async def _send(self, client: AsyncClient) -> WorkflowRef:
        first, ref = await self.encode()
        await within_timeout(self._app, transact(self._app, client, [first]))
        return ref

    async def encode(self) -> tuple[Outgoing, WorkflowRef]:
        """Internal: return the message that starts a new run of the workflow, and the reference to that run."""
        planner = _Planner(self._app)
        nodes = await planner.nodes(self)
        if needs_input(nodes[0]):
            raise TypeError("the first step of a workflow has no previous result: give its arguments with task.bind()")
        planner.link(nodes, "result", "")
        workflow_id = uuid4().hex
        (first,) = advance(Context(workflow_id, nodes), None)
        return first, WorkflowRef(self._app, f"{workflow_id}:{planner.count}:{','.join(sorted(planner.queues))}")


Member = BoundTask[Any] | Task[Any, Any, Any] | TaskWithOptions[Any, Any] | Workflow
"""A step of a chain, or a member of a group."""


class _Planner:
    """Translates a workflow into nodes, which are numbered so that each comes after all that it waits for."""

    def __init__(self, app: WorkflowApp) -> None:
        self._app, self.count = app, 0
        self.queues: set[str] = set()

    async def nodes(self, member: BoundTask[Any] | Workflow) -> list[Node]:
        """Return a member as a flat chain."""
        nodes: list[Node] = []
        waiting = [member]
        while waiting:
            member = waiting.pop()
            if isinstance(member, BoundTask):
                nodes.append(await self._step(member))
            elif member._is_group:
                nodes.append(await self._group(member._members))
            else:
                waiting += reversed(member._members)
        return nodes

    def link(self, nodes: list[Node], use: Use, next_queue: str) -> None:
        """Record how each result is used, and give each group the queue of the next task, or else of a member."""
        for node in reversed(nodes):
            node.use = use
            if isinstance(node, Group):
                for branch in node.branches:
                    self.link(branch, use, next_queue)
                node.queue = next_queue or (node.branches[0][0].queue if node.branches else self._app.queue)
            self.queues.add(node.queue)
            use, next_queue = "argument" if needs_input(node) else "none", node.queue

    async def _step(self, bound: BoundTask[Any]) -> Step:
        if reserved := [name for name in RESERVED_OPTIONS if name in bound.options]:
            raise TypeError(f"a step of a workflow cannot have the option {reserved[0]}")
        if bound.options.get("priority", 0) not in range(10):
            raise ValueError(f"the priority of step {bound.task.name} must be from 0 to 9")
        arguments = bound.copy_arguments()
        inputs = [name for name, value in arguments.items() if value is PREVIOUS]
        for name in inputs:
            del arguments[name]
        queue, call, options = await encode_call(self._app, bound, arguments)
        attributes = options.get("attributes", {})
        if binary := [name for name, value in attributes.items() if isinstance(value, bytes)]:  # The plan is JSON.
            options["attribute_types"] = dict.fromkeys(binary, "Binary")
            attributes |= {name: b64encode(attributes[name]).decode() for name in binary}
        return Step(self._next_number(), queue, call, options, inputs)

    async def _group(self, members: list[BoundTask[Any] | Workflow]) -> Group:
        number, part_size = self._next_number(), 1
        while len(members) > part_size * BRANCHES_MAX:
            part_size *= BRANCHES_MAX
        branches: list[list[Node]] = []
        for start in range(0, len(members), part_size):
            part = members[start : start + part_size]
            branches.append([await self._group(part)] if part_size > 1 else await self.nodes(part[0]))
        return Group(number, self._next_number(), "", branches, is_split=part_size > 1)

    def _next_number(self) -> int:
        self.count += 1
        return self.count - 1


def _as_member(member: Member) -> BoundTask[Any] | Workflow:
    if isinstance(member, Task):
        member = member.using()
    if isinstance(member, TaskWithOptions):
        return member.as_step()
    if not isinstance(member, BoundTask | Workflow):
        raise TypeError(f"a step is a task, a call such as task.bind(7), a chain or a group, not {member!r:.100}")
    return member
