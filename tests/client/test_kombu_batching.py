"""Batched acks in the kombu transport: the late acks of a Celery worker, and those of `rpc://` results."""

import asyncio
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


def finish(message, *, acks_late=True, pool="prefork", multiplier=4, prefetch=2):
    """Ack a task as a worker with these settings would."""
    patch_celery_worker()
    worker = Mock(pool=Mock(get_implementation(pool)), prefetch_multiplier=multiplier, initial_prefetch_count=prefetch)
    task_received.send(worker, request=SimpleNamespace(message=message, task=SimpleNamespace(acks_late=acks_late)))
    message.ack()


def run_tasks(scenario, count, *, group=None, **worker):
    """Send tasks one at a time, and finish each."""
    envelope = '{"body": "", "properties": {"delivery_info": {}}}'
    for _ in range(count):
        scenario.client.queue("q", str).send(envelope, **({"group": group} if group else {}))
        finish(scenario.next(), **worker)


def wait_for_unacked(scenario, count):
    eventually_blocking(lambda: len(scenario.states("q")) == count, timeout_s=TIMEOUT_S)


def test_late_acks_after_the_first_free_their_prefetch_and_share_a_request(scenario, monkeypatch):
    queue = scenario.connection.transport.cluster.queue("q", str).core
    monkeypatch.setattr(queue, "post", Mock(wraps=queue.post))
    scenario.consumer("q", prefetch=2).consume()
    run_tasks(scenario, 6)
    wait_for_unacked(scenario, 5)
    LOOP.run(scenario.connection.default_channel._delayed_acks.flush())
    wait_for_unacked(scenario, 0)
    assert [len(call.args[1]["receipts"]) for call in queue.post.call_args_list if call.args[0] == "ack"] == [1, 5]


class Windows:
    """Stands in for the clock of the read-ahead. A window lasts until the test ends it."""

    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.waiting = []

    async def sleep(self, _):
        self.waiting.append(asyncio.Event())
        await self.waiting[-1].wait()

    def end(self, *, was_idle):
        async def end():
            self.monkeypatch.setattr("trimaran.adapters.kombu_prefetch.WINDOW_S", 0 if was_idle else 3600)
            self.waiting.pop().set()

        eventually_blocking(lambda: self.waiting, timeout_s=TIMEOUT_S)
        LOOP.run(end())


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr("trimaran.adapters.kombu_prefetch.asyncio", windows := Windows(monkeypatch))
    return windows


def work_through(scenario, count, **worker):
    """Finish the first tasks of a backlog, as a worker with a prefetch of 4 would, and take the next four."""
    scenario.send("q", *range(60))
    scenario.consumer("q", prefetch=4).consume()
    for number in range(count):
        wait_for_delivered(scenario, number + 1)
        finish(scenario.received[number], prefetch=4, **worker)
    LOOP.run(scenario.connection.default_channel._delayed_acks.flush())
    wait_for_delivered(scenario, count + 4)


def wait_for_delivered(scenario, count):
    while len(scenario.received) < count:
        scenario.connection.drain_events(timeout=TIMEOUT_S)


def wait_for_ready(scenario, count):
    eventually_blocking(lambda: scenario.states("q").count("ready") == count, timeout_s=TIMEOUT_S)


def test_worker_reads_ahead_while_its_tasks_are_short_and_returns_the_rest_when_they_are_not(scenario, windows):
    work_through(scenario, 20)
    wait_for_ready(scenario, 36)
    windows.end(was_idle=False)
    eventually_blocking(lambda: scenario.states("q").count("ready") < 30, timeout_s=TIMEOUT_S)
    with pytest.raises(TimeoutError):  # The worker itself still gets only its prefetch.
        scenario.connection.drain_events(timeout=0)
    scenario.received[20].reject()
    assert scenario.next().payload == 24
    windows.end(was_idle=True)
    wait_for_ready(scenario, 35)
    returned = scenario.client.queue("q", str).receive_batch(35, wait=0)
    assert {message.attempt for message in returned} == {1}


@pytest.mark.parametrize("worker", [{"multiplier": 1}, {"acks_late": False}, {"pool": "threads"}], ids=str)
def test_worker_does_not_read_ahead_if_its_acks_do_not_wait(scenario, windows, worker):
    work_through(scenario, 20, **worker)
    wait_for_ready(scenario, 36)
    assert not windows.waiting


def test_late_acks_are_not_undone_by_a_recover(scenario):
    with scenario.consumer("q") as consumer:
        run_tasks(scenario, 4, prefetch=100)
        consumer.recover(requeue=True)
        wait_for_unacked(scenario, 0)


@pytest.mark.parametrize("prefetch", [2, 100])
def test_late_acks_are_sent_when_the_connection_closes(scenario, prefetch):
    scenario.consumer("q").consume()
    run_tasks(scenario, 4, prefetch=prefetch)
    scenario.connection.release()
    assert scenario.states("q") == []


@pytest.mark.parametrize("prefetch", [2, 100])
def test_late_acks_are_sent_when_their_wait_ends(scenario, monkeypatch, prefetch):
    monkeypatch.setattr("trimaran.kombu.ACK_WAIT_S", 0.2)
    with scenario.consumer("q"):
        run_tasks(scenario, 4, prefetch=prefetch)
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
