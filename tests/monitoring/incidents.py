"""Incidents in which work stops on a healthy node, staged with real clients and a stepped clock.

    with staging() as stage:
        queue = hung_consumer(stage)
        stage.advance(20 * 60)

Each function starts an incident and returns its queue's name. It is reported after at most 20 minutes.
"""

import itertools
import math
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

import trimaran.kombu  # noqa: F401
from tests.waiting import eventually, eventually_blocking
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.settings import HttpSettings
from trimaran.api.native.overview.flow import HISTORY
from trimaran.api.native.overview.flow_recorder import FlowRecorder
from trimaran.client.background import in_background
from trimaran.tasks import App, RetryLater, current_task
from trimaran.testing import InMemoryCluster, TestClient

STEP_S = 60


class Stage:
    """An in-memory node with a task worker. `client.url` also serves the console."""

    client: TestClient
    recorder: FlowRecorder

    def __init__(self, app: App | None = None) -> None:
        self.app = app or self._default_app()
        self.elapsed_s = 0.0
        self.every_step: list[Callable[[], object]] = []
        self.exits = ExitStack()
        """What to close before the node stops."""
        self.held: dict[str, Any] = {}
        """By queue, the messages whose consumers keep extending their leases."""
        self.repaired = threading.Event()
        """Set this to make all tasks succeed."""
        self.may_send_invoices = threading.Event()
        """The periodic task hangs while this is clear."""
        self.may_send_invoices.set()

    def _default_app(self) -> App:
        app = App()

        @app.task(name="send_invoices", every=60, queue="billing")
        def send_invoices() -> None:
            self.may_send_invoices.wait()

        @app.task(name="charge_card", queue="payments", attempts=1)
        def charge_card(order: int) -> None:
            if not self.repaired.is_set():
                raise ConnectionError(f"the bank closed the connection for order {order}")

        @app.task(name="sync_crm", queue="payments", attempts=1)
        def sync_crm(customer: int) -> None:
            if not self.repaired.is_set():
                raise ConnectionError(f"the CRM refused customer {customer}")

        @app.task(name="fetch_rows", queue="reports")
        def fetch_rows() -> int:
            return 3

        @app.task(name="render_report", queue="reports", attempts=1)
        def render_report() -> str:
            return "report" if self.repaired.is_set() else Path("templates/report.html").read_text()

        @app.task(name="charge_when_open", queue="bank")
        async def charge_when_open(opens_s: float) -> None:
            if self.elapsed_s < opens_s:
                raise RetryLater(600, "the bank is closed")

        async def notify(failures: int) -> None:
            if current_task().attempt <= failures:
                raise ConnectionError("the server refused the connection")

        app.task(name="notify", queue="crm", attempts=12, backoff=30)(notify)
        app.task(name="notify_shop", queue="shop", attempts=12, backoff=30)(notify)

        @app.task(name="encode_video", queue="videos", timeout=7200)
        async def encode_video(ends_s: float) -> None:
            await eventually(lambda: self.elapsed_s >= ends_s or self.repaired.is_set(), timeout_s=math.inf)

        return app

    def step(self, seconds: float) -> None:
        """Advance the cluster's clock and this process's date."""
        in_background(self.client.node.shard.advance_time(seconds, [*self.app.queue_names, *self.held]))
        self.elapsed_s += seconds

    def advance(self, seconds: int, step_s: int = STEP_S) -> None:
        """Advance the time by one step after another, while the incidents continue."""
        for _ in range(seconds // step_s):
            self.step(step_s)
            for action in list(self.every_step):
                action()
            if self.may_send_invoices.is_set():
                self.wait_for("billing", backlog=0)
            for queue in {"bank", "crm", "shop"} & set(self.app.queue_names):
                self.wait_for(queue, backlog=0)
            self.sample()

    def sample(self) -> None:
        """Sample the queues, as a real node does every ten seconds."""
        in_background(self.recorder.sample(int(time.time()), time.time()))

    def every(self, seconds: int, action: Callable[[], object]) -> None:
        """Run an action after the first step that ends a period of this length, and so on."""
        next_s = self.elapsed_s + seconds

        def run_if_due() -> None:
            nonlocal next_s
            if self.elapsed_s >= next_s:
                next_s += seconds
                action()

        self.every_step.append(run_if_due)

    def after_next_step(self, action: Callable[[], object]) -> None:
        def run_once() -> None:
            self.every_step.remove(run_once)
            action()

        self.every_step.append(run_once)

    def wait_for(self, queue: str, **counts: int) -> None:
        eventually_blocking(lambda: counts.items() <= self.client.queue(queue).info().items())

    def problems(self) -> dict[tuple[str, str], dict[str, Any]]:
        """Return the warnings by queue and code."""
        found = self.client.request("GET", "/v1/problems")["problems"]
        return {(each.get("queue", ""), each["code"]): each for each in found if each["severity"] != "note"}

    def scrape(self) -> str:
        with urllib.request.urlopen(f"{self.client.url}/metrics") as response:
            return str(response.read().decode())


@contextmanager
def staging(app: App | None = None) -> Iterator[Stage]:
    """Run a stage. Its gateway caches nothing, because caches age in real time."""
    stage = Stage(app)
    real_ns = time.time_ns
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        flow_file = Path(stack.enter_context(TemporaryDirectory(prefix="trimaran-")), "flow.db")
        patch.setattr("trimaran.testing.node.HttpSettings", partial(HttpSettings, flow_file=flow_file))
        stage.client = stack.enter_context(InMemoryCluster(stage.app))
        server = stage.client.node._server
        stage.recorder = FlowRecorder(server._runner.app[CLIENT], server._runner.app[HISTORY], server.tables)
        patch.setattr(time, "time_ns", lambda: real_ns() + round(stage.elapsed_s * 10**9))
        patch.setattr(time, "time", lambda: real_ns() / 1e9 + stage.elapsed_s)
        patch.setattr("trimaran.api.console.messages.message.time", time.time)
        patch.setattr("trimaran.api.monitoring.metrics.routes.FRESH_S", 0)
        patch.setattr("trimaran.api.native.overview.queue_table.REUSE_FACTOR", 0)
        patch.setattr("trimaran.api.native.overview.queue_table.SLOW_S", 60)
        patch.setattr("trimaran.api.native.problems.stuck.WAIT_S", 60)
        stage.sample()
        try:
            with stage.exits:
                yield stage
        finally:
            stage.repaired.set()
            stage.may_send_invoices.set()


def hung_consumer(stage: Stage) -> str:
    queue = stage.client.queue("orders").create()
    queue.send_batch([{"order": number} for number in range(50)])
    stage.held[queue.name] = queue.receive_batch(max_messages=1)
    return queue.name


def slow_consumer(stage: Stage, steps: int = 200) -> str:
    """The backlog lasts for this many steps, which must be more than six hours."""
    queue = stage.client.queue("images").create()
    queue.send_batch([{"image": number} for number in range(steps)])

    def finish_one() -> None:
        for message in stage.held.get(queue.name, ()):
            message.ack()
        stage.held[queue.name] = queue.receive_batch(max_messages=1)

    stage.every_step.append(finish_one)
    return queue.name


def hung_periodic_task(stage: Stage) -> str:
    """This takes a minute."""
    stage.may_send_invoices.clear()
    stage.advance(STEP_S)
    stage.wait_for("billing", leased=1)
    return "billing"


def everything_expires(stage: Stage) -> str:
    queue = stage.client.queue("login-codes").create(retention=300)
    stage.every_step.append(lambda: queue.send_batch([{"code": number} for number in range(12)]))
    return queue.name


def most_messages_expire(stage: Stage) -> str:
    queue = stage.client.queue("sms-codes").create(retention=300)

    def send_and_ack_a_few() -> None:
        queue.send_batch(list(range(12)))
        queue.receive_batch(max_messages=1)[0].ack()

    stage.every_step.append(send_and_ack_a_few)
    return queue.name


def some_messages_keep_being_dropped(stage: Stage) -> str:
    queue = stage.client.queue("readings").create(messages_max=9, overflow="drop_oldest")

    def send_and_ack_most() -> None:
        for number in range(10):
            queue.send(number)
        for message in queue.receive_batch(max_messages=10):
            message.ack()

    stage.every_step.append(send_and_ack_most)
    return queue.name


def _consumer_dies(stage: Stage, queue: Any, **options: Any) -> str:
    """For three steps, the consumer acks more messages than are lost in the whole incident."""
    steps = itertools.count()

    def send() -> None:
        if next(steps) < 3:
            for _ in range(10):
                queue.send_batch(list(range(9)))
                ack_some(queue, 10)
        queue.send_batch(list(range(4)), **options)

    stage.every_step.append(send)
    return str(queue.name)


def consumer_of_short_lived_messages_dies(stage: Stage) -> str:
    return _consumer_dies(stage, stage.client.queue("quotes").create(), ttl=10)


def consumer_of_an_evicting_queue_dies(stage: Stage) -> str:
    return _consumer_dies(stage, stage.client.queue("positions").create(messages_max=10, overflow="drop_oldest"))


def batch_expires_without_a_consumer(stage: Stage) -> str:
    stage.client.queue("payouts").create(retention=600).send_batch(list(range(50)))
    return "payouts"


def backlog_shrinks_only_by_expiry(stage: Stage) -> str:
    queue = stage.client.queue("offers").create()
    for minutes in range(10, 50):
        queue.send(minutes, ttl=60 * minutes)
    queue.receive_batch(max_messages=1)[0].ack()
    return queue.name


def consumer_dies_during_a_batch(stage: Stage) -> str:
    queue = stage.client.queue("labels").create()
    queue.send_batch(list(range(100)))
    stage.every_step.append(lambda: stage.elapsed_s < 400 and ack_some(queue, 10))
    return queue.name


def backlog_grows_at_its_rate(stage: Stage) -> str:
    queue = stage.client.queue("faxes").create(rate={"messages": 2, "per": "1m"})
    queue.send_batch(list(range(70)))
    stage.every_step.append(lambda: (queue.send_batch([1, 2, 3]), ack_some(queue, 2)))
    return queue.name


def subscriber_hangs(stage: Stage) -> str:
    queue = stage.client.queue("listener").create(delete_unused_after=3600)
    queue.send_batch([1, 2])
    stage.held[queue.name] = queue.receive_batch(max_messages=1)
    return queue.name


def producer_keeps_a_temporary_queue_alive(stage: Stage) -> str:
    queue = stage.client.queue("uploads").create(delete_unused_after=400)
    stage.every_step.append(lambda: queue.send("file"))
    return queue.name


def ack_some(queue: Any, count: int) -> None:
    for message in queue.receive_batch(max_messages=count, wait=0):
        message.ack()


def every_attempt_fails(stage: Stage) -> str:
    stage.app.tasks["notify_shop"].enqueue(12)
    return "shop"


def no_worker_knows_the_task(stage: Stage) -> str:
    """As a worker does, the consumer hands the job back with a short delay."""
    queue = stage.client.queue("thumbnails").create()
    queue.send({"task": "added_in_the_next_release", "arguments": {}})

    def hand_back() -> None:
        for message in queue.receive_batch(wait=0):
            message.release("unknown task", delay=30)

    stage.every_step.append(hand_back)
    return queue.name


def consumer_crashes_on_a_message(stage: Stage) -> str:
    """The message is always leased when it is inspected, but never for long."""
    queue = stage.client.queue("scans").create(attempts_max=50)
    queue.send("too large")
    stage.every_step.append(lambda: stage.client.request("POST", "/v1/queues/scans/receive", {}))
    return queue.name


def long_job_keeps_failing(stage: Stage) -> str:
    """Each attempt takes one step, which is far less than the queue allows for an attempt."""
    queue = stage.client.queue("renders").create(attempts_max=50, lease_warning=7200)
    queue.send("scene")

    def fail_and_start_again() -> None:
        for message in stage.held.get(queue.name, ()):
            message.nack("out of memory", delay=0)
        stage.held[queue.name] = queue.receive_batch()

    stage.every_step.append(fail_and_start_again)
    return queue.name


def work_queue_with_an_expiry_has_no_consumer(stage: Stage) -> str:
    stage.client.queue("invoices").create(delete_unused_after=7 * 86_400).send("invoice")
    return "invoices"


def nightly_queue_was_not_drained(stage: Stage) -> str:
    """Here a night is ten minutes. The setting also shows that a queue which deletes itself holds work."""
    stage.client.queue("statements").create(age_warning=600, delete_unused_after=86_400).send("statement")
    return "statements"


def backlog_in_last_queue(stage: Stage, earlier: int = 509) -> str:
    for number in range(earlier):
        stage.client.queue(f"tenant-{number:03}").create()
    stage.client.queue("webhooks").create().send_batch([{"event": number} for number in range(1000)])
    return "webhooks"


def poison_message(stage: Stage) -> str:
    queue = stage.client.queue("imports").create(backoff={"kind": "fixed", "base_ms": 30_000})
    queue.send({"amount": "twelve"})

    def consume() -> None:
        for message in queue.receive_batch(wait=0):
            with suppress(ValueError), message:
                int(message.body["amount"])

    stage.every_step.append(consume)
    return queue.name


def failed_tasks(stage: Stage) -> str:
    for number in range(3):
        stage.app.tasks["charge_card"].enqueue(number)
        stage.app.tasks["sync_crm"].enqueue(number)
    stage.wait_for("payments", dead=6)
    return "payments"


def failed_workflow(stage: Stage) -> str:
    tasks = stage.app.tasks
    stage.app.chain(tasks["fetch_rows"].bind(), tasks["render_report"].bind(), tasks["fetch_rows"].bind()).enqueue()
    stage.wait_for("reports", dead=1)
    return "reports"


def self_deleting_work_queue_loses_everything(stage: Stage) -> str:
    """Its name ends with a UUID, as that of Celery's reply queue does."""
    queue = stage.client.queue(f"jobs-{uuid4()}").create(delete_unused_after=86_400)
    stage.every_step.append(lambda: queue.send("job", ttl=10))
    return queue.name


def celery_retries(stage: Stage, name: str, *, times: float, first: int = 1) -> str:
    """Do what a worker would do with a task that fails `times` times, and retries after a minute."""
    app = Celery(name, broker=stage.client.url.replace("http", "trimaran"), set_as_current=False)
    stage.exits.callback(app.close)
    task_id = app.send_task("sync", queue=name).id
    queue = stage.client.queue(name, bytes)
    retries = itertools.count(first)

    def run_task() -> None:
        for message in queue.receive_batch(wait=0):
            message.ack()
            if (number := next(retries)) <= times:
                eta = datetime.fromtimestamp(time.time() + 60, UTC)
                app.send_task("sync", queue=name, task_id=task_id, retries=number, eta=eta)

    stage.every_step.append(run_task)
    return name


def celery_retries_forever(stage: Stage) -> str:
    """The task has a head start of ten retries, because a stage delivers only one in each step."""
    return celery_retries(stage, "syncs", times=math.inf, first=11)
