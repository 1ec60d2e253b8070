"""Celery's `rpc://` declares its reply queue before every task. That costs no request, and loses no result."""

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


def store_result(app, task_id):
    app.backend.store_result(task_id, 7, "SUCCESS", request=Context(reply_to=app.thread_oid))


def test_reply_queue_is_not_read_again_while_it_is_consumed(call, app, reads):
    call()
    eventually_blocking(lambda: kombu_replies.is_watched(app.thread_oid))
    reads.clear()
    for _ in range(5):
        call()
    assert reads == []
    app.backend.result_consumer.stop()
    assert not kombu_replies.is_watched(app.thread_oid)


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
