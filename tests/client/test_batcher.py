"""Nobody who asks together with others hangs, or gets what is another's."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import pytest

from trimaran import NotFound, Unavailable
from trimaran.client.batcher import IN_FLIGHT_MAX, Batcher


class Requests:
    """Requests that are answered when the test says so."""

    def __init__(self, answer: Callable[[Sequence[int]], Sequence[int]] = lambda items: items) -> None:
        self.items: list[list[int]] = []
        self.answers: list[asyncio.Future[None]] = []
        self._answer = answer

    async def __call__(self, items: Sequence[int]) -> Sequence[int]:
        self.items.append(list(items))
        self.answers.append(asyncio.get_running_loop().create_future())
        await self.answers[-1]
        return self._answer(items)


def gathered(requests: Callable[[Sequence[int]], object]) -> Batcher[int, int]:
    return Batcher(requests, lambda _: 1)  # type: ignore[arg-type]


async def idle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_who_asks_when_all_requests_have_just_ended_is_answered() -> None:
    requests = Requests()
    gatherer = gathered(requests)

    async def ask_twice(first: int) -> int:
        await gatherer.submit(first)
        return await gatherer.submit(first + 10)

    asking = [asyncio.create_task(ask_twice(0))]
    await idle()
    for number in range(1, IN_FLIGHT_MAX):
        asking.append(asyncio.create_task(gatherer.submit(number)))
        await idle()
    for answer in requests.answers[:]:
        answer.set_result(None)
    await idle()
    assert requests.items[IN_FLIGHT_MAX:] == [[10]]
    requests.answers[-1].set_result(None)
    assert await asyncio.gather(*asking) == [10, *range(1, IN_FLIGHT_MAX)]


async def test_what_nobody_waits_for_any_more_is_not_begun() -> None:
    requests = Requests()
    gatherer = gathered(requests)
    asking = []
    for number in range(4):
        asking.append(asyncio.create_task(gatherer.submit(number)))
        await idle()
    asking[2].cancel()
    await idle()
    for answer in requests.answers:  # there are more and more of them
        answer.set_result(None)
        await idle()
    assert [item for items in requests.items for item in items] == [0, 1, 3]
    assert await asyncio.gather(*asking[:2], asking[3]) == [0, 1, 3]


async def test_an_answer_of_another_length_is_an_error_and_nobody_hangs() -> None:
    async def too_few(items: Sequence[int]) -> Sequence[int]:
        return items[1:]

    gatherer = gathered(too_few)
    async with asyncio.timeout(5):
        told = await asyncio.gather(*map(gatherer.submit, range(3)), return_exceptions=True)
    assert [type(each) for each in told] == [ValueError] * 3


@pytest.mark.parametrize(
    "trouble", [Unavailable("nobody", "unknown"), NotFound(404, {"title": "There is no such queue"})]
)
async def test_each_is_told_by_an_exception_of_its_own(trouble: Exception) -> None:
    async def fail(items: Sequence[int]) -> Sequence[int]:
        raise trouble

    told = await asyncio.gather(*map(gathered(fail).submit, range(3)), return_exceptions=True)
    assert len({id(each) for each in told}) == 3
    assert {(type(each), str(each)) for each in told} == {(type(trouble), str(trouble))}
