"""Stopping without failing anybody: what a gateway does between SIGTERM and its end.

New connections are refused, waiting receives wait no longer, and every other answer says that its connection is
closed after it. Clients that keep a connection have a moment to use it once more and be told so; what is under way
after that is waited for as long as a request may take.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec
from aiohttp import web

from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.storage.operations.entry import OutcomeT
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.receive import Receive

_W = TypeVar("_W", Receive, AwaitCompletion)

LINGER_S = 0.25
"""How long an idle connection stays open, so that a request on its way to it is answered and not cut off."""


class Drain:
    """Whether this gateway is stopping; the receives that wait; and whether every client has gone."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.polls: set[asyncio.Task[Any]] = set()
        self.all_closed = asyncio.Event()
        self._interrupted: set[asyncio.Task[Any]] = set()

    def begin(self) -> None:
        """The gateway is stopping: let no receive wait any longer."""
        self.begun.set()
        for poll in list(self.polls):
            self.interrupt(poll)

    def interrupt(self, task: asyncio.Task[Any] | None) -> None:
        """Make a task respond without further waiting, if it is in a long poll."""
        if task in self.polls and task not in self._interrupted:
            self._interrupted.add(task)
            task.cancel()

    async def poll(self, operation: _W, submit: Callable[[_W], Awaitable[Reply[OutcomeT]]]) -> Reply[OutcomeT]:
        """Submit what may wait. If the gateway stops meanwhile, it is asked again, and does not wait.

        A receive may have taken messages by then. Under a key it gets them so; others are given back. Raises
        `ClusterError`: its outcome is unknown if that cannot be asked.
        """
        if not operation.wait_ms or self.begun.is_set():
            return await submit(msgspec.structs.replace(operation, wait_ms=0))
        task = asyncio.current_task()
        assert task is not None
        self.polls.add(task)
        try:
            return await submit(operation)
        except asyncio.CancelledError:
            if task not in self._interrupted or task.uncancel():
                raise  # the client has gone
        finally:
            self.polls.discard(task)
            self._interrupted.discard(task)
        try:
            return await submit(msgspec.structs.replace(operation, wait_ms=0))
        except ClusterError as error:
            raise ClusterError("unknown", error.detail) from None

    async def linger(self) -> None:
        """Give clients a moment to hear of it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                await self.all_closed.wait()


DRAIN = web.AppKey("drain", Drain)
