"""Job status, batch enqueue, and the limit on how long enqueuing blocks."""

from __future__ import annotations

import asyncio

import pytest

from tests.processes.nodes import free_ports
from trimaran import AsyncClient, NotFound, TooLarge, Unavailable
from trimaran.tasks import PREVIOUS, App, DeadLetter, TaskFailed, current_task
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


async def test_status_follows_the_job():
    app, started, release = App(), asyncio.Event(), asyncio.Event()

    @app.task
    async def wait(fails: bool = False) -> None:
        started.set()
        await release.wait()
        if fails:
            raise DeadLetter("no")

    async with InMemoryCluster(app, worker=False) as client:
        job = await wait.using(delay=60).aenqueue()
        cancelled, expired = await wait.aenqueue(), await wait.using(ttl=30).aenqueue()
        await cancelled.cancel()
        assert await job.status() == "delayed"
        await client.advance_time(60)
        assert await job.status() == "ready"
        running = asyncio.create_task(client.run_until_idle())
        await started.wait()
        assert await job.status() == "running"
        failed = await wait.aenqueue(True)
        release.set()
        await running
        statuses = [await each.status() for each in (job, failed, cancelled, expired)]
        assert statuses == ["succeeded", "failed", "cancelled", "expired"]
        await client.advance_time(3 * 24 * 3600)
        assert (await job.status(), await cancelled.status()) == ("unknown", "unknown")
        with pytest.raises(TaskFailed, match="wait: its outcome is no longer stored"):
            await cancelled.result(timeout=0)
        with pytest.raises(NotFound):
            await wait.ajob(99).status()


async def test_status_and_result_follow_a_job_through_the_dead_letter_queue():
    app, is_fixed = App(queues={"tasks": {"dead_letter_queue": "dead"}}), False

    @app.task
    async def flaky() -> str:
        if not is_fixed:
            raise DeadLetter("a bug")
        return "fixed"

    async with InMemoryCluster(app, worker=False) as client:
        dead = await client.queue("dead").create()
        job, other = await flaky.aenqueue(), await flaky.aenqueue()
        await client.run_until_idle()
        with pytest.raises(TaskFailed, match="a bug"):
            await job.result(timeout=0)
        is_fixed = True
        await dead.redrive()
        assert await job.status() == "ready"
        await other.cancel()
        await client.run_until_idle()
        assert (await job.result(timeout=0), await other.status()) == ("fixed", "cancelled")


def test_batch_is_atomic_across_queues_and_passes_the_middleware():
    async def tenant(call, call_next):
        call.attributes.setdefault("tenant", f"a{next(iter(call.arguments.values()))}"[:3])
        return await call_next()

    app = App(middleware=[tenant], queues={"small": {"body_bytes_max": 100}})

    @app.task
    def double(number: int) -> tuple[int, str]:
        return 2 * number, current_task().queue

    size = app.task(name="size", queue="small")(lambda text: len(text))
    with InMemoryCluster(app) as client:
        client.queue("small").delete()
        with pytest.raises(TooLarge):
            app.enqueue_batch([double.bind(0), size.bind("x" * 100)])
        with pytest.raises(TypeError, match="argument number"):
            app.enqueue_batch([double.bind(0), double.bind(PREVIOUS)])
        with pytest.raises(ValueError, match="at most 1000"):
            app.enqueue_batch([double.bind(0)] * 1001)
        with pytest.raises(ValueError, match="another App"):
            App(client.url).enqueue_batch([double.bind(0)])
        assert app.enqueue_batch([]) == client.enqueued() == []
        calls = [double.bind(1), double.using(queue="small", priority=9).bind(2), double.bind(3)]
        jobs = app.enqueue_batch(calls, idempotency_key="import")
        assert [job.result(timeout=20) for job in jobs] == [(2, "tasks"), (4, "small"), (6, "tasks")]
        assert [job.id for job in app.enqueue_batch(calls, idempotency_key="import")] == [job.id for job in jobs]
        assert {(job.attributes["tenant"], job.priority) for job in client.enqueued()} == {
            ("a1", 0),
            ("a2", 9),
            ("a3", 0),
        }


def test_enqueue_timeout_reports_a_cluster_that_refuses_connections():
    (port,) = free_ports(1)
    app = App(f"http://127.0.0.1:{port}", enqueue_timeout=1)
    with pytest.raises(Unavailable, match="within 0.8 s.*connection refused") as raised:
        app.task(name="f")(lambda: None).enqueue()
    assert raised.value.outcome == "not_done"
    app.client.close()


async def test_enqueue_timeout_ends_the_wait_for_a_silent_node():
    writers = []
    server = await asyncio.start_server(lambda reader, writer: writers.append(writer), "127.0.0.1", 0)
    app = App(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", enqueue_timeout=0.1)
    task = app.task(name="f")(lambda: None)
    for enqueue in (task.aenqueue, app.chain(task).aenqueue, lambda: app.aenqueue_batch([task.bind()])):
        with pytest.raises(Unavailable, match="enqueue_timeout") as raised:
            await enqueue()
        assert raised.value.outcome == "unknown"
    server.close()
    for writer in writers:
        writer.close()
    await app.close()


async def test_queue_that_is_deleted_while_a_worker_sets_it_up_is_created_again(monkeypatch):
    app = App(queues={"small": {"body_bytes_max": 100}})
    with InMemoryCluster() as cluster:
        async with AsyncClient(cluster.url) as client:
            queue = await client.queue("small", str).create()
            request = client.nodes.request

            async def delete_before_change(method, path, *arguments, **options):
                if method == "PATCH":
                    await request("DELETE", path)
                return await request(method, path, *arguments, **options)

            monkeypatch.setattr(client.nodes, "request", delete_before_change)
            await app.create_queue(queue)
            assert (await queue.info())["settings"]["body_bytes_max"] == 100
