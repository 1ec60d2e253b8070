"""Schedules, which make the cluster send a message once per occurrence, even when no client is running."""

from contextlib import suppress
from typing import Any, Literal, Self, Unpack
from urllib.parse import quote

from trimaran.client.base_client import BaseClient
from trimaran.client.declarations import declare_sender
from trimaran.client.errors import NotFound
from trimaran.client.options import Duration, Options, milliseconds
from trimaran.client.queues import AsyncQueue
from trimaran.client.topics import AsyncTopic


class ScheduleOptions(Options, total=False):
    """The timing of a schedule, and the options of its message. Give either `cron` or `every`."""

    cron: str
    time_zone: str
    every: Duration
    overlap: Literal["allow", "skip"]
    """With `"skip"`, an occurrence is skipped while the previous message is still in the queue."""
    catch_up: Literal["none", "one", "all"]
    """How many missed occurrences are sent late."""
    routing_key: str
    """The routing key, if the destination is a topic."""


class AsyncSchedule:
    """A handle for a schedule, returned by `AsyncClient.schedule`.

    All methods except `create` raise `NotFound` if the schedule does not exist.
    """

    def __init__(self, client: BaseClient, name: str) -> None:
        self._client = client
        self.name = name
        self._path = f"/v1/schedules/{quote(name, safe='')}"

    async def create[T](self, to: AsyncQueue[T] | AsyncTopic[T], body: T, **options: Unpack[ScheduleOptions]) -> Self:
        """Create or replace the schedule: `create(emails, "daily digest", cron="0 9 * * *")`.

        A paused schedule stays paused, unless the deletion of its queue or topic has paused it. If the cluster refuses
        to replace a schedule that has the same destination, the stored one stays, and a warning is logged once.

        Args:
            to: The queue or topic to send to.
            body: The body of each message.
            **options: Either `cron`, with an optional `time_zone`, or the interval `every`. Also `overlap`,
                `catch_up`, `routing_key`, and the message options of `AsyncQueue.send`.

        Returns:
            This schedule handle.
        """
        message_options: Any = {name: value for name, value in options.items() if name in Options.__annotations__}
        params: dict[str, Any] = {name: value for name, value in options.items() if name not in message_options}
        if "every" in params:
            params["every_ms"] = milliseconds(params.pop("every"))
        params["queue" if isinstance(to, AsyncQueue) else "topic"] = to.name
        params["message"] = to.codec.message(body, message_options)
        with suppress(NotFound):  # A node of the last release would end the pause.
            if (stored := await self.info())["paused"] and not stored.get("destination_deleted"):
                params["paused"] = True
        await declare_sender(self._client.nodes, f"schedule {self.name}", self._path, params)
        return self

    async def info(self) -> dict[str, Any]:
        """Return the schedule's settings, its upcoming times (`next`), and a record of past sends."""
        result: dict[str, Any] = (await self._client.nodes.request("GET", self._path)).document
        return result

    async def pause(self) -> None:
        """Stop sending until `resume` is called."""
        await self._client.nodes.request("PATCH", self._path, {"paused": True})

    async def resume(self) -> None:
        """Resume a paused schedule."""
        await self._client.nodes.request("PATCH", self._path, {"paused": False})

    async def delete(self) -> None:
        """Delete the schedule. Messages that it has already sent remain."""
        await self._client.nodes.request("DELETE", self._path)
