"""Synchronizes the cluster's schedules with an application's periodic tasks.

Schedules are never deleted here. A worker cannot tell a removed task from one that a newer release, or another
application, has just added.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

import msgspec

from trimaran.client.client import AsyncClient
from trimaran.client.declarations import differences
from trimaran.client.errors import AccessDenied, Full, NotFound
from trimaran.tasks.app import App, TaskSchedule
from trimaran.tasks.queue_setup import warn_once
from trimaran.tasks.signature import read_body

NAME_CHARACTERS_MAX = 80
log = logging.getLogger("trimaran")


async def sync_schedules(app: App, client: AsyncClient) -> None:
    """Create or update the schedules of periodic tasks, and log those whose tasks are no longer periodic."""
    schedules = named_schedules(app)
    for name, schedule in schedules.items():
        if (cause := await _try_storing(client, name, schedule)) is not None:
            warn_once(app, f"schedule {name} {cause}. To store it, {_remedy(name, schedule)}")
    for queue in sorted({schedule.task.queue for schedule in schedules.values()}):
        # A worker that was limited to other queues with `--queue` may have no rights on this queue.
        with suppress(AccessDenied, NotFound):
            await _warn_if_fifo(app, client, queue)
    with suppress(AccessDenied):
        await _warn_of_removed_tasks(app, client, schedules)


async def _try_storing(client: AsyncClient, name: str, schedule: TaskSchedule) -> str | None:
    """Make the schedule in the cluster match `schedule`.

    Returns None on success, or else the reason for the failure.
    """
    try:
        stored = await _read(client, name)
    except AccessDenied as refusal:
        return f"may be missing or outdated, because this access key cannot read it. {refusal.remedy}"
    try:
        await _store(client, name, schedule, stored)
    except (AccessDenied, Full) as refusal:
        cause = "this access key may not change it" if isinstance(refusal, AccessDenied) else refusal.title
        return f"is {'outdated' if stored else 'missing'}: {cause}"
    return None


def _remedy(name: str, schedule: TaskSchedule) -> str:
    if schedule.priority:  # The command `trimaran schedules set` has no flag for a priority.
        return "run: trimaran needs MODULE:APP | trimaran apply -"
    request = schedule.request()
    words = ["trimaran", "schedules", "set", name, request["queue"], request["message"]["body"], "--overlap", "skip"]
    if "cron" in request:
        words += ["--cron", request["cron"], "--time-zone", request.get("time_zone", "UTC")]
    else:
        words += ["--every", f"{request['every_ms']}ms"]
    return f"run: {shlex.join(words)}"


async def _warn_if_fifo(app: App, client: AsyncClient, queue: str) -> None:
    if (await client.queue(queue).info())["settings"]["fifo"]:
        for task in (schedule.task for schedule in app.schedules if schedule.task.queue == queue):
            warn_once(
                app,
                f"periodic task {task.name} never runs, because the FIFO queue {queue} needs a group for each job: "
                "give the task another queue",
            )


async def _warn_of_removed_tasks(app: App, client: AsyncClient, known: Collection[str]) -> None:
    async for stored in _list(client):
        name = stored["schedule"]
        if name not in known and stored.get("queue") in app.queue_names and (task := periodic_task(stored)):
            warn_once(
                app,
                f"schedule {name} enqueues task {task}, which is not periodic in this application. If the task was "
                f"removed, run: trimaran schedules delete {name}",
            )


async def restore_schedules(app: App, client: AsyncClient, queues: Sequence[str]) -> None:
    """Create the missing schedules of these queues. Existing ones stay, as a newer release may have changed them."""
    for name, schedule in named_schedules(app).items():
        if schedule.task.queue in queues and not await _read(client, name):
            await _store(client, name, schedule, {})
            log.warning("schedule %s was missing, and has been created again", name)


def named_schedules(app: App) -> dict[str, TaskSchedule]:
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


async def _read(client: AsyncClient, name: str) -> dict[str, Any]:
    """Return a stored schedule, or an empty dictionary if there is none."""
    try:
        return await client.schedule(name).info()
    except NotFound:
        return {}


async def _store(client: AsyncClient, name: str, schedule: TaskSchedule, stored: dict[str, Any]) -> None:
    """Write `schedule` to the cluster if it differs from `stored`, the version that the cluster has now.

    The stored values of `paused` and `catch_up` are kept, because an operator may have set them.
    """
    request = schedule.request()
    if differences(stored, request):
        kept = {field: stored[field] for field in ("paused", "catch_up") if field in stored}
        await client.request("PUT", f"/v1/schedules/{name}", request | kept)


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
