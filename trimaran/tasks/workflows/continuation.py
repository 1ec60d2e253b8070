"""A job or a step whose function has returned work: the work takes its place, in the request that acks it."""

from collections import deque
from collections.abc import Callable
from typing import Any

from trimaran.client.errors import NOT_UPGRADED, APIError, DeadLetter, RetryLater
from trimaran.client.messages import AsyncMessage
from trimaran.tasks.ownership import marked
from trimaran.tasks.status import CONTINUED_NOTE
from trimaran.tasks.task import BoundTask
from trimaran.tasks.workflows.application import WorkflowApp
from trimaran.tasks.workflows.builder import Workflow
from trimaran.tasks.workflows.commit import commit_when_possible
from trimaran.tasks.workflows.fallback.messages import Run
from trimaran.tasks.workflows.plan import Plan, StepInfo, label
from trimaran.tasks.workflows.upload import name_step, post_part

UPGRADE_WAIT_S = 30.0


async def plan_continuation(app: WorkflowApp, work: BoundTask[Any] | Workflow) -> Plan:
    """Pass the returned work through the middleware. Raises `DeadLetter` if it cannot run."""
    try:
        return await Workflow(app, [work], is_group=False).encode()
    except RecursionError:
        raise DeadLetter("the work that the task returned is nested too deeply") from None
    except (TypeError, ValueError) as error:
        raise DeadLetter(f"the work that the task returned cannot run: {error}") from error


async def continue_as(
    app: WorkflowApp,
    message: AsyncMessage[str],
    task_name: str,
    step: StepInfo | Run | None,
    plan: Plan,
    on_wait: Callable[[], None],
) -> None:
    """Upload a plan, whose last part acks the message and starts the steps. Waits if necessary."""
    if isinstance(step, Run):
        raise DeadLetter("a step in the fallback engine cannot return work: return a value, or enqueue the work")
    fields = {"receipt": message.receipt, "name": label(task_name), "note": marked(CONTINUED_NOTE, task_name)}
    parts = deque(plan.parts("result" if step is None else step.use))
    path = f"{message.queue.path}/continue"

    async def upload(key: str) -> None:
        while parts:
            try:
                await post_part(app, message.queue.client, plan, path, parts[0] | fields, f"{key}-{len(parts)}")
            except APIError as rejection:
                name_step(rejection, parts[0])
                raise
            parts.popleft()

    try:
        await commit_when_possible(message, upload, on_wait)
    except APIError as rejection:
        if rejection.error_type not in NOT_UPGRADED:
            raise
        raise RetryLater(UPGRADE_WAIT_S, "returned work runs once the cluster's upgrade is finished") from None
