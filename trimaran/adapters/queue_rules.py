"""Warnings about the queue settings that a task framework cannot honour."""

import logging
import sys
from typing import Any

log = logging.getLogger("trimaran")


def warn_about_rules(framework: str, info: dict[str, Any], *, acks_early: bool = False) -> None:
    """Warn if a worker of `framework` breaks a rule of the queue that `info` describes."""
    queue = info["queue"]
    settings = info["settings"]
    if settings["fifo"]:
        log.warning(
            "%s is a FIFO queue, but %s cannot give a task a group, and retries a task by sending it again, behind "
            "later ones: use a standard queue, or trimaran.tasks for tasks that must run in order",
            queue,
            framework,
        )
    limits = [name for name in ("concurrency_max", "group_concurrency_max", "single_active") if settings[name]]
    if limits and acks_early:
        log.warning(
            "%s of %s does not limit the running tasks, because %s acks a task before it runs: set task_acks_late",
            " and ".join(limits),
            queue,
            framework,
        )


def warn_celery_about_rules(info: dict[str, Any]) -> None:
    """Do the same for a kombu consumer, if it belongs to Celery. Other programs decide for themselves when to ack."""
    if (celery := sys.modules.get("celery")) is not None:
        warn_about_rules("Celery", info, acks_early=not celery.current_app.conf.task_acks_late)
