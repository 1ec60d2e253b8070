"""Retry policies of tasks, and how they combine with the queue's `attempts_max`."""

import asyncio
import traceback
from datetime import datetime, timedelta

import pytest

from trimaran.client.nodes import Nodes
from trimaran.tasks import App, RetryPolicy, TaskFailed, current_task
from trimaran.tasks.running import CURRENT
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


def failing(app, name, error=ValueError, **options):
    """Define a task that always fails. Returns it, and what `will_retry` said in each attempt."""
    predictions = []

    @app.task(name=name, **options)
    async def fail():
        predictions.append(current_task().will_retry(error("no wind")))
        raise error("no wind")

    return fail, predictions


@pytest.mark.extended
async def test_attempts_of_each_task_are_honoured_on_a_shared_queue():
    app = App()
    tasks = {count: failing(app, f"t{count}", attempts=count) for count in (1, 2, 8, None)}
    async with InMemoryCluster(app) as client:
        jobs = [await task.aenqueue() for task, _ in tasks.values()]
        await client.run_until_idle(delayed=True)
        for job in jobs:
            with pytest.raises(TaskFailed, match=r"ValueError\('no wind'\)$"):
                await job.result(timeout=0)
    for count, (_, predictions) in tasks.items():
        assert predictions == [True] * ((count or 5) - 1) + [False]


@pytest.mark.parametrize(
    ("stored", "given", "options", "runs"),
    [
        ({}, {}, {}, 7),
        ({}, {}, {"attempts": 5}, 5),
        ({"backoff": {"base_ms": 1000}}, {}, {}, 7),
        ({"attempts_max": 5}, {}, {}, 5),
        ({}, {"attempts_max": 0}, {}, 7),
        ({}, {"backoff": {"base_ms": 0}}, {}, None),
    ],
)
async def test_queue_without_a_backoff_gets_one_but_no_limit(stored, given, options, runs):
    app = App(queues={"tasks": given})
    predictions = []

    @app.task(**options)
    async def fail():
        predictions.append(current_task().will_retry(ValueError()))
        if len(predictions) < 7:
            raise ValueError

    async with InMemoryCluster(app) as client:
        await client.request("PUT", "/v1/queues/tasks", stored)
        await fail.aenqueue()
        await client.run_until_idle()
        assert len(predictions) == (1 if runs else 7)
        await client.run_until_idle(delayed=True)
        assert (await client.queue("tasks").info())["dead"] == (runs == 5)
    assert predictions == ([True] * 4 + [False] if runs == 5 else [True] * 7)


async def test_attempts_raise_the_limit_of_an_existing_queue_for_that_task_only():
    async with InMemoryCluster() as client:
        queue = await client.queue("tasks", str).create(attempts_max=3, tags={"team": "a"})
        for attempts in (7, 9, 4):  # Three releases of the application.
            app = App(client.url)
            failing(app, "fail", attempts=attempts)
            await app.create_queue(queue)
        assert app.attempt_limits["tasks"] == (9, 3)
        assert (await queue.info())["settings"]["tags"]["team"] == "a"
        await queue.create(attempts_max=20)
        await app.create_queue(queue)
        assert app.attempt_limits["tasks"] == (20, 20), "an operator's later value applies to the other tasks"


@pytest.mark.parametrize(("attempts", "reads_max"), [(1, 0), (None, 10)])
async def test_attempt_limits_are_read_only_if_they_matter_and_by_several_failures_at_once(
    monkeypatch, caplog, attempts, reads_max
):
    app = App(queues={"tasks": {"attempts_max": 1}})
    together, reads, request = asyncio.Barrier(8), [], Nodes.request

    @app.task(attempts=attempts)
    async def fail():
        await together.wait()
        raise ValueError

    def record(nodes, method, path, *arguments, **options):
        if (method, path) == ("GET", "/v1/queues/tasks") and CURRENT.get(None):
            reads.append(path)
        return request(nodes, method, path, *arguments, **options)

    monkeypatch.setattr(Nodes, "request", record)
    async with InMemoryCluster(app):
        await app.aresults(await app.aenqueue_batch([fail.bind()] * 16), 20, allow_failures=True)
    assert len(reads) <= reads_max
    logged = [traceback.extract_tb(each.exc_info[2]) for each in caplog.records if each.exc_info]
    assert [[frame.name for frame in frames] for frames in logged] == [["fail"]] * 16


async def test_attempts_that_the_queue_cannot_allow_are_reported(monkeypatch):
    with pytest.raises(ValueError, match="task fail: attempts=4 exceeds attempts_max=3"):
        failing(App(queues={"tasks": {"attempts_max": 3}}), "fail", attempts=4)
    app = App()
    fail, _ = failing(app, "fail", attempts=4)
    async with InMemoryCluster(app) as client:
        await (await fail.using(delay=60).aenqueue()).cancel()
        await client.run_until_idle()
        job = await fail.aenqueue()
        await client.run_until_idle()
        await client.queue("tasks").create(attempts_max=2)
        await client.run_until_idle(delayed=True)
        with pytest.raises(TaskFailed, match="attempts_max=2 is below the task's attempts=4"):
            await job.result(timeout=0)


@pytest.mark.parametrize("retry_on", [OSError, (KeyError, OSError), lambda error: not isinstance(error, ValueError)])
async def test_retry_on_dead_letters_other_exceptions_at_once(retry_on):
    app = App()
    retried, retried_runs = failing(app, "retried", ConnectionError, attempts=2, retry_on=retry_on)
    other, other_runs = failing(app, "other", ValueError, attempts=2, retry_on=retry_on)
    async with InMemoryCluster(app) as client:
        await retried.aenqueue(), await other.aenqueue()
        await client.run_until_idle(delayed=True)
        assert (await client.queue("tasks").info())["dead"] == 2
    assert (retried_runs, other_runs) == ([True, False], [False])


async def test_backoff_function_sets_each_delay():
    app = App()
    fail, runs = failing(app, "fail", backoff=lambda attempt: timedelta(hours=attempt))
    async with InMemoryCluster(app) as client:
        job = await fail.aenqueue()
        for hours in (1, 2):
            await client.run_until_idle()
            due, failed = (await job.why())[0]["until"], (await job.history())[-1]["timestamp"]
            assert datetime.fromisoformat(due) - datetime.fromisoformat(failed) == timedelta(hours=hours)
            assert len(runs) == hours
            await client.advance_time(timedelta(hours=hours))


def test_backoff_doubles_up_to_ten_minutes_and_survives_a_broken_function():
    for first, attempt, longest in ((10, 1, 10), (10, 3, 40), (10, 1000, 600), (3600, 5, 3600), (0, 9, 0)):
        assert 0.8 * longest <= RetryPolicy(backoff=first).delay_s(attempt) <= longest
    assert RetryPolicy(backoff=lambda attempt: [1][attempt]).delay_s(1) is None


@pytest.mark.parametrize(
    "options",
    [
        *({"attempts": 0}, {"attempts": 1001}, {"attempts": True}, {"backoff": -1}, {"timeout": 0}),
        *({"retry_on": "OSError"}, {"retry_on": asyncio.sleep}, {"backoff": asyncio.sleep}),
    ],
)
def test_invalid_retry_option_raises_at_the_decorator(options):
    app = App()
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        failing(app, "fail", **options)
    assert not app.tasks


async def test_unknown_task_waits_for_a_deployment_without_using_attempts():
    app = App(queues={"tasks": {"attempts_max": 1}})
    async with InMemoryCluster(app) as client:
        job_id = await client.queue("tasks").send('{"task": "new"}')
        for _ in range(3):
            await client.run_until_idle()
            await client.advance_time(60)
        new = app.task(name="new")(lambda: current_task().attempt)
        await client.run_until_idle(delayed=True)
        assert await new.ajob(job_id).result(timeout=0) == 1
