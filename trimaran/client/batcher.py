"""What is asked for at the same time travels together: a thousand concurrent sends are some requests."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from copy import copy
from typing import Generic, TypeVar

from trimaran.client.errors import Refused, TrimaranError, Unencodable

UNDER_WAY_MAX = 2
"""Requests of one kind to one queue at a time: one is answered while the next is on its way."""
TOGETHER_MAX = 256
TOGETHER_BYTES_MAX = 1024 * 1024

A = TypeVar("A")
B = TypeVar("B")
_AT_FAULT = re.compile(r"^\$\.messages\[(\d+)\]")


class Gatherer(Generic[A, B]):
    """Does `together` what was asked for one by one. Who asks alone does not wait for others."""

    def __init__(
        self,
        together: Callable[[Sequence[A]], Awaitable[Sequence[B]]],
        size: Callable[[A], int],
        bytes_max: int = TOGETHER_BYTES_MAX,
    ) -> None:
        self._together, self._size, self._bytes_max = together, size, bytes_max
        self._waiting: deque[tuple[A, asyncio.Future[B]]] = deque()
        self._under_way: set[asyncio.Task[None]] = set()

    async def ask(self, item: A) -> B:
        """What comes of it. Raises what it would raise alone."""
        return await self.begin(item)

    def begin(self, item: A) -> asyncio.Future[B]:
        """As `ask`, for who goes on meanwhile. `finish` waits for it."""
        answer: asyncio.Future[B] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, answer))
        if len(self._under_way) < UNDER_WAY_MAX:
            task = asyncio.create_task(self._go_on())
            self._under_way.add(task)
            task.add_done_callback(self._under_way.discard)
        return answer

    async def finish(self) -> None:
        """Wait until everything is answered."""
        while self._under_way:
            await asyncio.wait(self._under_way)

    async def _go_on(self) -> None:
        try:
            while self._waiting:
                await self._do(self._next())
        finally:  # at once: who asks in this very moment must not count on a task that has ended
            self._under_way.discard(asyncio.current_task())

    def _next(self) -> list[tuple[A, asyncio.Future[B]]]:
        """What is asked for in the next request. Who has gone meanwhile wants nothing done."""
        asked: list[tuple[A, asyncio.Future[B]]] = []
        size = 0
        while self._waiting and len(asked) < TOGETHER_MAX:
            item, answer = self._waiting[0]
            size += self._size(item)
            if asked and size > self._bytes_max:
                break
            self._waiting.popleft()
            if not answer.done():
                asked.append((item, answer))
        return asked

    async def _do(self, asked: list[tuple[A, asyncio.Future[B]]]) -> None:
        """Whoever is at fault is told alone. Where nobody is, the first is asked for alone, and may speak for all."""
        while asked:
            try:
                found = await self._together([item for item, _ in asked])
                for (_, answer), each in list(zip(asked, found, strict=True)):  # none is told before the lengths agree
                    if not answer.done():
                        answer.set_result(each)
                return
            except Unencodable as error:
                if len(asked) == 1:
                    _tell(asked, error)
                    return
                half, asked = asked[: len(asked) // 2], asked[len(asked) // 2 :]
                await self._do(half)
            except Refused as refused:
                if len(asked) == 1:
                    _tell(asked, refused)
                    return
                at_fault = _AT_FAULT.match(str(refused.problem.get("field", "")))
                if at_fault is not None:
                    _tell([asked.pop(int(at_fault[1]))], refused)
                    continue
                first, *asked = asked
                await self._do([first])
                if not first[1].cancelled() and first[1].exception() is not None:
                    _tell(asked, refused)
                    return
            except BaseException as error:
                _tell(asked, error)
                if not isinstance(error, Exception):
                    raise
                return


def _tell(asked: Iterable[tuple[A, asyncio.Future[B]]], error: BaseException) -> None:
    """Raise it for all of them: for each an exception of its own, which gets a traceback of its own."""
    for _, answer in asked:
        if answer.done():
            continue
        if isinstance(error, asyncio.CancelledError):
            answer.cancel()
        else:
            answer.set_exception(copy(error) if isinstance(error, TrimaranError) else error)
