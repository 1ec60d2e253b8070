"""Synchronizes the cluster's schedules with an application's periodic tasks.

Schedules are never deleted here. A worker cannot tell a removed task from one that a newer release, or another
application, has just added.
"""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from trimaran.client.client import AsyncClient
from trimaran.client.errors import AccessDenied, Full, NotFound
from trimaran.tasks.app import App, TaskSchedule
from trimaran.tasks.signature import read_body

NAME_CHARACTERS_MAX = 80
log = logging.getLogger("trimaran")


async def sync_schedules(app: App, client: AsyncClient) -> None:
    """Create or update the schedules of periodic tasks, and log those whose tasks are no longer periodic."""
    schedules = _by_name(app)
    try:
        for name, schedule in schedules.items():
            await _put(client, name, schedule)
        async for stored in _list(client):
            is_unknown = stored["schedule"] not in schedules and stored.get("queue") in app.queue_names
            if is_unknown and (task := periodic_task(stored)):
                log.warning(
                    "schedule %s enqueues task %s, which is not periodic in this application. If the task was removed, "
                    "run: trimaran schedules delete %s",
                    stored["schedule"],
                    task,
                    stored["schedule"],
                )
    except Full as rejection:
        log.warning("could not store the schedules of periodic tasks, so restart a worker later: %s", rejection)
    except AccessDenied:
        if schedules:
            log.warning(
                "this access key cannot create or update the schedules %s: after you add or change a periodic task, "
                "start one worker with a key that has the manager role",
                ", ".join(schedules),
            )


async def restore_schedules(app: App, client: AsyncClient, queues: Sequence[str]) -> None:
    """Create the missing schedules of these queues. Existing ones stay, as a newer release may have changed them."""
    for name, schedule in _by_name(app).items():
        if schedule.task.queue in queues:
            try:
                await client.schedule(name).info()
            except NotFound:
                await _put(client, name, schedule)
                log.warning("schedule %s was missing, and has been created again", name)


def _by_name(app: App) -> dict[str, TaskSchedule]:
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


async def _put(client: AsyncClient, name: str, schedule: TaskSchedule) -> None:
    """Write the schedule if the code differs from it, keeping the settings that only an operator can make."""
    task = schedule.task
    wanted = {"queue": task.queue, "overlap": "skip", **schedule.times}
    message: dict[str, Any] = {"body": task.signature.body({})} | (
        {"priority": schedule.priority} if schedule.priority else {}
    )
    try:
        stored = await client.schedule(name).info()
    except NotFound:
        stored = {}
    if message.items() <= stored.get("message", {}).items() and wanted.items() <= stored.items():
        return
    kept = {field: stored[field] for field in ("paused", "catch_up") if field in stored}
    await client.request("PUT", f"/v1/schedules/{name}", wanted | kept | {"message": message})


async def _list(client: AsyncClient) -> AsyncIterator[dict[str, Any]]:
    query = ""
    while page := (await client.request("GET", f"/v1/schedules?limit=1000{query}"))["schedules"]:
        for stored in page:
            yield stored
        query = f"&after={page[-1]['schedule']}"


def periodic_task(stored: dict[str, Any]) -> str:
    """Return the task's name if a worker created this schedule."""
    if "queue" not in stored:
        return ""
    try:
        task = read_body(stored["message"].get("body", "")).task
    except msgspec.DecodeError:
        return ""
    return task if stored["schedule"] in _names(stored["queue"], task) else ""
