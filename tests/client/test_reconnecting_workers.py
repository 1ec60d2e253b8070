"""A worker whose connection breaks keeps its jobs if it reconnects in time, and stops them before others get them."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

import pytest

from tests.stream.peer import TIMEOUT_S, streams_of
from tests.tcp_proxy import Link
from tests.waiting import eventually
from trimaran.client import workers
from trimaran.client.prefetcher import Prefetcher
from trimaran.taskiq import TrimaranBroker
from trimaran.tasks import App
from trimaran.tasks.worker import Worker


@asynccontextmanager
async def busy_worker(node, client):
    """Yield a link, the worker behind it, and the events of the one job that it is running."""
    events, finish = [], asyncio.Event()
    async with Link(node.port) as link:
        app = App(link.url)

        @app.task
        async def job() -> None:
            events.append("started")
            try:
                await finish.wait()
            except asyncio.CancelledError:
                events.append("cancelled")
                raise

        await job.aenqueue()
        worker = Worker(app, concurrency=1, lease=600)
        running = asyncio.create_task(worker.run())
        try:
            await eventually(
                lambda: events and all(each._accepted for each in worker._prefetcher._subscriptions.values())
            )
            yield link, worker, events
        finally:
            link.is_down = False
            finish.set()
            worker.stop()
            await running
            await app.close()


@pytest.mark.slow
async def test_worker_without_free_slots_subscribes_again_and_keeps_its_job(node, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "60")
    async with busy_worker(node, client) as (link, worker, events):
        link.is_down = True
        link.disconnect()
        await eventually(lambda: streams_of(node).departures._pending and worker._prefetcher._grace_timers)
        link.is_down = False
        await eventually(lambda: not worker._prefetcher._grace_timers)
        assert ("tasks", worker._prefetcher.name) in node.client.announcer
        assert (events, (await client.queue("tasks").info())["leased"]) == (["started"], 1)


async def test_worker_that_cannot_reconnect_cancels_its_job_within_the_grace_period(node, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "60")
    async with busy_worker(node, client) as (link, worker, events):
        link.is_down = True
        link.disconnect()
        await eventually(lambda: streams_of(node).departures._pending and worker._prefetcher._grace_timers)
        [timer] = worker._prefetcher._grace_timers.values()
        assert timer.when() - asyncio.get_running_loop().time() < 59.8
        timer._run()
        await eventually(lambda: events == ["started", "cancelled"])
        link.is_down = False
        await eventually(lambda: len(events) == 3)
        assert [each["attempts"] for each in await client.queue("tasks").peek()] == [1], "the stop cost no attempt"


async def test_job_that_restarts_without_a_stream_is_not_ended_with_the_stream(node, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "60")
    async with busy_worker(node, client) as (link, worker, events):
        streams_of(node).is_draining = True  # refuses streams, but not requests
        link.disconnect()
        await eventually(lambda: streams_of(node).departures._pending and worker._prefetcher._grace_timers)
        [timer] = worker._prefetcher._grace_timers.values()
        timer._run()
        await eventually(lambda: events == ["started", "cancelled", "started"])
        departures = streams_of(node).departures
        assert await departures._end_leases(("tasks", worker._prefetcher.name), departures._leaders("tasks"))
        node.client.pass_time(1)
        assert (await client.queue("tasks").info())["leased"] == 1


async def test_worker_reconnects_without_the_usual_delay(node, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "60")
    monkeypatch.setattr("trimaran.client.transport.stream.REOPEN_AFTER_FAILURE_S", 3600)
    async with busy_worker(node, client) as (link, worker, events):
        link.is_down = True
        link.disconnect()
        await eventually(lambda: worker._prefetcher._grace_timers)
        link.is_down = False
        await eventually(lambda: not worker._prefetcher._grace_timers)
        assert events == ["started"]


async def test_worker_notices_on_reconnecting_that_its_job_has_moved_on(node, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "60")
    async with busy_worker(node, client) as (link, worker, events):
        link.is_down = True
        link.disconnect()
        await eventually(lambda: worker._prefetcher._grace_timers)
        await client.queue("tasks").cancel(1)
        link.is_down = False
        await eventually(lambda: events == ["started", "cancelled"])


async def test_taskiq_worker_stays_subscribed_while_it_waits_for_its_tasks_to_end(node, client):
    """Kubernetes kills a worker whose warm shutdown takes too long."""
    broker = TrimaranBroker(f"http://127.0.0.1:{node.port}", queue="jobs", prefetch=5)
    await client.queue("jobs", str).create()
    await client.queue("jobs", str).send_batch(["running", "prefetched"])
    listener = broker.listen()
    running = await anext(listener)
    await eventually(lambda: node.client.announcer._counts)
    await listener.aclose()
    info = await client.queue("jobs").info()
    assert (running.data, info["ready"], info["leased"], len(node.client.announcer._counts)) == (b"running", 1, 1, 1)
    await broker.shutdown()
    await eventually(lambda: not node.client.announcer._counts, timeout_s=TIMEOUT_S)


FORKING_WORKER = """
import asyncio, os, sys
from trimaran import AsyncClient
from trimaran.client.prefetcher import Prefetcher

async def main():
    prefetcher = Prefetcher(print, 600)
    await prefetcher.add_queue(AsyncClient(sys.argv[1]).queue("jobs", str))
    await asyncio.to_thread(input)
    if os.fork() == 0:
        sys.stdin.read()
    os._exit(0)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
async def test_forked_child_does_not_keep_its_dead_parent_subscribed(node, client):
    await client.queue("jobs", str).create()
    read_end, write_end = os.pipe()
    try:
        argv = (sys.executable, "-c", FORKING_WORKER, f"http://127.0.0.1:{node.port}")
        worker = await asyncio.create_subprocess_exec(*argv, stdin=read_end)
        await eventually(lambda: node.client.announcer._counts)
        os.write(write_end, b"fork and die\n")
        assert await worker.wait() == 0
        await eventually(lambda: not node.client.announcer._counts, timeout_s=TIMEOUT_S)
    finally:
        os.close(read_end)
        os.close(write_end)  # ends the child


async def test_worker_stays_subscribed_to_a_removed_queue_until_its_messages_are_settled(node, client):
    queue, prefetcher = await client.queue("jobs", str).create(), Prefetcher(lambda error: None)
    await queue.send("a")
    await prefetcher.add_queue(queue)
    await eventually(lambda: prefetcher.fetched and ("jobs", prefetcher.name) in node.client.announcer)
    receipt = prefetcher.take_next().receipt
    await prefetcher.remove_queue(queue)
    await queue.send("b")
    assert ("jobs", prefetcher.name) in node.client.announcer
    await prefetcher.settle(receipt, lambda message: message.ack())
    await eventually(lambda: ("jobs", prefetcher.name) not in node.client.announcer, timeout_s=TIMEOUT_S)
    await prefetcher.close()


@pytest.mark.parametrize(("text", "seconds"), [("", 3), (" 1.5 ", 1.5), ("60", 60), ("Never", None)])
def test_grace_period_comes_from_the_environment(monkeypatch, text, seconds):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", text)
    assert workers.return_after_s() == seconds


@pytest.mark.parametrize("text", ["0", "61", "3s", "nan"])
def test_invalid_grace_period_is_refused_with_a_remedy(monkeypatch, text):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", text)
    with pytest.raises(ValueError, match="from 1 to 60, or to never"):
        workers.return_after_s()
