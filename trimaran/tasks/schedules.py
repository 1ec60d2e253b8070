"""Synchronizes the cluster's schedules with an application's periodic tasks."""

from __future__ import annotations

import re

from trimaran.client.client import AsyncClient
from trimaran.tasks.app import App


async def sync_schedules(app: App, client: AsyncClient) -> None:
    """Create the schedules of periodic tasks. An unchanged schedule keeps its state."""
    for schedule in app.schedules:
        task = schedule.task
        params = {
            "queue": task.queue,
            "message": {"body": task.signature.body({})},
            "overlap": "skip",
            **schedule.times,
        }
        name = re.sub(r"[^A-Za-z0-9_-]", "-", f"{task.queue}-{task.name}")[:80]
        await client.request("PUT", f"/v1/schedules/{name}", params)
