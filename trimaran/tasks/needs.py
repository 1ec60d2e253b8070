"""What an application needs from a cluster: its queues and schedules, and the rights of its access keys."""

from collections.abc import Collection
from typing import Any, Literal

from trimaran.tasks import queue_setup
from trimaran.tasks.app import App
from trimaran.tasks.schedules import named_schedules

Program = Literal["worker", "producer"]


def task_queues(app: App) -> list[str]:
    """Return the queues that a worker cannot start without."""
    return [name for name in queue_setup.worker_queues(app) if not queue_setup.is_unused_default(app, name)]


def queues(app: App) -> dict[str, dict[str, Any]]:
    """Return the queues that a worker creates on an empty cluster, with their settings in the HTTP API's format."""
    names = sorted({*task_queues(app), *queue_setup.dead_letter_queues(app)})
    return {name: queue_setup.final_settings(app, name) for name in names}


def grants(app: App, programs: Collection[Program]) -> dict[str, list[str]]:
    """Return the roles that an access key needs in order to run the application as a worker, a producer, or both.

    Each role maps to the names of the queues, topics or schedules on which the access key needs that role.
    """
    patterns: dict[str, list[str]] = {}
    if (
        "producer" in programs
        or app.outbox is not None
        or any(task.signature.returns_work for task in app.tasks.values())
    ):
        # A worker sends the rows of an outbox, and the work that tasks return.
        patterns["producer"] = task_queues(app)
    if "worker" in programs:
        patterns["producer"] = [*patterns.get("producer", ()), *(f"topics/{name}" for name in app.topics)]
        patterns["consumer"] = task_queues(app)
        patterns["viewer"] = [f"schedules/{name}" for name in sorted(named_schedules(app))]
        # A worker reads each dead-letter queue's settings, to check that the queue exists and is set up as declared.
        patterns["monitor"] = sorted(queue_setup.dead_letter_queues(app).keys() - set(task_queues(app)))
    return {role: names for role, names in patterns.items() if names}
