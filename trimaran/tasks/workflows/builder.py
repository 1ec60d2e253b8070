"""`Workflow`: chains and groups as the application writes them, and their translation into a plan."""

import asyncio
from base64 import b64encode
from collections.abc import Iterable
from typing import Any
from uuid import uuid4

import msgspec

from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.tasks.sending import encode_call
from trimaran.tasks.signals import Wait
from trimaran.tasks.task import BoundTask, Task, TaskWithOptions
from trimaran.tasks.values.work import Work
from trimaran.tasks.workflows.application import WorkflowApp
from trimaran.tasks.workflows.fallback.ref import FallbackRef
from trimaran.tasks.workflows.ids import check_id
from trimaran.tasks.workflows.inputs import take_inputs
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, WorkflowJob
from trimaran.tasks.workflows.plan import Chain, Group, Plan, Step, needs_input
from trimaran.tasks.workflows.ref import WorkflowRef
from trimaran.tasks.workflows.upload import upload

YIELD_EVERY = 200
"""The steps that are encoded before the event loop may do other work."""
STEP_INFO_BYTES = 40
"""The most that `StepInfo` adds to a message, apart from the names of its inputs."""
RESERVED_OPTIONS = ("key", "unique", "dedup_id", "idempotency_key")


class Workflow(Work[Any]):
    """A chain or a group that has not been enqueued yet, returned by `App.chain` and `App.group`."""

    def __init__(
        self,
        app: WorkflowApp,
        members: Iterable[Member],
        *,
        is_group: bool,
        allow_failures: bool = False,
    ) -> None:
        self._app = app
        self._members = [_as_member(each) for each in members]
        self._is_group = is_group
        self._allows_failures = allow_failures
        if not (is_group or self._members):
            raise ValueError("a chain needs at least one step")

    def then(self, step: Member) -> Workflow:
        """Return a chain of this workflow and `step`. After a group, `step` is the callback for the list of results."""
        return Workflow(self._app, [self, step], is_group=False)

    def enqueue(self, *, id: str | None = None) -> WorkflowJob:  # noqa: A002
        """Enqueue the workflow, and return its handle once a majority of the replicas has it on disk.

        Args:
            id: An id of 1 to 64 letters, digits, hyphens and underscores. While the cluster remembers the workflow,
                enqueuing the same steps under this id again has no effect. By default, the id is random.

        Raises:
            TypeError: An argument of some step cannot be sent, or the first step needs a previous result.
            ValueError: The id is invalid, or two steps wait for the same signal.
            Conflict: A workflow with other steps has this id.
            TooLarge: The arguments of a step exceed its queue's `body_bytes_max`.
            Unavailable: No node completed the request in time.
        """
        return WorkflowJob(*in_background(self._send(self._app.client.core, id)))

    async def aenqueue(self, *, id: str | None = None) -> AsyncWorkflowJob:  # noqa: A002
        """The asyncio version of `enqueue`."""
        return AsyncWorkflowJob(*await self._send(await self._app.async_client(), id))

    async def _send(self, client: AsyncClient, chosen_id: str | None) -> tuple[WorkflowRef | FallbackRef, bool]:
        return await upload(self._app, client, await self.encode(chosen_id))

    def __repr__(self) -> str:
        return "<group>" if self._is_group else "<chain>"

    async def encode(self, chosen_id: str | None = None) -> Plan:
        """Internal: pass every call through the middleware, and return the plan of a new run."""
        if chosen_id is not None:
            check_id(chosen_id)
        plan = Plan(chosen_id or uuid4().hex, [], self._app.queue, "", set(), allows_failures=False)
        plan.has_chosen_id = chosen_id is not None
        plan.chain = await _Encoder(self._app, plan).chain(self)
        plan.queues.add(plan.queue)
        if needs_input(plan.chain[0]):
            raise TypeError("the first step of a workflow has no previous result: give its arguments with task.bind()")
        return plan


Member = BoundTask[Any] | Task[Any, Any, Any] | TaskWithOptions[Any, Any] | Workflow
"""A step of a chain, or a member of a group."""


class _Encoder:
    """Encodes calls, and records their queues and options in a plan."""

    def __init__(self, app: WorkflowApp, plan: Plan) -> None:
        self._app = app
        self._plan = plan
        self._count = 0

    async def chain(self, member: BoundTask[Any] | Workflow) -> Chain:
        """Return a member as a flat chain."""
        nodes: Chain = []
        waiting = [member]
        while waiting:
            member = waiting.pop()
            if isinstance(member, BoundTask):
                nodes.append(await self._step(member))
            elif member._is_group:
                nodes.append(Group([await self.chain(each) for each in member._members], member._allows_failures))
                self._plan.allows_failures |= member._allows_failures
            else:
                waiting += reversed(member._members)
        return nodes

    async def _step(self, bound: BoundTask[Any]) -> Step:
        if reserved := [name for name in RESERVED_OPTIONS if name in bound.options]:
            raise TypeError(f"a step of a workflow cannot have the option {reserved[0]}")
        if bound.options.get("priority", 0) not in range(10):
            raise ValueError(f"the priority of step {bound.task.name} must be from 0 to 9")
        signal = bound.signal if isinstance(bound, Wait) else ""
        if signal in self._plan.signals:
            raise ValueError(f"two steps wait for the signal {signal}: give each its own, such as signal[1].wait()")
        if signal:
            self._plan.signals.add(signal)
        arguments = bound.copy_arguments()
        inputs = take_inputs(bound.task.signature, arguments)
        queue, call, options = await encode_call(self._app, bound, arguments)
        attributes = options.get("attributes", {})
        # The plan is JSON, which has no type for bytes, so binary attributes need an explicit type.
        if binary := [name for name, value in attributes.items() if isinstance(value, bytes)]:
            options["attribute_types"] = dict.fromkeys(binary, "Binary")
            attributes |= {name: b64encode(attributes[name]).decode() for name in binary}
        self._plan.queue = queue
        self._plan.name = self._plan.name or bound.task.name
        self._plan.queues.add(queue)
        self._plan.total_bytes += len(msgspec.json.encode((call, attributes, inputs))) + STEP_INFO_BYTES
        self._count += 1
        if not self._count % YIELD_EVERY:
            await asyncio.sleep(0)
        return Step(queue, call, options, inputs, signal)


def _as_member(member: Member) -> BoundTask[Any] | Workflow:
    if isinstance(member, Task):
        member = member.using()
    if isinstance(member, TaskWithOptions):
        return member.as_step()
    if not isinstance(member, BoundTask | Workflow):
        raise TypeError(
            "a step is a task from @app.task, a call such as task.bind(7) or signal.wait(), a chain or a group, "
            f"not {member!r:.100}"
        )
    return member
