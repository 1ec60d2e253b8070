"""The part of `App` that workflows need. `App` itself builds workflows, so they cannot import it."""

from typing import Protocol

from trimaran.tasks.sending import Producer
from trimaran.tasks.workflows.results import TaskRegistry


class WorkflowApp(Producer, TaskRegistry, Protocol):
    """An application that enqueues steps, and knows their tasks."""

    queue: str
