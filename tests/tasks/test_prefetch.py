"""Workers prefetch short tasks, but do not withhold them from other workers."""

import asyncio

import pytest

from tests.waiting import eventually
from trimaran.client.prefetcher import Prefetcher
from trimaran.tasks import App, RetryLater, current_task, worker
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


async def test_prefetched_tasks_behind_long_ones_are_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "PREFETCH_WINDOW_S", 3600)  # Short tasks count as short even on a slow machine.
    monkeypatch.setattr(worker, "RELEASE_INTERVAL_S", 0.01)
    app = App()

    @app.task
    async def sail(is_long: bool) -> None:
        if is_long:
            await asyncio.Event().wait()

    async with InMemoryCluster(app) as client:
        queue = client.queue("tasks")

        async def stands(ready: int, leased: int) -> bool:
            info = await queue.info()
            return (info["ready"], info["leased"]) == (ready, leased)

        await asyncio.gather(*(sail.aenqueue(False) for _ in range(50)))
        await eventually(lambda: stands(0, 0), "the short ones are done")
        await asyncio.gather(*(sail.aenqueue(True) for _ in range(worker.CONCURRENCY + 5)))
        await eventually(lambda: stands(0, worker.CONCURRENCY + 5), "five are fetched ahead")
        monkeypatch.setattr(worker, "PREFETCH_WINDOW_S", 0)
        await eventually(lambda: stands(5, worker.CONCURRENCY), "they are for other workers")
        assert [each["attempts"] for each in await queue.peek() if each["state"] == "ready"] == [0] * 5


@pytest.mark.parametrize("has_other", [True, False])
async def test_released_job_goes_to_another_worker_if_one_is_idle(has_other: bool) -> None:
    app = App()
    runs = []

    @app.task
    async def hang() -> None:
        runs.append(current_task().id)
        await asyncio.Event().wait()

    async with InMemoryCluster(app) as client:
        queue = client.queue("tasks")
        await hang.aenqueue()
        await eventually(lambda: runs, "the job hangs")
        other = Prefetcher(lambda error: None)

        async def is_idle() -> bool:
            waiting = (await client.request("GET", "/v1/queues/tasks/waiting"))["waiting"]
            return any(each["consumer"] == other.name for each in waiting)

        if has_other:
            await other.add_queue(client.queue("tasks", str))
            await eventually(is_idle, "the other consumer waits behind the worker")
        (held,) = await queue.peek()
        lease = {"last_delivered": held["last_delivered"]}
        await client.request("POST", "/v1/queues/tasks/messages/1/release", lease)
        await eventually(lambda: len(runs) + len(other.fetched) == 2, "the job is delivered again")
        assert (len(other.fetched), (await queue.peek())[0]["attempts"]) == (has_other, 1)
        await other.close()


async def test_prefetched_tasks_do_not_run_after_one_has_throttled_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "PREFETCH_WINDOW_S", 3600)
    app, calls, is_banned = App(), [], asyncio.Event()

    @app.task(attempts=1)
    async def call_api(number: int) -> None:
        if number >= 50 and len(calls) < worker.CONCURRENCY:
            await is_banned.wait()
            calls.append(number)
            raise RetryLater("600", whole_queue=True)

    async def has(**counts: int) -> bool:
        return counts.items() <= (await client.queue("tasks").info()).items()

    async with InMemoryCluster(app) as client:
        await asyncio.gather(*map(call_api.aenqueue, range(50)))
        await eventually(lambda: has(backlog=0), "the first ones are done")
        await asyncio.gather(*map(call_api.aenqueue, range(50, 80)))
        await eventually(lambda: has(leased=30), "twenty are fetched ahead")
        is_banned.set()
        await client.run_until_idle()
        assert (await has(ready=30), len(calls)) == (True, worker.CONCURRENCY)
        await client.run_until_idle(delayed=True)
        assert await has(backlog=0, dead=0)
