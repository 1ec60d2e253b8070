"""The keys of unique jobs. The cluster compares them across a queue, whichever tasks the jobs belong to."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import quote

import msgspec

from trimaran.client.client import AsyncClient
from trimaran.client.errors import AccessDenied, TrimaranError
from trimaran.tasks.signature import read_body

REMEMBERED_MAX = 1000
LOOKUP_INTERVAL_S = 1.0
"""At most one job of each task is read back in this time, so that the check does not slow a busy producer."""
LOOKUP_TIMEOUT_S = 0.25
log = logging.getLogger("trimaran")


def scoped_key(task: str, key: str) -> str:
    """Return a key that no other task can have."""
    return f"{quote(task, safe='')}:{key}"


class Collisions:
    """Warns, once for each pair of tasks, when a unique enqueue has returned the job of another task."""

    def __init__(self) -> None:
        self._owners: dict[tuple[str, int], str] = {}
        """The tasks of recent jobs, by queue and id."""
        self._next_lookup_s: dict[str, float] = {}
        self._can_read = True
        self._reported: set[tuple[str, str]] = set()

    async def check(self, client: AsyncClient, jobs: Sequence[tuple[str, str, int]]) -> None:
        """Check the task name, queue and id of unique jobs. They are enqueued already, so this never fails."""
        if len(self._owners) > REMEMBERED_MAX:
            self._owners.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                for task, queue, job_id in jobs:
                    owner = self._owners.get((queue, job_id)) or await self._look_up(client, task, queue, job_id)
                    self._owners[queue, job_id] = owner
                    if owner != task and (task, owner) not in self._reported:
                        self._reported.add((task, owner))
                        log.warning(
                            "task %s was not enqueued, because job %d of task %s in queue %s has the same key. To run "
                            "both, use App(unique_per_task=True) or different keys",
                            *(task, job_id, owner, queue),
                        )

    async def _look_up(self, client: AsyncClient, task: str, queue: str, job_id: int) -> str:
        """Return the task of a job that another process may have enqueued, or `task` if it is not read."""
        if not self._can_read or time.monotonic() < self._next_lookup_s.get(task, 0):
            return task
        self._next_lookup_s[task] = time.monotonic() + LOOKUP_INTERVAL_S
        try:
            message = await client.request("GET", f"{client.queue(queue, str).path}/messages/{job_id}")
            return read_body(message.get("body") or "").task
        except (TrimaranError, msgspec.DecodeError, ValueError, RecursionError) as error:
            self._can_read = not isinstance(error, AccessDenied)
            return task
