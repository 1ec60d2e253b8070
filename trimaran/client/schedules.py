"""Schedules: the cluster sends a message at set times, once for each, whether or not any program runs."""

from __future__ import annotations

from typing import Any, Literal, Self, TypeVar, Unpack
from urllib.parse import quote

from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration, Options, milliseconds
from trimaran.client.queues import AsyncQueue, AsyncTopic

T = TypeVar("T")


class ScheduleOptions(Options, total=False):
    """When a schedule sends, and the options of its message (docs/use/schedules.md). Give `cron` or `every`."""

    cron: str
    time_zone: str
    every: Duration
    overlap: Literal["allow", "skip"]
    """skip: send nothing while the previous message is still in the queue."""
    catch_up: Literal["none", "one", "all"]
    """How many missed times are made up for."""
    routing_key: str
    """For a topic."""


class AsyncSchedule:
    """A schedule. Nothing is asked of the cluster until a method is called."""

    def __init__(self, nodes: Nodes, name: str) -> None:
        self._nodes, self.name = nodes, name
        self._path = f"/v1/schedules/{quote(name, safe='')}"

    async def create(self, to: AsyncQueue[T] | AsyncTopic[T], body: T, **options: Unpack[ScheduleOptions]) -> Self:
        """Create or replace the schedule: `create(mails, "what is new", cron="0 9 * * *")`."""
        message_options: Any = {name: value for name, value in options.items() if name in Options.__annotations__}
        params: dict[str, Any] = {name: value for name, value in options.items() if name not in message_options}
        if "every" in params:
            params["every_ms"] = milliseconds(params.pop("every"))
        params["queue" if isinstance(to, AsyncQueue) else "topic"] = to.name
        await self._nodes.request("PUT", self._path, params | {"message": to.codec.message(body, message_options)})
        return self

    async def info(self) -> dict[str, Any]:
        """Return its settings, its `next` times, and what it has sent."""
        found: dict[str, Any] = (await self._nodes.request("GET", self._path)).document
        return found

    async def pause(self) -> None:
        """Send nothing until `resume`."""
        await self._nodes.request("PATCH", self._path, {"paused": True})

    async def resume(self) -> None:
        """Go on sending."""
        await self._nodes.request("PATCH", self._path, {"paused": False})

    async def delete(self) -> None:
        """Forget the schedule; what it has sent stays."""
        await self._nodes.request("DELETE", self._path)
