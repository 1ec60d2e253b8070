"""The Celery application that runs on both Redis and Trimaran. It writes a journal into its result backend."""

import os

from celery import Celery, chord, signals
from celery.app.control import Inspect
from celery.worker.control import control_command

import trimaran.kombu  # noqa: F401
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking

app = Celery("compared")
app.conf.update(task_acks_late=True, worker_send_task_events=True, worker_proc_alive_timeout=WAIT_TIMEOUT_S)


def hello_and_wait(self, *arguments, hello=Inspect.hello):
    """Wait for the other worker's reply. Celery allows it one second, which is too short on a busy machine."""
    self.limit, self.timeout = 1, WAIT_TIMEOUT_S / 2
    return hello(self, *arguments)


if os.environ.get("HAS_NEIGHBOUR"):
    Inspect.hello = hello_and_wait


@signals.worker_ready.connect
def record_ready(**_):
    app.backend.client.set(f"ready {os.getpid()}", 1)


@signals.worker_shutting_down.connect
def record_stopping(**_):
    app.backend.client.set(f"stopping {os.getpid()}", 1)


@signals.heartbeat_sent.connect
def record_heartbeat(**_):
    app.backend.client.set("heartbeat", 1)


@control_command()
def record_heard(_):
    app.backend.client.rpush(f"heard {os.getpid()}", 1)


@app.task(name="work", bind=True)
def work(self, until=None):
    """Count this run, and end when the journal has the key `until`."""
    app.backend.client.incr(f"runs {self.request.id}")
    eventually_blocking(lambda: not until or app.backend.client.exists(until), timeout_s=3 * WAIT_TIMEOUT_S)


@app.task
def part(size, is_random):
    return os.urandom(size // 2).hex() if is_random else "x" * size


@app.task
def total(parts):
    return sum(map(len, parts))


@app.task(name="start_chord")
def start_chord(count, size, is_random):
    return chord([part.s(size, is_random) for _ in range(count)])(total.s()).id
