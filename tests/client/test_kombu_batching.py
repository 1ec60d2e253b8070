"""Batched acks in the kombu transport: the late acks of a Celery worker, and those of `rpc://` results."""

import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.app.task import Context
from celery.concurrency import get_implementation
from celery.signals import task_received

from tests.client import test_kombu, test_kombu_celery
from tests.client.test_kombu import TIMEOUT_S
from tests.processes.servers import kill_group
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking
from trimaran.adapters.kombu_worker import patch_celery_worker
from trimaran.client.background import LOOP

cluster = test_kombu.cluster
scenario = test_kombu.scenario
app = test_kombu_celery.app


@pytest.fixture(autouse=True)
def long_wait(monkeypatch):
    monkeypatch.setattr("trimaran.kombu.ACK_WAIT_S", 3600)


def run_tasks(scenario, count, *, acks_late=True, pool="prefork", multiplier=4, group=None):
    """Send tasks one at a time, and ack each as a worker with these settings would."""
    patch_celery_worker()
    worker = Mock(pool=Mock(get_implementation(pool)), prefetch_multiplier=multiplier)
    envelope = '{"body": "", "properties": {"delivery_info": {}}}'
    for _ in range(count):
        scenario.client.queue("q", str).send(envelope, **({"group": group} if group else {}))
        message = scenario.next()
        task_received.send(worker, request=SimpleNamespace(message=message, task=SimpleNamespace(acks_late=acks_late)))
        message.ack()


def wait_for_unacked(scenario, count):
    eventually_blocking(lambda: len(scenario.states("q")) == count, timeout_s=TIMEOUT_S)


def test_late_acks_after_the_first_free_their_prefetch_and_share_a_request(scenario, monkeypatch):
    async def end_wait():
        scenario.connection.default_channel._ack_timer.cancel()

    queue = scenario.connection.transport.cluster.queue("q", str).core
    monkeypatch.setattr(queue, "post", Mock(wraps=queue.post))
    scenario.consumer("q", prefetch=2).consume()
    run_tasks(scenario, 6)
    wait_for_unacked(scenario, 5)
    LOOP.run(end_wait())
    wait_for_unacked(scenario, 0)
    assert [len(call.args[1]["receipts"]) for call in queue.post.call_args_list if call.args[0] == "ack"] == [1, 5]


def test_late_acks_are_sent_when_the_connection_closes(scenario):
    scenario.consumer("q").consume()
    run_tasks(scenario, 3)
    scenario.connection.release()
    assert scenario.states("q") == []


def test_late_acks_are_sent_when_their_wait_ends(scenario, monkeypatch):
    monkeypatch.setattr("trimaran.kombu.ACK_WAIT_S", 0.2)
    with scenario.consumer("q"):
        run_tasks(scenario, 3)
        wait_for_unacked(scenario, 0)


@pytest.mark.parametrize(
    ("worker", "settings"),
    [
        ({"acks_late": False}, {}),
        ({"pool": "solo"}, {}),
        ({"pool": "threads"}, {}),
        ({"multiplier": 1}, {}),
        ({"group": "a"}, {"fifo": True}),
        *(({}, {name: 5000}) for name in ("concurrency_max", "messages_max", "bytes_max")),
        ({"group": "a"}, {"group_concurrency_max": 1}),
    ],
    ids=str,
)
def test_acks_do_not_wait_where_that_has_a_cost(scenario, worker, settings):
    scenario.client.queue("q").create(**settings)
    with scenario.consumer("q"):
        run_tasks(scenario, 2, **worker)
        wait_for_unacked(scenario, 0)


def test_late_acks_stop_waiting_when_the_queue_gets_a_limit(scenario):
    with scenario.consumer("q") as consumer:
        scenario.client.queue("q").create(concurrency_max=2)
        run_tasks(scenario, 2)
        eventually_blocking(lambda: consumer.channel._info("q")["settings"]["concurrency_max"], timeout_s=TIMEOUT_S)
        run_tasks(scenario, 2)
        wait_for_unacked(scenario, 1)


WORKER = """
import celery, sys, trimaran.kombu
trimaran.kombu.ACK_WAIT_S = 3600
app = celery.Celery(broker=sys.argv[1], task_acks_late=True)
@app.task(name="greet")
def greet(): pass
app.worker_main(["worker", "--concurrency=1", "--prefetch-multiplier=2", "--without-mingle"])
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("shutdown", ["SIGTERM", "SIGQUIT"])
def test_prefork_worker_sends_its_waiting_acks_at_shutdown(app, cluster, shutdown):
    for _ in range(10):
        app.send_task("greet")
    queue = cluster.queue("celery")
    worker = subprocess.Popen([sys.executable, "-c", WORKER, app.conf.broker_url], start_new_session=True)
    try:
        eventually_blocking(lambda: [each["state"] for each in queue.peek()] == ["leased"] * 9)
        worker.send_signal(signal.Signals[shutdown])
        worker.wait(WAIT_TIMEOUT_S)
    finally:
        kill_group(worker)
    assert queue.info()["backlog"] <= 2, "only the prefetched tasks may be unfinished"


def test_plain_kombu_acks_do_not_wait(scenario):
    scenario.send("q", 1, 2, 3)
    scenario.consumer("q", prefetch=1).consume(no_ack=True)
    for _ in range(3):
        scenario.next()
    wait_for_unacked(scenario, 0)


@pytest.fixture
def call(app):
    """Return a function that sends a task, stores its `rpc://` result as a worker would, and gets that."""

    def call():
        result = app.send_task("greet")
        app.backend.store_result(result.id, 7, "SUCCESS", request=Context(reply_to=app.thread_oid))
        assert result.get(timeout=TIMEOUT_S) == 7

    app.conf.result_backend = "rpc://"
    yield call
    app.backend.result_consumer.stop()


def test_acks_of_results_wait_and_ignore_a_deleted_reply_queue(call, app, cluster, caplog):
    replies = cluster.queue(app.thread_oid)
    for _ in range(4):
        call()
    eventually_blocking(lambda: replies.info()["leased"] == 3, timeout_s=TIMEOUT_S)
    replies.delete()
    call()
    app.backend.result_consumer.stop()
    assert "could not settle" not in caplog.text


CALLER = """
import atexit, sys, threading
atexit.register(threading.Event().wait, 0.5)  # The acks' wait ends after the clients have closed.
import celery, celery.app.task, trimaran.kombu
trimaran.kombu.ACK_WAIT_S = 0.3 / trimaran.adapters.kombu_consuming.RESULT_ACK_FACTOR
app = celery.Celery(broker=sys.argv[1], backend="rpc://")
for result in [app.send_task("greet") for _ in range(3)]:
    app.backend.store_result(result.id, 7, "SUCCESS", request=celery.app.task.Context(reply_to=app.thread_oid))
    result.get()
"""


@pytest.mark.extended
def test_caller_exits_silently_while_acks_wait(app, cluster):
    done = subprocess.run([sys.executable, "-c", CALLER, app.conf.broker_url], capture_output=True, timeout=60)
    assert (done.returncode, done.stderr, test_kombu.queue_names(cluster)) == (0, b"", ["celery"])
