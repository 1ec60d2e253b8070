"""One Celery application must have the same outcomes on a real Redis and on Trimaran.

Each test runs on both. Every difference is a call of `Site.differs`, and must be listed in the manual.
"""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from uuid import uuid4

import pytest
from celery import Celery, states
from kombu import pools
from redis import Redis

import trimaran.kombu  # noqa: F401
from tests.client.pages import read_page
from tests.manual.pages import ROOT
from tests.processes.nodes import Cluster
from tests.processes.servers import kill_group, running_redis
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking
from trimaran import Client

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.needs("redis-server")]
ONE_REPLY = {"limit": 1, "timeout": WAIT_TIMEOUT_S}


@contextmanager
def running_trimaran(folder):
    node = Cluster(folder, 1).nodes["n1"]
    node.start()
    try:
        with Client(node.url, retry_timeout=WAIT_TIMEOUT_S) as client:
            client.request("GET", "/v1/queues")
        yield node.url.replace("http", "trimaran")
    finally:
        node.kill()


BROKERS = {"redis": running_redis, "trimaran": running_trimaran}


class Site:
    """A broker, its prefork workers and a producer. The results are in a separate Redis."""

    def __init__(self, kind, backend, folders):
        self.kind, self.backend, self.folders = kind, backend, folders
        self.journal = Redis.from_url(backend, socket_timeout=WAIT_TIMEOUT_S)
        self.broker = ExitStack()
        self.workers = {}
        """The names of the running workers, by process."""

    def open(self):
        self.folder = self.folders.mktemp(self.kind)
        self.url = self.broker.enter_context(BROKERS[self.kind](self.folder))
        self.app = Celery(broker=self.url, set_as_current=False)
        self.broker.callback(pools.reset)
        self.start_worker()

    def close(self):
        for worker in list(self.workers):
            self.kill(worker)
        self.broker.close()
        self.journal.flushall()
        self.journal.close()

    def start_worker(self, name=None, queues="celery"):
        name = name or f"{uuid4().hex}@test"
        argv = [sys.executable, "-m", "celery", "-A", "tests.clients.compared_app", "-b", self.url]
        argv += ["--result-backend", self.backend, "worker", "-c", "2", "-n", name, "-Q", queues, "-l", "info"]
        environment = os.environ | {"HAS_NEIGHBOUR": "1" if self.workers else ""}
        with (self.folder / "workers.log").open("a") as log:
            worker = subprocess.Popen(argv, cwd=ROOT, env=environment, stdout=log, stderr=log, start_new_session=True)
        self.workers[worker] = name
        self.wait_until(lambda: self.journal.exists(f"ready {worker.pid}"))
        if self.kind == "redis":  # Its workers subscribe to control commands only after they are ready.
            self.wait_until(lambda: self.answers(worker))
        return worker

    def answers(self, worker):
        """Return whether a worker has executed a control command. A slow reply counts in a later call."""
        self.app.control.broadcast("record_heard")
        return self.journal.blpop(f"heard {worker.pid}", timeout=1)

    def stop(self, worker):
        """Shut a worker down with SIGTERM, and return its exit status."""
        worker.terminate()
        self.wait_until(lambda: worker.poll() is not None)
        self.kill(worker)
        return worker.returncode

    def kill(self, worker):
        kill_group(worker)
        del self.workers[worker]

    def wait_until(self, condition):
        return eventually_blocking(condition, state=lambda: self.log()[-5000:])

    def log(self):
        return (self.folder / "workers.log").read_text()

    def send(self, until=None, **options):
        return self.app.send_task("work", [until], **options).id

    def send_and_start(self, until):
        task = self.send(until)
        self.wait_until(lambda: self.runs(task))
        return task

    def runs(self, task):
        return int(self.journal.get(f"runs {task}") or 0)

    def stored(self, task):
        return json.loads(self.journal.get(f"celery-task-meta-{task}") or '{"status": "PENDING"}')

    def finished(self, task):
        self.wait_until(lambda: self.stored(task)["status"] in states.READY_STATES)
        return self.stored(task)

    def outcome(self, task):
        """Wait for a task's final state, and return it with the number of runs."""
        return self.finished(task)["status"], self.runs(task)

    def chord(self, count, size, is_random):
        return self.finished(self.finished(self.app.send_task("start_chord", [count, size, is_random]).id)["result"])

    def differs(self, listed_as, **outcomes):
        """Return this broker's outcome. The manual's list of differences must contain `listed_as`."""
        page = read_page("integration-details.md")
        assert listed_as in page.partition("\n### Differences from Redis")[2].partition("\n#")[0]
        return outcomes[self.kind]


@pytest.fixture(scope="module", params=BROKERS)
def shared_site(request, tmp_path_factory):
    with (
        running_redis(tmp_path_factory.mktemp("results")) as backend,
        closing(Site(request.param, backend, tmp_path_factory)) as site,
    ):
        yield site


@pytest.fixture
def site(shared_site, request):
    """A site with one idle worker. Workers start slowly, so a test inherits that of the last one, if it passed."""
    if not shared_site.workers:
        shared_site.open()
    failures = request.session.testsfailed
    yield shared_site
    if request.session.testsfailed > failures or len(shared_site.workers) != 1:
        shared_site.close()


def test_revocation_discards_a_waiting_task_and_terminates_a_running_one(site):
    waiting, running = site.send(queue="parked"), site.send_and_start(until="never")
    site.wait_until(lambda: running in str(site.app.control.inspect(**ONE_REPLY).active()))
    assert site.app.control.revoke([waiting, running], terminate=True, signal="KILL", reply=True, **ONE_REPLY)
    site.app.control.add_consumer("parked")
    assert site.outcome(site.send(queue="parked")) == ("SUCCESS", 1)
    assert [site.outcome(waiting), site.outcome(running)] == [("REVOKED", 0), ("REVOKED", 1)]


def test_rolling_deployment_runs_each_task_once_and_keeps_revocations(site):
    (old,) = site.workers
    revoked = [site.send(queue="new", countdown=0.1) for _ in range(5)]
    assert site.app.control.revoke(revoked, reply=True, **ONE_REPLY)
    tasks = [site.send_and_start(until=f"stopping {old.pid}") for _ in range(2)]
    tasks += [site.send(countdown=countdown) for countdown in [None, 0.1] * 10]  # The old worker prefetches some.
    site.start_worker(queues="celery,new")
    assert site.stop(old) == 0
    tasks.append(site.send(queue="new", countdown=0.1))
    assert [site.outcome(task) for task in tasks] == [("SUCCESS", 1)] * 23
    assert [site.outcome(task) for task in revoked] == [("REVOKED", 0)] * 5


def test_overlapping_restart_under_one_name_leaves_a_worker_that_obeys_commands(site):
    ((old, name),) = site.workers.items()
    new = site.start_worker(name)
    assert site.stop(old) == 0
    assert site.outcome(site.send()) == ("SUCCESS", 1)
    site.journal.delete(f"heard {new.pid}")
    site.wait_until(lambda: site.answers(new))
    assert site.app.control.ping(**ONE_REPLY) == [{name: {"ok": "pong"}}]


def test_killed_workers_task_runs_again_on_another_worker(site):
    (old,) = site.workers
    task = site.send_and_start(until="killed")
    site.start_worker()
    site.kill(old)
    site.journal.set("killed", 1)
    assert site.outcome(site.send()) == ("SUCCESS", 1)
    if site.differs("visibility_timeout", redis="after an hour", trimaran="at once") == "after an hour":
        assert site.runs(task) == 1
        with site.app.connection() as connection:  # Restore the task as a worker would then.
            channel = connection.default_channel
            (tag,) = (tag for tag, message in channel.client.hgetall("unacked").items() if task.encode() in message)
            channel.qos.restore_by_tag(tag)
    assert site.outcome(task) == ("SUCCESS", 2)


def test_task_that_expires_in_a_backlog_is_revoked(site):
    expired, kept = (site.send(queue="backlog", expires=seconds) for seconds in (0.2, 3600))
    site.finished(site.send(countdown=0.5))  # Both the broker's clock and the worker's have now passed the expiry.
    site.app.control.add_consumer("backlog")
    assert [site.outcome(kept), site.outcome(expired)] == [("SUCCESS", 1), ("REVOKED", 0)]


def test_chord_collects_more_than_a_mebibyte_of_results(site):
    assert site.chord(100, 12_000, is_random=False)["result"] == 1_200_000


def test_chord_whose_results_exceed_a_mebibyte_when_compressed_succeeds_only_on_redis(site):
    body = site.chord(20, 80_000, is_random=True)
    result = body["result"] if body["status"] == "SUCCESS" else body["result"]["exc_type"]
    assert result == site.differs("1 MiB", redis=1_600_000, trimaran="ChordError")


def test_sigterm_stops_a_worker_during_an_outage(site):
    (worker,) = site.workers
    site.broker.close()
    site.journal.delete("heartbeat")
    site.wait_until(lambda: site.journal.exists("heartbeat") or "Trying again" in site.log())
    assert site.stop(worker) == 0
