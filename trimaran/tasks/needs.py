"""What an application needs from a cluster: its queues and schedules, and the rights of its access keys."""

from __future__ import annotations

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
    """Return the queues that a worker creates on an empty cluster, with their settings as in the HTTP API."""
    names = sorted({*task_queues(app), *queue_setup.dead_letter_queues(app)})
    return {name: queue_setup.final_settings(app, name) for name in names}


def grants(app: App, programs: Collection[Program]) -> dict[str, list[str]]:
    """Return the roles that an access key needs to run `programs`, each with the queues or schedules it must cover."""
    patterns: dict[str, list[str]] = {}
    if "producer" in programs or app.outbox is not None:  # With an outbox, the worker sends its rows too.
        patterns["producer"] = task_queues(app)
    if "worker" in programs:
        patterns["consumer"] = task_queues(app)
        patterns["viewer"] = [f"schedules/{name}" for name in sorted(named_schedules(app))]
        # A worker checks that each dead-letter queue exists, with the declared settings.
        patterns["monitor"] = sorted(queue_setup.dead_letter_queues(app).keys() - set(task_queues(app)))
    return {role: names for role, names in patterns.items() if names}
