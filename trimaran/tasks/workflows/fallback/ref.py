"""Observes and cancels a workflow without a record, by finding each step through its key."""

import asyncio
import re
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from trimaran.client.client import AsyncClient
from trimaran.client.errors import NotFound, TaskFailed, TrimaranError
from trimaran.client.leases import now_s
from trimaran.client.options import Duration
from trimaran.tasks.deadlocks import check_wait
from trimaran.tasks.signature import NoResult
from trimaran.tasks.status import FORGOTTEN, PENDING, JobState, Status, observe, wait_until_ended
from trimaran.tasks.workflows.fallback import results
from trimaran.tasks.workflows.fallback.messages import key_of
from trimaran.tasks.workflows.results import TaskRegistry

REQUESTS_MAX = 16
"""The number of steps that are looked up at the same time."""
_ID = re.compile(r"([0-9a-f]{32}):([1-9][0-9]{0,4}):([\w.-]+(?:,[\w.-]+)*)", re.ASCII)
"""A workflow's id: a random number, the number of its nodes, and the names of its queues."""


class FallbackRef:
    """The counterpart of `WorkflowRef`."""

    def __init__(self, app: TaskRegistry, workflow_id: str) -> None:
        parts = _ID.fullmatch(workflow_id)
        if parts is None:
            raise ValueError(f"{workflow_id!r:.100} is not the id of a workflow")
        self.app = app
        self.id = workflow_id
        self._random = parts[1]
        self._last = int(parts[2]) - 1
        self._queues = parts[3].split(",")
        self._succeeded: set[int] = set()

    async def result(self, client: AsyncClient, timeout: Duration | None) -> Any:
        """Wait until the workflow ends, and return its result."""
        check_wait(self._queues, timeout)
        state = await wait_until_ended(partial(self._follow, client), timeout)
        try:
            return results.read(results.from_note(state.result_note("workflow")), self.app.tasks)
        except NoResult as error:
            raise TaskFailed("workflow", str(error)) from None

    async def status(self, client: AsyncClient) -> Status:
        """Return the workflow's current status."""
        status = (await self._overall(client)).status
        return "running" if status in PENDING else status

    async def cancel(self, client: AsyncClient) -> None:
        """See `WorkflowJob.cancel`. Work only moves to nodes with higher numbers, so one pass in order finds it all."""
        for number in self._open():
            for name in self._queues:
                queue = client.queue(name, str)
                with suppress(NotFound):  # The queue does not exist yet.
                    while messages := await queue.find(key_of(self._random, number)):
                        for message in messages:
                            with suppress(NotFound):
                                await queue.cancel(message["message_id"])

    async def _refuse(self, client: AsyncClient, *arguments: Any) -> NoReturn:
        raise TrimaranError(
            f"workflow {self.id} runs in the fallback engine, which has no counts, list of steps or signals"
        )

    counts = steps = signal = _refuse

    async def _follow(self, client: AsyncClient, wait_s: float) -> JobState:
        """Wait for the nodes in order, for `wait_s` in total, and return the workflow's state."""
        until_s = now_s() + wait_s
        last = await self._observe(client, self._last)
        if last is not None and last.status not in PENDING:
            return last
        for number in self._open():
            state = await self._observe(client, number, max(0.0, until_s - now_s()))
            if state is not None and state.status != "succeeded":
                break
        return await self._overall(client)

    async def _overall(self, client: AsyncClient) -> JobState:
        """Return the state of the last node if it has ended, or else of a failed node, or else of a pending one."""
        while True:
            last = await self._observe(client, self._last)
            if last is not None and last.status not in PENDING:
                return last
            numbers = self._open()
            pending = None
            for start in range(0, len(numbers), REQUESTS_MAX):
                part = numbers[start : start + REQUESTS_MAX]
                for state in await asyncio.gather(*(self._observe(client, number) for number in part)):
                    if state is None or state.status in ("succeeded", "unknown"):
                        continue
                    if state.status not in PENDING:
                        return state._replace(reason=f"job {state.id} of {state.queue}: {state.reason}")
                    pending = pending or state
            if pending is not None:
                return pending
            if self._open() == numbers:  # Otherwise a step ended during this pass, which may have missed its successor.
                return JobState("unknown", "", 0, reason=FORGOTTEN)

    async def _observe(self, client: AsyncClient, number: int, wait_s: float = 0) -> JobState | None:
        """Return the state of a node, or None if it has not been enqueued yet or is no longer stored."""
        for queue in self._queues:
            with suppress(NotFound):
                state = await observe(client, queue, key_of(self._random, number), wait_s)
                if state.status == "succeeded":
                    self._succeeded.add(number)
                return state
        return None

    def _open(self) -> list[int]:
        return [number for number in range(self._last + 1) if number not in self._succeeded]
