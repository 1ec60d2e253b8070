"""Synchronizes the cluster's schedules with an application's periodic tasks.

Schedules are never deleted here. A worker cannot tell a removed task from one that a newer release, or another
application, has just added. For the same reason, it leaves the jobs of a schedule that it lacks to other workers.
"""

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Protocol
from urllib.parse import quote

import msgspec

from trimaran.client.base_client import BaseClient
from trimaran.client.declarations import declare_sender, differences, is_mistake, warn_once
from trimaran.client.errors import AccessDenied, APIError, NotFound
from trimaran.client.messages import AsyncMessage
from trimaran.client.queues import AsyncQueue
from trimaran.tasks.queue_setup import Application
from trimaran.tasks.signature import CallBody, read_body
from trimaran.tasks.task import Task
from trimaran.tasks.unique import GROUP_BYTES_MAX, shorten

NAME_CHARACTERS_MAX = 80
log = logging.getLogger("trimaran")


@dataclass
class TaskSchedule:
    """A periodic task, with its timing in the format of the HTTP API."""

    task: Task[Any, Any, Any]
    times: dict[str, Any]
    is_declared_fifo: bool
    priority: int = 0

    def request(self, *, is_fifo: bool = False) -> dict[str, Any]:
        """Internal: return the schedule in the format of the HTTP API. A FIFO queue needs a group for each job."""
        message: dict[str, Any] = {"body": self.task.signature.body({})}
        if self.priority:
            message["priority"] = self.priority
        if is_fifo or self.is_declared_fifo:
            message["group"] = shorten(self.task.name, GROUP_BYTES_MAX)
        return {"queue": self.task.queue, "overlap": "skip", **self.times, "message": message}


class Periodic(Application, Protocol):
    """The part of `App` that declares schedules."""

    schedules: list[TaskSchedule]


async def sync_schedules(app: Periodic, client: BaseClient) -> None:
    """Create or update the schedules of periodic tasks.

    A worker runs even without a schedule, because stopping would only keep the other jobs from running too.
    """
    for name, schedule in named_schedules(app).items():
        try:
            await _store(client, name, await _request(client, schedule), await _read(client, name))
        except APIError as refusal:
            if is_mistake(refusal):
                raise
            remedy = "If it is missing, apply the output of `trimaran needs`"
            warn_once(client.nodes, f"schedule {name} is missing or unreadable. {remedy}. {refusal}")


async def is_obsolete(app: Periodic, message: AsyncMessage[str], body: CallBody) -> bool:
    """Whether a worker created the schedule of this job, and the job's task does not have that schedule here.

    If the task has moved to another schedule, a job from before that schedule's creation is still due.
    """
    sender = message.raw["schedule"]
    if body.arguments or sender not in _names(message.queue.name, body.task):
        return False
    for name, schedule in named_schedules(app).items():
        if schedule.task.name == body.task:
            return name != sender and await _existed_at(message.queue.client, name, message.raw["occurrence"])
    return True


async def _existed_at(client: BaseClient, name: str, time: str) -> bool:
    """Whether a schedule existed at a time. One that the access key cannot read is taken to have existed."""
    try:
        stored = await _read(client, name)
    except AccessDenied:
        return True
    return bool(stored) and datetime.fromisoformat(stored["created"]) <= datetime.fromisoformat(time)


async def _request(client: BaseClient, schedule: TaskSchedule) -> dict[str, Any]:
    """Return a schedule in the format of the HTTP API, as its stored queue needs it."""
    # A worker that was limited to other queues with `--queue` may have no rights on this queue.
    with suppress(AccessDenied, NotFound):
        queue = await client.nodes.request("GET", f"/v1/queues/{quote(schedule.task.queue, safe='')}")
        return schedule.request(is_fifo=queue.document["settings"]["fifo"])
    return schedule.request()


async def restore_schedules(app: Periodic, client: BaseClient, queues: Sequence[str]) -> None:
    """Create the missing schedules of these queues. Existing ones stay, as a newer release may have changed them."""
    for name, schedule in named_schedules(app).items():
        if schedule.task.queue in queues and not await _read(client, name):
            await _store(client, name, await _request(client, schedule), {})
            log.warning("schedule %s was missing, and has been created again", name)


async def resume_schedules(app: Periodic, queue: AsyncQueue[Any]) -> None:
    """Resume the schedules that the deletion of a queue has paused. The queue exists again."""
    for name, schedule in named_schedules(app).items():
        if schedule.task.queue == queue.name:
            with suppress(AccessDenied, NotFound):  # `trimaran doctor` reports a schedule that stays paused.
                if (await _read(queue.client, name)).get("destination_deleted"):
                    await queue.client.nodes.request("PATCH", f"/v1/schedules/{name}", {"paused": False})
                    log.warning("schedule %s was paused by the deletion of its queue, and has been resumed", name)


def named_schedules(app: Periodic) -> dict[str, TaskSchedule]:
    """Name the schedules. Of several tasks whose names would be equal, the last keeps the name and the others get a
    suffix.
    """
    named: dict[str, TaskSchedule] = {}
    for schedule in reversed(app.schedules):
        name, unique_name = _names(schedule.task.queue, schedule.task.name)
        named[unique_name if name in named else name] = schedule
    return named


def _names(queue: str, task: str) -> tuple[str, str]:
    name = re.sub(r"[^A-Za-z0-9_-]", "-", f"{queue}-{task}")[:NAME_CHARACTERS_MAX]
    suffix = "-" + sha256(f"{queue} {task}".encode()).hexdigest()[:8]
    return name, name[: NAME_CHARACTERS_MAX - len(suffix)] + suffix


async def _read(client: BaseClient, name: str) -> dict[str, Any]:
    """Return a stored schedule, or an empty dictionary if there is none."""
    try:
        stored: dict[str, Any] = (await client.nodes.request("GET", f"/v1/schedules/{name}")).document
    except NotFound:
        return {}
    return stored


async def _store(client: BaseClient, name: str, request: dict[str, Any], stored: dict[str, Any]) -> None:
    """Write a schedule to the cluster if it differs from `stored`, the version that the cluster has now. Else adopt it.

    The stored values of `paused` and `catch_up` are kept, because an operator may have set them.
    """
    if differences(stored, request):
        kept = {field: stored[field] for field in ("paused", "catch_up") if field in stored}
        await declare_sender(client.nodes, f"schedule {name}", f"/v1/schedules/{name}", request | kept)
    else:
        # The key may lack the right to send, and a node of the last release lacks the route.
        with suppress(AccessDenied, NotFound):
            await client.nodes.request("PUT", f"/v1/adoptions/schedule:{name}")


def periodic_task(stored: dict[str, Any]) -> str:
    """Return the task's name if a worker created this schedule."""
    if "queue" not in stored:
        return ""
    try:
        task = read_body(stored["message"].get("body", "")).task
    except msgspec.DecodeError:
        return ""
    return task if stored["schedule"] in _names(stored["queue"], task) else ""
