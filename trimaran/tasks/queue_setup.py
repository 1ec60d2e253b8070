"""Creates an application's queues, and gives them the settings that the application declares.

`trimaran.client.declarations` decides what happens if the cluster refuses that.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol

from trimaran.client.client import AsyncClient
from trimaran.client.declarations import change_queue, create_command, declare_queue, keep_stored, warn_once
from trimaran.client.errors import AccessDenied, APIError, NotFound
from trimaran.client.options import Settings, encode_settings
from trimaran.client.queues import AsyncQueue
from trimaran.tasks.retries import DEFAULT_ATTEMPTS, DEFAULT_ATTEMPTS_TAG, AttemptLimits, allow_attempts
from trimaran.tasks.task import Task

DEFAULT_QUEUE_SETTINGS: Settings = {
    "attempts_max": DEFAULT_ATTEMPTS,
    "backoff": {"kind": "exponential", "base_ms": 1000, "max_ms": 600_000, "jitter_percent": 20},
}
"""Default settings for new task queues. They stop a task that always fails from being retried forever."""
DEFAULT_LEASE_WARNING_S = 15 * 60
"""The cluster reports a task as hung once it has run for this long, unless its queue sets another `lease_warning`."""
LEASE_WARNING_MARGIN_S = 60
"""A worker sets a queue's `lease_warning` to the longest timeout among the queue's tasks, plus this margin."""
log = logging.getLogger("trimaran")


class Application(Protocol):
    """The part of `App` that declares queues."""

    queue: str
    queues: dict[str, Settings]
    topics: list[str]
    tasks: dict[str, Task[Any, Any, Any]]
    attempt_limits: dict[str, AttemptLimits]

    async def create_queue(self, queue: AsyncQueue[Any]) -> None:
        """Create or update a queue. `App` implements this with `set_up_queue`. A subclass of `App` may override it."""


def dead_letter_queues(app: Application) -> dict[str, str]:
    """Map the name of each dead-letter queue to the name of the queue whose dead letters it receives.

    If several queues share a dead-letter queue, the result names the last of those queues.
    """
    return {target: name for name, settings in app.queues.items() if (target := settings.get("dead_letter_queue"))}


def worker_queues(app: Application) -> list[str]:
    """Return the queues that a worker consumes by default.

    A dead-letter queue is included only if a task names it as the task's `queue`. Consuming any other dead-letter queue
    would run the jobs that have already failed for good.
    """
    declared = app.queues.keys() - dead_letter_queues(app).keys()
    return sorted({app.queue, *declared, *(task.queue for task in app.tasks.values())})


def is_unused_default(app: Application, name: str) -> bool:
    """Whether `name` is the application's default queue, and a worker can do without that queue.

    That is the case if neither a task nor `App(queues=)` names the default queue, and the worker has another queue to
    consume.
    """
    named = {*app.queues, *(task.queue for task in app.tasks.values())}
    return name == app.queue and name not in named and len(worker_queues(app)) > 1


def declared_settings(app: Application, name: str) -> Settings:
    """Return the settings that the application declares for a queue in the `queues` argument of `App`.

    If the queue is the dead-letter queue of a FIFO queue, `fifo` is added. The cluster requires such a dead-letter
    queue to be a FIFO queue.
    """
    declared = app.queues.get(name, {})
    source = dead_letter_queues(app).get(name)
    if source is not None and is_declared_fifo(app, source):
        return {"fifo": True, **declared}
    return declared


def is_declared_fifo(app: Application, name: str) -> bool:
    """Whether the application's settings for a queue, or else the queue's name, make it a FIFO queue."""
    return app.queues.get(name, {}).get("fifo", name.endswith(".fifo"))


def attempts_needed(app: Application, name: str) -> int:
    """Return the highest `attempts` option among the tasks of a queue, or 0 if no task sets that option."""
    return max((task.retry.attempts or 0 for task in app.tasks.values() if task.queue == name), default=0)


def lease_warning_needed_s(app: Application, name: str) -> float | None:
    """Return the `lease_warning` that a queue needs, so that no task is reported as hung before the task's timeout.

    The cluster reports a task as hung once it has run for longer than `lease_warning`. Returns None if the cluster's
    default is long enough, or if the application declares `lease_warning` itself.
    """
    timeout_s = max((task.timeout_s or 0 for task in app.tasks.values() if task.queue == name), default=0)
    if timeout_s < DEFAULT_LEASE_WARNING_S or "lease_warning" in app.queues.get(name, {}):
        return None
    return timeout_s + LEASE_WARNING_MARGIN_S


def final_settings(app: Application, name: str) -> dict[str, Any]:
    """Return the settings that a new queue has after a worker has set it up, in the format of the HTTP API."""
    settings: dict[str, Any] = {**DEFAULT_QUEUE_SETTINGS, **declared_settings(app, name)}
    if (lease_warning_s := lease_warning_needed_s(app, name)) is not None:
        settings["lease_warning"] = lease_warning_s
    settings |= AttemptLimits.of(settings).change_to_allow(attempts_needed(app, name), settings)
    return encode_settings(settings)


async def set_up_worker_queues(app: Application, client: AsyncClient, chosen: Sequence[str] = ()) -> list[str]:
    """Create or update a worker's queues and topics, and return the names of the queues that the worker should consume.

    The queues are those in `chosen`. If `chosen` is empty, they are those that `worker_queues` returns. In that case,
    the application's default queue is skipped if no task uses the queue and the access key may not set the queue up.
    """
    names = []
    for name in chosen or worker_queues(app):
        try:
            await app.create_queue(client.queue(name, str))
        except (AccessDenied, NotFound) as refusal:
            if chosen or refusal.status == 401 or not is_unused_default(app, name):
                raise
            log.debug("the default queue %s is not available, and no task uses it", name)
        else:
            names.append(name)
    for name in app.topics:
        try:
            await client.topic(name).create()
        except APIError as refusal:  # Only the tasks that publish to it are affected.
            warn_once(client.nodes, f"cannot set up the topic {name}: {refusal}")
    return names


async def set_up_queue(app: Application, queue: AsyncQueue[Any]) -> None:
    """Create or update a queue and its dead-letter queue.

    The queue's `attempts_max` and `lease_warning` are raised if the queue's tasks need more attempts or more time.
    """
    try:
        await _set_up_task_queue(app, queue)
    except NotFound:
        # The setup makes several requests, and the queue may have been deleted between two of them. Try once more.
        await _set_up_task_queue(app, queue)
    if target := app.queues.get(queue.name, {}).get("dead_letter_queue"):
        try:
            await _declare(app, AsyncQueue(queue.client, target, str))
        except APIError as refusal:  # No message is lost: dead letters stay in their queue until they can be moved.
            warn_once(queue.client.nodes, f"cannot set up the dead-letter queue {target}: {refusal}")


async def _set_up_task_queue(app: Application, queue: AsyncQueue[Any]) -> None:
    await _declare(app, queue)
    if (lease_warning_s := lease_warning_needed_s(app, queue.name)) is not None:
        await _set_lease_warning(queue, lease_warning_s)
    app.attempt_limits[queue.name] = await allow_attempts(queue, attempts_needed(app, queue.name))


async def _declare(app: Application, queue: AsyncQueue[Any]) -> None:
    """Create a queue, or apply the declared settings to it. The error for a missing queue has the remedy."""
    declared = encode_settings(declared_settings(app, queue.name))
    if "tags" in declared:  # Writing them replaces all tags, including the one that a worker has stored.
        with suppress(NotFound):
            if attempts := (await queue.info())["settings"]["tags"].get(DEFAULT_ATTEMPTS_TAG):
                declared["tags"] = {DEFAULT_ATTEMPTS_TAG: attempts} | declared["tags"]
    initial = encode_settings(DEFAULT_QUEUE_SETTINGS) | declared
    try:
        await declare_queue(queue.client.nodes, queue.name, declared, initial=initial)
    except AccessDenied:
        try:
            await queue.info()
        except NotFound as missing:
            command = create_command(queue.name, final_settings(app, queue.name))
            remedy = f"This access key may not create it. Run `{command}`, or apply the output of `trimaran needs`"
            raise NotFound(missing.status, missing.problem | {"detail": queue.name, "remedy": remedy}) from None
        raise


async def _set_lease_warning(queue: AsyncQueue[Any], lease_warning_s: float) -> None:
    """Set a queue's `lease_warning`, unless the queue already has its own value."""
    stored = (await queue.info())["settings"]
    needed = encode_settings({"lease_warning": lease_warning_s})
    if not stored["lease_warning_ms"]:  # 0 stands for the cluster's default.
        await change_queue(queue.client.nodes, queue.name, needed)
    elif stored["lease_warning_ms"] < 1000 * (lease_warning_s - LEASE_WARNING_MARGIN_S):
        cause = "Long tasks may be reported as hung before their timeout"
        keep_stored(queue.client.nodes, queue.name, stored, needed, cause)
