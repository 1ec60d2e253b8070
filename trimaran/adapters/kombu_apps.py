"""Looks up the Celery applications of this process, to tell Celery's queues and messages from those of plain kombu."""

import sys
from typing import Any

from trimaran.adapters.amqp_arguments import warn_once


def celery_apps() -> list[Any]:
    """Return all Celery applications of this process.

    This uses a private function of Celery, because the public API returns only the current application.
    """
    if "celery.app" not in sys.modules:
        return []
    if list_apps := getattr(sys.modules.get("celery._state"), "_get_active_apps", None):
        return list(list_apps())
    warn_once("With this Celery, only the current application's queues are restored and cleaned up. Upgrade Trimaran.")
    return [sys.modules["celery"].current_app]


def celery_settings() -> list[Any]:
    """Return the settings of each application that has loaded them."""
    return [app.conf for app in celery_apps() if app.configured]


def is_celery_event_exchange(exchange: str) -> bool:
    """Return whether a Celery application of this process sends its events and heartbeats to the exchange."""
    return any(conf.event_exchange == exchange for conf in celery_settings())


def is_celery_event_queue(queue: str) -> bool:
    """Return whether a monitor in this process collects Celery's events in the queue."""
    return any(queue.startswith(f"{conf.event_queue_prefix}.") for conf in celery_settings())


def is_celery_task_queue(queue: str) -> bool:
    """Return whether this is a task queue of a Celery application in this process."""
    return any(queue in app.amqp.queues for app in celery_apps() if "amqp" in vars(app))


def is_celery_reply_queue(queue: str) -> bool:
    """Return whether this is the private queue in which Celery's `rpc://` backend collects this thread's results."""
    return any(reply_queue_of(app) == queue for app in celery_apps())


def reply_queue_of(app: Any) -> str | None:
    """Return the name of this thread's reply queue, or None if Celery has not chosen it yet.

    Reading `app.thread_oid` would choose the name, and all processes that are forked afterwards would share it.
    """
    return getattr(app._local, "oid", None)
