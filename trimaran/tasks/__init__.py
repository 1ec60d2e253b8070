"""Background tasks: functions that run on workers, immediately, after a delay or on a schedule.

    from trimaran.tasks import App

    app = App()

    @app.task
    async def render(video: int, width: int = 1080) -> str: ...

    job = render.using(delay=60).enqueue(7, width=720)
    job.result()

Start a worker with `trimaran work MODULE:app`. Tasks run at least once.
"""

from trimaran.client.errors import DeadLetter, RetryLater, TaskFailed
from trimaran.tasks.app import App
from trimaran.tasks.handles import StepCounts, WorkflowStep
from trimaran.tasks.hooks import Failure
from trimaran.tasks.jobs import AsyncJob, Job
from trimaran.tasks.middleware import Call, Middleware
from trimaran.tasks.retries import RetryPolicy
from trimaran.tasks.running import RunningTask, current_task
from trimaran.tasks.signals import Signal
from trimaran.tasks.task import PREVIOUS, BoundTask, Task
from trimaran.tasks.worker import Worker
from trimaran.tasks.workflows.builder import Workflow
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, WorkflowJob

__all__ = [
    "PREVIOUS",
    "App",
    "AsyncJob",
    "AsyncWorkflowJob",
    "BoundTask",
    "Call",
    "DeadLetter",
    "Failure",
    "Job",
    "Middleware",
    "RetryLater",
    "RetryPolicy",
    "RunningTask",
    "Signal",
    "StepCounts",
    "Task",
    "TaskFailed",
    "Worker",
    "Workflow",
    "WorkflowJob",
    "WorkflowStep",
    "current_task",
]
