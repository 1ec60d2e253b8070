"""Celery's `rpc://` declares its reply queue before every task. That costs no request, and loses no result."""

import subprocess
import sys

import pytest
from celery.app.task import Context

from tests.client import test_kombu, test_kombu_batching, test_kombu_celery
from tests.client.test_kombu import TIMEOUT_S
from tests.waiting import eventually_blocking
from trimaran.adapters import kombu_replies
from trimaran.client.background import LOOP
from trimaran.client.prefetcher import DEFAULT_BUFFER_SIZE
from trimaran.client.queues import AsyncQueue

cluster = test_kombu.cluster
app = test_kombu_celery.app
call = test_kombu_batching.call


@pytest.fixture
def reads(app, monkeypatch):
    """The list of the requests that read the reply queue."""
    found = []
    info = AsyncQueue.info

    async def counted(queue, *arguments, **options):
        if queue.name == reply_queue:
            found.append(queue.name)
        return await info(queue, *arguments, **options)

    reply_queue = app.thread_oid
    monkeypatch.setattr(AsyncQueue, "info", counted)
    monkeypatch.setattr("trimaran.adapters.kombu_consuming.SETTINGS_CHECK_INTERVAL_S", float("inf"))
    return found


def store_result(app, task_id, state="SUCCESS"):
    app.backend.store_result(task_id, 7, state, request=Context(reply_to=app.thread_oid))


def test_reply_queue_is_not_read_again_while_it_is_consumed(call, app, reads):
    call()
    eventually_blocking(lambda: kombu_replies.is_watched(app.thread_oid))
    reads.clear()
    for _ in range(5):
        call()
    assert reads == []
    app.backend.result_consumer.stop()
    assert not kombu_replies.is_watched(app.thread_oid)


def test_reply_queue_without_a_consumer_is_read_only_after_an_interval(app, cluster, reads, monkeypatch):
    app.conf.result_backend = "rpc://"
    monkeypatch.setattr("trimaran.adapters.kombu_topology.REPLY_CHECK_INTERVAL_S", float("inf"))
    app.send_task("greet")
    reads.clear()
    for _ in range(5):
        app.send_task("greet")
    assert reads == []

    with app.connection_for_write() as other:
        other.default_channel.queue_delete(app.thread_oid)
    app.send_task("greet")
    assert app.thread_oid in test_kombu.queue_names(cluster)

    cluster.queue(app.thread_oid).delete()
    monkeypatch.setattr("trimaran.adapters.kombu_topology.REPLY_CHECK_INTERVAL_S", 0)
    app.send_task("greet")
    assert app.thread_oid in test_kombu.queue_names(cluster)


def test_result_survives_a_deletion_that_the_caller_has_not_noticed(call, app, cluster, monkeypatch):
    call()
    channel = app.backend.result_consumer._connection.default_channel
    monkeypatch.setattr(channel, "is_waiting_for", lambda queue: True)
    monkeypatch.setattr(channel._prefetcher, "_notify", lambda error: None)
    cluster.queue(app.thread_oid).delete()
    result = app.send_task("greet")
    store_result(app, result.id)
    assert not result.ready()
    assert app.thread_oid not in test_kombu.queue_names(cluster)
    monkeypatch.undo()
    LOOP.run(channel._restore())
    assert result.get(timeout=TIMEOUT_S) == 7


def test_caller_with_a_full_buffer_declares_its_reply_queue_again(call, app, cluster):
    """Without credit, its consumer would not notice a deletion."""
    call()
    for number in range(DEFAULT_BUFFER_SIZE):
        store_result(app, f"unread-{number}")
    eventually_blocking(lambda: not kombu_replies.is_watched(app.thread_oid))
    cluster.queue(app.thread_oid).delete()
    app.send_task("greet")
    assert app.thread_oid in test_kombu.queue_names(cluster)


def test_results_for_a_caller_that_has_exited_are_retried_in_limited_numbers(app, monkeypatch):
    app.conf.result_backend = "rpc://"
    monkeypatch.setattr(kombu_replies, "RESENDS_MAX", 2)
    monkeypatch.setattr(kombu_replies, "RESEND_DELAYS_S", (0.2,))
    eventually_blocking(lambda: not kombu_replies._RESENDING)
    for number in range(5):
        store_result(app, f"late-{number}")
        assert len(kombu_replies._RESENDING) <= 2
    eventually_blocking(lambda: not kombu_replies._RESENDING)


@pytest.mark.parametrize(("earlier", "is_same_process"), [("STARTED", False), ("SUCCESS", True)])
def test_resent_state_does_not_follow_a_later_one(app, cluster, monkeypatch, earlier, is_same_process):
    app.conf.result_backend = "rpc://"
    monkeypatch.setattr(kombu_replies, "RESEND_DELAYS_S", (0.5,))
    replies = cluster.queue(app.thread_oid)
    store_result(app, "task", earlier)
    replies.create()
    if is_same_process:
        store_result(app, "task")
    else:
        replies.send("SUCCESS")
    store_result(app, "other", "STARTED")
    kombu_replies.resend_later("", "last", lambda: replies.core.send("last"))
    eventually_blocking(lambda: not kombu_replies._RESENDING)
    assert replies.info()["ready"] == 3


CALLERS = """
import sys
def patch():
    from gevent import monkey
    monkey.patch_all()
if sys.argv[2] == "greenlets":
    patch()
import celery, threading, trimaran.kombu
from celery.app.task import Context
app = celery.Celery(broker=sys.argv[1], backend="rpc://")
if sys.argv[2] == "preloaded":
    patch()
results = []
def call(number):
    result = app.send_task("greet")
    app.backend.store_result(result.id, number, "SUCCESS", request=Context(reply_to=app.thread_oid))
    results.append(result.get(timeout=20))
for first in range(0, 12, 4):
    callers = [threading.Thread(target=call, args=[first + number]) for number in range(4)]
    for step in (threading.Thread.start, threading.Thread.join):
        list(map(step, callers))
    del callers
    assert len(results) == first + 4
print(sorted(results) == list(range(12)))
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "callers", ["threads", "greenlets", "preloaded"], ids=["threads", "gevent", "gevent-preloaded"]
)
def test_short_lived_callers_each_get_their_result(cluster, callers):
    command = [sys.executable, "-c", CALLERS, cluster.url.replace("http", "trimaran"), callers]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert done.stdout == "True\n", done.stderr
