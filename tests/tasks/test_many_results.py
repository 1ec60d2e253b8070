"""Many jobs' results and unique keys need few requests, and give the same answers as single ones."""

import asyncio

import pytest

from tests.waiting import eventually
from trimaran import APIError, NotFound
from trimaran.client.nodes import Nodes
from trimaran.tasks import App, DeadLetter, TaskFailed
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def lookups(monkeypatch):
    """The method of each request for the state or the history of messages."""
    methods, request = [], Nodes.request

    def record(nodes, method, path, *arguments, **options):
        if "/await" in path or path.endswith("/history"):
            methods.append(method)
        return request(nodes, method, path, *arguments, **options)

    monkeypatch.setattr(Nodes, "request", record)
    return methods


@pytest.fixture
def app():
    app = App()

    @app.task
    async def double(number: int) -> int:
        if number < 0:
            raise DeadLetter("negative")
        return 2 * number

    @app.task(queue="other")
    async def text(size: int) -> str:
        return "x" * size

    @app.task
    async def delegate(number: int):
        return double.bind(number)

    return app


async def test_results_of_many_jobs_need_few_requests(app, lookups):
    double = app.tasks["double"]
    async with InMemoryCluster(app, worker=False) as client:
        jobs = await app.aenqueue_batch(map(double.bind, range(150)))
        await client.run_until_idle()
        expected = list(range(0, 300, 2))
        assert await app.aresults(jobs) == expected
        assert lookups == ["POST"] * 2
        assert [await job.result() for job in jobs] == expected
        assert len(lookups) <= 2 + 8
        lookups.clear()
        assert await app.aresults(double.ajob(job.id) for job in jobs) == expected
        states = await client.queue("tasks").wait_for_all(job.id for job in jobs)
        assert [each["note"] for each in states] == list(map(str, expected))
        assert len(lookups) <= 6


async def test_results_keep_the_order_of_any_jobs_and_report_failures(app):
    double, text, delegate = app.tasks.values()
    async with InMemoryCluster(app):
        calls = [double.bind(1), *[text.bind(60_000)] * 7, delegate.bind(2), double.bind(-1), double.bind(3)]
        jobs = await app.aenqueue_batch(calls)
        *results, failure, last, again = await app.aresults([*jobs, jobs[0]], 20, allow_failures=True)
        assert (results, failure.reason, last, again) == ([2, *["x" * 60_000] * 7, 4], "negative", 6, 2)
        assert await asyncio.to_thread(app.results, jobs[:2]) == results[:2]
        assert await app.aresults([]) == []
        with pytest.raises(TaskFailed, match=r"(?s)negative.*at index 9"):
            await app.aresults(jobs)
        for wrong in (double.ajob(99), delegate.ajob(jobs[-1].id)):
            with pytest.raises(NotFound):
                await app.aresults([jobs[0], wrong])
        with pytest.raises(ValueError, match="another App"):
            await App().aresults(jobs)
        with pytest.raises(TypeError, match="give jobs"):
            await app.aresults(calls)


async def test_results_wait_for_every_job_until_the_timeout(app, lookups):
    double = app.tasks["double"]
    async with InMemoryCluster(app, worker=False) as client:
        jobs = await app.aenqueue_batch([double.bind(1), double.using(delay=60).bind(2), double.bind(3)])
        await client.run_until_idle()
        ids = [job.id for job in jobs]
        for wait in (app.aresults(jobs, 0), client.queue("tasks").wait_for_all(ids, timeout=0)):
            with pytest.raises(TimeoutError, match="2 of tasks is still delayed"):
                await wait
        lookups.clear()
        results = asyncio.create_task(app.aresults(jobs))
        await eventually(lambda: len(lookups) == 2, "it waits for the second job")
        await client.run_until_idle(delayed=True)
        assert await results == [2, 4, 6]


@pytest.mark.parametrize("ids", ["12", b"12", [1.5], [True], [None]])
async def test_waiting_for_something_that_is_no_message_id_is_refused(app, ids):
    async with InMemoryCluster(app, worker=False) as client:
        await app.aenqueue_batch([app.tasks["double"].bind(1)] * 2)
        with pytest.raises((TypeError, ValueError)):
            await client.queue("tasks").wait_for_all(ids, timeout=0)


async def test_results_that_are_read_ahead_are_never_outdated(app):
    double = app.tasks["double"]
    async with InMemoryCluster(app, worker=False) as client:
        jobs = await app.aenqueue_batch(map(double.bind, [0, 1, -1, 3, 4]))
        await client.run_until_idle()
        assert [await job.result() for job in jobs[:2]] == [0, 2]
        await client.request("POST", "/v1/queues/tasks/messages/3/retry")
        with pytest.raises(TimeoutError):
            await jobs[2].result(0)
        assert [await job.result() for job in jobs[:2]] == [0, 2]
        await jobs[2].cancel()
        with pytest.raises(TaskFailed, match="cancelled"):
            await jobs[2].result(0)
        assert await jobs[3].result() == 6
        await client.queue("tasks").delete()
        await app.close()
        app.connect(client.url)
        with pytest.raises(NotFound):
            await jobs[4].result()


async def test_unique_keys_of_a_batch_need_few_requests(app, lookups):
    double = app.tasks["double"]
    calls = [double.using(key=str(number), unique=True).bind(number) for number in range(120)]
    async with InMemoryCluster(app, worker=False):
        plain = await double.using(key="110").aenqueue(110)
        jobs = await app.aenqueue_batch(calls)
        assert [job.id for job in jobs if job.duplicate] == [plain.id] == [jobs[110].id]
        assert [job.id for job in await app.aenqueue_batch(calls)] == [job.id for job in jobs]
        assert lookups == ["POST"] * 8
        await app.tasks["delegate"].using(key="double:new").aenqueue(0)
        with pytest.raises(ValueError, match="delegate"):
            await app.aenqueue_batch([*calls, double.using(key="new", unique=True).bind(0)])


@pytest.mark.parametrize(("status", "name"), [(409, "upgrade-not-finished"), (405, "http")])
async def test_results_and_unique_keys_work_until_the_upgrade_is_finished(app, monkeypatch, status, name):
    double, request = app.tasks["double"], Nodes.request

    async def refuse(nodes, method, path, *arguments, **options):
        if method == "POST" and path.endswith("/await"):
            raise APIError(status, {"type": f"urn:trimaran:{name}"})
        return await request(nodes, method, path, *arguments, **options)

    monkeypatch.setattr(Nodes, "request", refuse)
    async with InMemoryCluster(app, worker=False) as client:
        plain = await double.using(key="18").aenqueue(18)
        jobs = await app.aenqueue_batch(double.using(key=str(each), unique=True).bind(each) for each in range(20))
        assert jobs[18].id == plain.id
        await client.run_until_idle()
        assert await app.aresults(jobs) == [await job.result() for job in jobs] == list(range(0, 40, 2))
