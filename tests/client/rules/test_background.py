"""The loop on which blocking clients run: interruptions, forks and the end of the program."""

import asyncio
import os
import socket
import threading
import weakref
from concurrent.futures import CancelledError
from types import SimpleNamespace

import pytest

from tests.client.rules.clock import SteppedLoop
from tests.client.rules.cluster import SETTINGS, Cluster
from trimaran.client import background
from trimaran.client.transport import forks


def test_background_thread_is_started_once_and_cannot_wait_for_itself() -> None:
    loop = background._Loop()

    async def describe() -> tuple[threading.Thread, asyncio.AbstractEventLoop]:
        assert not loop.can_block
        with pytest.raises(RuntimeError, match="own background thread"):
            loop.run(describe())
        return threading.current_thread(), asyncio.get_running_loop()

    thread, running = loop.run(describe())
    assert loop.run(describe()) == (thread, running)
    running.call_soon_threadsafe(running.stop)
    thread.join()
    running.close()


def test_background_task_and_its_future_cancel_each_other(cluster: Cluster) -> None:
    queue = cluster.client().queue("q")
    first = background.LOOP.start(queue.receive_batch(wait=1000))
    with pytest.raises(TimeoutError):
        first.exception(150)
    assert cluster.now_s >= 150
    first.cancel()
    cluster.loop.run_forever()  # until the task has ended
    cluster.advance()
    assert cluster.values("receive", "wait_ms") == [1_000_000, 0]

    async def cancelled() -> None:
        raise asyncio.CancelledError

    with pytest.raises(CancelledError):
        background.LOOP.run(cancelled())


def test_interrupted_blocking_receive_collects_its_poll(cluster: Cluster) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    cluster.loop.call_later(1, interrupt)
    with pytest.raises(KeyboardInterrupt):
        cluster.blocking_client().queue("q").receive_batch()
    cluster.loop.run_forever()  # until the task has ended
    cluster.advance()
    assert cluster.route("receive") == "a@0 a@1"


def test_blocking_call_without_a_thread_works_inside_another_event_loop(cluster: Cluster) -> None:
    async def call() -> None:
        outer = asyncio.get_running_loop()
        cluster.blocking_client().queue("q").info()
        assert asyncio.get_running_loop() is outer

    outer = SteppedLoop()
    outer.run_until_complete(call())
    outer.close()


def test_async_client_refuses_a_second_running_loop(cluster: Cluster) -> None:
    client = cluster.blocking_client()

    async def call() -> None:
        await client.core.nodes.stream()
        with pytest.raises(RuntimeError, match="in use by another event loop"):
            client.queue("q").info()

    outer = SteppedLoop()
    outer.run_until_complete(call())
    assert client.queue("q").info() == SETTINGS
    outer.close()


def test_program_exit_releases_messages_and_closes_all_connections(cluster: Cluster) -> None:
    cluster.put()
    queue = cluster.blocking_client().queue("q")
    (message,) = queue.receive_batch()
    background.in_background(cluster.client().queue("q").info())
    assert not background.LOOP.is_shut_down
    background.LOOP.shutdown()
    assert (cluster.released, background.LOOP.is_shut_down) == ([message.receipt], True)
    assert [each.is_open for each in cluster.connections] == [False] * 2
    queue.info()
    assert [each.is_open for each in cluster.connections] == [False] * 3


def test_fork_gives_a_client_new_connections_and_keeps_the_inherited_ones_open(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = cluster.blocking_client().queue("q")
    queue.send("x")
    inherited = weakref.ref(cluster.clients.pop())
    monkeypatch.setattr(background, "os", SimpleNamespace(getpid=lambda: -1))
    queue.send("x")
    queue.send("x")
    assert len(cluster.connections) == 2
    assert inherited() not in (None, queue.core.client)


def test_fork_drops_only_the_sockets_of_open_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "_SOCKETS", {})
    with socket.socket() as ended, socket.socket() as reused, socket.socket() as streaming:
        with forks.not_inherited(ended), forks.not_inherited(None):
            pass
        with forks.not_inherited(reused), forks.not_inherited(streaming):
            os.dup2(ended.fileno(), reused.fileno())
            forks._drop_copies()
        null = os.stat(os.devnull)
        assert [os.path.samestat(os.fstat(each.fileno()), null) for each in (ended, reused, streaming)] == [
            False,
            False,
            True,
        ]
        assert not streaming.get_inheritable()


def test_coroutine_of_a_blocking_client_does_not_interrupt_the_stepped_clock(cluster):
    result = background.LOOP.start(asyncio.wait([cluster.loop.timer(1)]))
    cluster.advance(2)
    assert (result.done(), cluster.now_s) == (True, 2)
