"""The embedded worker: timeouts, hooks, the log line, and jobs whose earlier worker died."""

import asyncio
import concurrent.futures
import logging
import re
import threading

import pytest

from tests.client.pages import read_page
from tests.waiting import eventually
from trimaran import Full, TrimaranError
from trimaran.client import suspects
from trimaran.tasks import App, DeadLetter, TaskFailed, Worker, current_task
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow

TIMEOUT_S = 30


@pytest.fixture
def app():
    return App(queues={"tasks": {"attempts_max": 2, "backoff": {"base_ms": 0}}})


class Abort(BaseException):
    pass


async def awaits_a_cancelled_task():
    child = asyncio.create_task(asyncio.Event().wait())
    child.cancel()
    await child


async def cancels_itself():
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


async def interrupts():
    raise KeyboardInterrupt


def reads_a_cancelled_future():
    future = concurrent.futures.Future()
    future.cancel()
    future.result()


def aborts():
    raise Abort


@pytest.mark.parametrize(
    "function", [awaits_a_cancelled_task, cancels_itself, interrupts, reads_a_cancelled_future, aborts]
)
async def test_base_exception_in_a_task_is_a_counted_failure(app, function):
    task = app.task(function)
    async with InMemoryCluster(app) as client:
        with pytest.raises(TaskFailed):
            await (await task.aenqueue()).result(TIMEOUT_S)
        assert [each["attempts"] for each in await client.queue("tasks").peek()] == [2]


async def test_timeout_cancels_a_coroutine_and_keeps_its_own_timeout_errors(app):
    @app.task(timeout=0.01)
    async def hangs():
        await asyncio.Event().wait()

    @app.task(timeout=600)
    async def calls_a_slow_service():
        raise TimeoutError("the service is slow")

    async with InMemoryCluster(app):
        for task, reason in ((hangs, "exceeded its timeout of 0.01 s"), (calls_a_slow_service, "service is slow")):
            with pytest.raises(TaskFailed, match=reason):
                await (await task.aenqueue()).result(TIMEOUT_S)


async def test_timeout_of_more_functions_than_slots_leaves_threads_for_other_tasks(app):
    released = threading.Event()
    hangs = app.task(name="hangs", timeout=0.01)(lambda: released.wait())
    healthy = app.task(name="healthy")(lambda: 7)
    try:
        async with InMemoryCluster(app):
            for job in [await hangs.aenqueue() for _ in range(11)]:
                with pytest.raises(TaskFailed, match="exceeded its timeout"):
                    await job.result(TIMEOUT_S)
            assert await (await healthy.aenqueue()).result(TIMEOUT_S) == 7
    finally:
        released.set()


async def test_hooks_run_in_order_and_a_failing_hook_affects_nothing(app, caplog):
    events = []

    async def exits(*_):
        raise SystemExit

    def raises(*_):
        raise Abort

    for register in (app.on_stop, app.on_failure):
        register(exits)
        register(raises)
    app.on_start(lambda: events.append("start"))
    app.on_stop(lambda: events.append("stop"))

    @app.on_failure
    async def record(failure):
        events.append((failure.id, failure.attempt, failure.arguments, str(failure.error)))

    @app.task
    def fails(number: int):
        events.append("run")
        raise ValueError("no wind")

    async with InMemoryCluster(app):
        job = await fails.aenqueue(7)
        with pytest.raises(TaskFailed):
            await job.result(TIMEOUT_S)
        await eventually(lambda: asyncio.to_thread(lambda: len(events) == 4), "the failure hook is called")
    assert events == ["start", "run", "run", (job.id, 2, {"number": 7}, "no wind"), "stop"]
    assert sorted(line for line in caplog.messages if "hook" in line) == [
        *["hook exits failed"] * 2,
        *["hook raises failed"] * 2,
    ]


@pytest.mark.parametrize("error", [ConnectionError, SystemExit])
async def test_start_hook_that_fails_ends_the_worker_before_any_job(app, error):
    events = []

    @app.on_start
    def connect():
        raise error

    app.on_start(lambda: events.append("later hook"))
    task = app.task(name="query")(lambda: events.append("job"))
    async with InMemoryCluster(app, worker=False):
        job = await task.aenqueue()
        with pytest.raises(TrimaranError, match="start hook connect failed"):
            await asyncio.wait_for(Worker(app).run(), TIMEOUT_S)
        assert (await job.status(), events) == ("ready", [])


@pytest.mark.parametrize("how", ["thread", "coroutine", "workflow", "other worker"])
async def test_waiting_for_a_job_of_the_same_worker_logs_one_warning(app, how, caplog):
    child = app.task(name="child")(lambda: 7)

    @app.task
    async def parent():
        if how == "thread":
            return await asyncio.to_thread(lambda: child.enqueue().result())
        if how == "other worker":
            job = await child.using(queue="elsewhere").aenqueue()
            await (await client.queue("elsewhere").receive_batch())[0].ack("7")
        else:
            job = await (app.chain(child) if how == "workflow" else child).aenqueue()
        return await job.result()

    async with InMemoryCluster(app) as client:
        for _ in range(2):
            assert await (await parent.aenqueue()).result(TIMEOUT_S) == 7
    assert sum("keeps its slot" in line for line in caplog.messages) == (how != "other worker")


async def test_hooks_of_the_workers_page_run(capsys):
    names = {}
    page = read_page("workers.md")
    exec("\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), names)
    app, failed = names["app"], asyncio.Event()

    @app.on_failure
    async def notice(_):
        failed.set()

    @app.task
    def hopeless(number: int):
        raise DeadLetter("no wind")

    async with InMemoryCluster(app):
        await hopeless.aenqueue(7)
        await asyncio.wait_for(failed.wait(), TIMEOUT_S)
    output = capsys.readouterr().out
    assert f"```text\n{output}```" in page
    assert output.splitlines() == [
        "opening the connection pool",
        "hopeless {'number': 7} failed: DeadLetter('no wind')",
        "closing the connection pool",
    ]


async def test_log_has_one_line_for_each_attempt_and_text_cannot_forge_another(app, caplog):
    caplog.set_level(logging.INFO, "trimaran")

    @app.task(name="two\nlines")
    async def flaky(is_hopeless: bool):
        if is_hopeless:
            raise DeadLetter("x\ntask=forged\u2028")
        if current_task().attempt == 1:
            raise ValueError("no wind")

    async with InMemoryCluster(app):
        await (await flaky.aenqueue(False)).result(TIMEOUT_S)
        with pytest.raises(TaskFailed):
            await (await flaky.aenqueue(True)).result(TIMEOUT_S)
    records = [record for record in caplog.records if record.levelno > logging.INFO or "task=" in record.msg]
    records.sort(key=lambda record: (record.job_id, record.attempt))
    assert [(each.job_id, each.attempt, each.outcome, each.levelname, bool(each.exc_info)) for each in records] == [
        (1, 1, "retry", "ERROR", True),
        (1, 2, "done", "INFO", False),
        (2, 1, "failed", "ERROR", False),
    ]
    assert records[1].getMessage().startswith('task="two\\nlines" id=1 queue=tasks attempt=2 outcome=done duration=')
    assert all(record.getMessage().isprintable() for record in records)


@pytest.mark.parametrize(
    ("attempts_max", "expiries", "leased"), [(5, 1, 3), (5, 2, 1), (2, 1, 1)], ids=["once", "twice", "last attempt"]
)
async def test_jobs_whose_worker_died_repeatedly_are_held_one_at_a_time(attempts_max, expiries, leased, monkeypatch):
    monkeypatch.setattr(suspects, "SPACING_S", 600)
    app, running = App(), []

    @app.task
    async def waits():
        running.append(current_task().id)
        await asyncio.Event().wait()

    async with InMemoryCluster() as client:
        queue = await client.queue("tasks").create(attempts_max=attempts_max)
        await queue.send_batch(['{"task": "waits"}'] * 3)
        for _ in range(expiries):
            assert len((await queue.post("receive", {"max": 3, "lease_ms": 1000})).document["messages"]) == 3
            await client.advance_time(2)
        app.connect(client.url)
        worker = Worker(app, grace=0)
        working = asyncio.create_task(worker.run())

        async def is_settled():
            info = await queue.info()
            return (len(running), info["leased"], info["delayed"]) == (leased, leased, 3 - leased)

        try:
            await eventually(is_settled, f"{leased} jobs run and the others are postponed")
        finally:
            worker.stop()
            await working
        assert [each["attempts"] for each in await queue.peek()] == [expiries] * 3


async def test_consumers_start_while_the_disks_are_full(app, monkeypatch, caplog):
    """They are the only way to free space."""
    runs, backoff = [], {"kind": "fixed", "base_ms": 1000}
    async with InMemoryCluster(app, worker=False) as client:
        await app.task(name="waiting")(lambda: runs.append(1)).aenqueue()
        orders = await client.queue("orders").create(lease=60, backoff=backoff)
        monkeypatch.setattr("trimaran.cluster.leader.disk_space.ClusterDiskSpace.may_accept_data", lambda *_: False)
        assert await orders.create() is await orders.create(lease=60, backoff=backoff)
        assert (await (await orders.create(lease=61)).info())["settings"]["lease_ms"] == 60_000
        with pytest.raises(Full):
            await client.queue("missing").create()
        app.task(every=60, name="new")(lambda: None)
        await client.run_until_idle()
    assert (runs, "schedule tasks-new is missing" in caplog.text) == ([1], True)


@pytest.mark.parametrize(("given", "lease_ms"), [({}, 300_000), ({"lease": 5}, 5000)])
async def test_lease_is_that_of_the_queue_unless_the_worker_has_its_own(given, lease_ms):
    async def lease_of_job(call, call_next):
        return await call_next() if call.message is None else call.message.lease_ms

    app = App(queues={"tasks": {"lease": 300}}, middleware=[lease_of_job])
    task = app.task(name="work")(lambda: None)
    async with InMemoryCluster(app, worker=False):
        worker = Worker(app, **given)
        running = asyncio.create_task(worker.run())
        try:
            assert await (await task.aenqueue()).result(TIMEOUT_S) == lease_ms
        finally:
            worker.stop()
            await running
