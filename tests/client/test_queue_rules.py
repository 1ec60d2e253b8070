"""Every consumer obeys every rule of a queue, with a failure in the middle, or warns that it cannot."""

import threading
from contextlib import ExitStack
from functools import partial

import celery
import kombu
import pytest

from tests.client.consumers import CONSUMERS, QUEUE, worker_process
from tests.waiting import eventually_blocking
from trimaran import Client
from trimaran.testing import InMemoryCluster

NUMBERS, FAILING = range(8), 2
CONCURRENCY = 4


def group_of(number):
    return "odd" if number % 2 else "even"


class Scene:
    """A queue, its consumers, and the attempts that they have made."""

    def __init__(self, client, consumer, stack):
        self.client, self.consumer, self.stack, self.queue = client, consumer, stack, client.queue(QUEUE, str)
        self.started, self.done, self.handlers = [], [], set()
        self.overlaps = set()
        """The pairs of numbers that were being handled at the same time."""
        self._running, self._lock = set(), threading.Lock()

    def fill(self, options=lambda number: {}, **settings):
        self.queue.create(backoff={"base_ms": 0}, **settings)
        for number in NUMBERS:
            self.queue.send(self.consumer.body(number), **options(number))

    def start(self, name="", concurrency=CONCURRENCY):
        self.stack.enter_context(self.consumer.run(self.client.url, partial(self._handle, name), concurrency))

    def _handle(self, name, number):
        with self._lock:
            self.overlaps |= {(other, number) for other in self._running}
            self._running.add(number)
            self.started.append(number)
            self.handlers.add(name)
        with Client(self.client.url) as own:  # work that takes long enough for other attempts to start
            own.queue(QUEUE).info()
        with self._lock:
            self._running.remove(number)
            if number == FAILING and self.started.count(number) == 1:
                raise ConnectionError("the database is restarting")
            self.done.append(number)

    def finish(self):
        def is_finished():
            if self.queue.info()["delayed"]:
                self.client.advance_time(1)
            return len(self.done) == len(NUMBERS)

        eventually_blocking(
            is_finished,
            "all numbers are handled",
            state=lambda: f"started {self.started}, done {self.done}, by {self.handlers}: {self.queue.info()}",
        )
        assert sorted(self.started) == sorted([*NUMBERS, FAILING])

    def waiting_consumers(self):
        """Return the names of the consumers that have a receive waiting at the leader."""
        dispatcher = self.client.node.shard._replica.leadership.receives.dispatcher
        return {request.receive.consumer for queue, request in list(dispatcher._queues.values()) if queue == QUEUE}

    def wait_until_idle(self):
        """Wait until nothing is leased, and a receive is waiting at the leader."""
        dispatcher = self.client.node.shard._replica.leadership.receives.dispatcher
        eventually_blocking(lambda: not self.queue.info()["leased"] and dispatcher.has_waiting_receives(QUEUE))


@pytest.fixture(
    params=[
        pytest.param(name, marks=[pytest.mark.extended] if consumer.is_process else [])
        for name, consumer in CONSUMERS.items()
    ]
)
def scene(request):
    with InMemoryCluster() as client, ExitStack() as stack:
        yield Scene(client, CONSUMERS[request.param], stack)


@pytest.mark.slow
def test_fifo_group_is_handled_in_order(scene, caplog):
    if not scene.consumer.keeps_fifo:
        scene.queue.create(fifo=True)
        scene.start()
        eventually_blocking(lambda: f"{QUEUE} is a FIFO queue, but" in caplog.text)
        return
    scene.fill(lambda number: {"group": group_of(number)}, fifo=True)
    scene.start()
    scene.finish()
    assert [number for number in scene.started if group_of(number) == "even"] == [0, 2, 2, 4, 6]
    assert [number for number in scene.started if group_of(number) == "odd"] == [1, 3, 5, 7]
    assert not [pair for pair in scene.overlaps if group_of(pair[0]) == group_of(pair[1])]


@pytest.mark.extended
def test_group_concurrency_limits_the_running_attempts_of_a_group(scene):
    scene.fill(lambda number: {"group": group_of(number)}, fair=True, group_concurrency_max=1)
    scene.start()
    scene.finish()
    ungrouped = () if scene.consumer.keeps_fifo else (FAILING,)  # these frameworks send a retry as a new message
    assert not [pair for pair in scene.overlaps if len(set(map(group_of, pair))) == 1 and not {*pair} & {*ungrouped}]


@pytest.mark.extended
def test_concurrency_limits_the_running_attempts(scene):
    scene.fill(concurrency_max=1)
    scene.start()
    scene.finish()
    assert not scene.overlaps


@pytest.mark.extended
def test_single_active_queue_is_handled_by_one_of_two_consumers(scene):
    scene.fill(single_active=True, paused=True)  # or the first consumer could finish before the second has started
    for name in ("main", "standby"):
        scene.start(name)
    eventually_blocking(lambda: len(scene.waiting_consumers()) == 2, state=scene.waiting_consumers)
    scene.queue.resume()
    scene.finish()
    assert len(scene.handlers) == 1


def test_worker_process_has_started_before_a_test_times_its_work(tmp_path, monkeypatch):
    started = tmp_path / "started"
    script = f"import signal; open({str(started)!r}, 'w').close(); print('worker started', flush=True); signal.pause()"
    (tmp_path / "idle_worker.py").write_text(script)
    monkeypatch.chdir(tmp_path)
    with worker_process("", print, 1, command="idle_worker"):
        assert started.exists()


@pytest.mark.extended
def test_higher_priorities_start_first(scene):
    scene.fill(lambda number: {"priority": 9 if number >= 4 else 0})
    scene.start(concurrency=1)
    scene.finish()
    assert sorted(scene.started[:3]) == sorted(set(scene.started[:3]) & {4, 5, 6, 7})


@pytest.mark.extended
def test_rate_limits_the_attempts(scene):
    scene.fill(rate={"messages": 4, "per_ms": 3_600_000, "burst": 4})
    scene.start()
    eventually_blocking(lambda: len(scene.started) >= 4)
    scene.wait_until_idle()
    assert len(scene.started) == 4
    scene.queue.create(rate=None)
    scene.finish()


@pytest.mark.extended
def test_paused_queue_starts_nothing(scene):
    scene.fill(paused=True)
    scene.start()
    scene.wait_until_idle()
    assert not scene.started
    scene.queue.resume()
    scene.finish()


@pytest.mark.parametrize(
    ("settings", "acks_late", "warning"),
    [
        ({}, False, ""),
        ({"concurrency_max": 1}, True, ""),
        ({"concurrency_max": 1}, False, "concurrency_max of work does not limit the running tasks"),
        ({"single_active": True}, False, "single_active of work does not limit the running tasks"),
        ({"fifo": True}, True, "work is a FIFO queue, but Celery"),
    ],
)
def test_celery_warns_about_the_rules_that_it_breaks(monkeypatch, caplog, settings, acks_late, warning):
    monkeypatch.setattr(celery, "current_app", celery.Celery(set_as_current=False, task_acks_late=acks_late))
    with InMemoryCluster() as client:
        client.queue(QUEUE).create(**settings)
        with kombu.Connection(client.url.replace("http", "trimaran")) as connection:
            kombu.Consumer(connection, [kombu.Queue(QUEUE)]).consume()
    assert [warning in each for each in caplog.messages] == ([True] if warning else [])
