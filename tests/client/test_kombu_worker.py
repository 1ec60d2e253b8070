"""A Celery worker on the kombu transport: its event loop, and the revocation of delayed tasks."""

import asyncio
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from select import select

import pytest
from celery import Celery
from kombu.asynchronous import Hub

from tests.api.keys import keyed_gateway, make_granted_key
from tests.api.test_grants import ADMIN
from tests.aws.callers import KEY_ID, SECRET
from tests.client import test_kombu, test_kombu_celery
from tests.client.test_kombu import TIMEOUT_S
from tests.client.test_kombu_celery import application
from tests.processes.servers import kill_group
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking

cluster = test_kombu.cluster
scenario = test_kombu.scenario
app = test_kombu_celery.app
WEEK_S = 7 * 24 * 3600
ONE_REPLY = {"reply": True, "limit": 1, "timeout": WAIT_TIMEOUT_S}
WORKER = """
import celery, os, sys
celery.maybe_patch_concurrency()
import trimaran.kombu
from celery.signals import task_revoked, worker_ready
from trimaran.adapters import kombu_revocations, kombu_worker

kombu_worker.REPLY_TIMEOUT_S = 60
kombu_revocations.RECHECK_AFTER_S = float(sys.argv[2])
app = celery.Celery(broker=sys.argv[1], backend="rpc://")

@app.task(name="greet")
def greet():
    return "ahoy"

@worker_ready.connect
def on_ready(**_):
    os.write(1, b"worker is ready\\n")

@task_revoked.connect
def on_revoked(request, **_):
    os.write(1, f"signal for {request.id}\\n".encode())

app.worker_main(["worker", "--concurrency=1", *sys.argv[3:]])
"""


@contextmanager
def worker(app, log, *flags, recheck_after_s=3600):
    """Run a worker, and yield a function that waits for a text in its output."""

    def wait_for(text):
        eventually_blocking(lambda: text in log.read_text(), state=log.read_text)

    with log.open("w") as output:
        command = [sys.executable, "-c", WORKER, app.conf.broker_url, str(recheck_after_s), "-n", log.name, *flags]
        environment = os.environ | {"TRIMARAN_RETURN_AFTER": "never"}  # or the cluster would wait for it at the end
        process = subprocess.Popen(command, env=environment, stdout=output, stderr=output, start_new_session=True)
    try:
        wait_for("worker is ready")
        yield wait_for
    finally:
        kill_group(process)


def delayed(cluster, queue="celery"):
    return [message["key"] for message in cluster.queue(queue).peek() if message["state"] == "delayed"]


def test_kombu_message_wakes_the_event_loop_through_a_reader_until_the_connection_closes(scenario):
    """Before kombu 5.7, only a reader ends the loop's wait."""
    hub = Hub()
    scenario.consumer("q").consume()
    scenario.connection.register_with_event_loop(hub)
    ((reader, (callback, _)),) = hub.readers.items()
    scenario.send("q", "ahoy")
    while not scenario.received:
        assert select([reader], [], [], TIMEOUT_S)[0]
        callback()
    scenario.connection.close()
    assert not hub.readers
    hub.close()


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_revocation_cancels_a_delayed_task_and_reports_it(app, cluster, tmp_path, pool):
    app.conf.result_backend = "rpc://"
    with worker(app, tmp_path / "log", "--pool", pool) as wait_for:
        eventually_blocking(lambda: app.control.ping(limit=1))  # With gevent, it hears commands only after it is ready.
        ids = (None, "too long for a key " * 20, None)
        revoked, terminated, kept = (app.send_task("greet", countdown=WEEK_S, task_id=each) for each in ids)
        cluster.queue("celery", str).send("of another producer", key=revoked.id, delay=WEEK_S)
        revoked.revoke()
        app.control.broadcast("terminate", {"signal": "TERM", "task_id": [terminated.id]})
        for task in (revoked, terminated):
            wait_for(f"signal for {task.id}")
        assert delayed(cluster) == [kept.id, revoked.id]
        eventually_blocking(lambda: revoked.state == "REVOKED")
        assert app.send_task("greet").get(WAIT_TIMEOUT_S) == "ahoy"


@pytest.mark.extended
@pytest.mark.processes
def test_revocation_reaches_a_later_worker_and_a_task_that_is_sent_later(app, cluster, tmp_path):
    app.send_task("greet", task_id="parked", queue="new", countdown=WEEK_S)
    app.send_task("greet", task_id="elsewhere", queue="added", countdown=WEEK_S)
    with worker(app, tmp_path / "old", recheck_after_s=3) as wait_for_old:
        app.send_task("greet", task_id="first", countdown=WEEK_S)
        recheck_s = time.monotonic() + 3
        assert app.control.revoke(["parked", "elsewhere", "first", "late"], **ONE_REPLY)
        wait_for_old("signal for first")
        app.send_task("greet", task_id="late", countdown=WEEK_S)
        if time.monotonic() > recheck_s:  # On an overloaded machine, the second search may have come too early.
            app.control.revoke("late")
        with worker(app, tmp_path / "new", "-Q", "new") as wait_for_new:
            wait_for_new("signal for parked")
        wait_for_old("signal for late")
        app.control.add_consumer("added")
        wait_for_old("signal for elsewhere")
    assert delayed(cluster) == delayed(cluster, "new") == []


@pytest.mark.extended
@pytest.mark.processes
async def test_revocation_warns_if_the_workers_key_cannot_cancel(tmp_path):
    def check(port):
        secret = SECRET.replace("/", "%2F")
        with application(f"http://{ADMIN}:{secret}@127.0.0.1:{port}") as admin:
            admin.send_task("greet", task_id="reminder", countdown=WEEK_S)
            limited = Celery(broker=f"trimaran://{KEY_ID}:{secret}@127.0.0.1:{port}", set_as_current=False)
            with worker(limited, tmp_path / "log") as wait_for:
                admin.control.revoke("reminder")
                wait_for("the revoked task reminder may still run")
                wait_for("manager")
                assert admin.control.ping(limit=1, timeout=WAIT_TIMEOUT_S)

    async with keyed_gateway() as node:
        make_granted_key(node, ADMIN, SECRET, "admin:*")
        make_granted_key(node, KEY_ID, SECRET, "consumer:celery", "manager:celery_*,celeryev*,reply*,log*")
        await asyncio.to_thread(check, node.port)
