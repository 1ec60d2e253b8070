"""Old leases, skipping schedules and lost messages are reported, unless they are intended."""

import urllib.request

import pytest

from tests.monitoring import healthy, incidents
from trimaran.cli.main import run
from trimaran.storage.queries.stuck import WINDOW
from trimaran.tasks import App, RetryLater
from trimaran.testing import InMemoryCluster

MINUTE = 60


@pytest.fixture
def stage():
    with incidents.staging() as opened:
        yield opened


def test_hung_task_fails_doctor_until_it_is_intended_or_ends(stage):
    incidents.hung_periodic_task(stage)
    stage.advance(10 * MINUTE)
    assert not stage.problems()
    stage.advance(7 * MINUTE)
    assert stage.problems().keys() == {("billing", "lease-old"), ("billing", "schedule-skipping")}
    assert "trimaran_schedule_failing{" not in stage.scrape()
    url = stage.client.url
    assert run(["doctor", "--url", url]) == 1
    with urllib.request.urlopen(f"{url}/console/schedules") as response:
        assert b">message " in response.read()
    assert run(["queues", "set", "billing", "lease_warning_ms=1h", "--url", url]) == 0
    stage.client.queue("billing").create(lease=40)
    assert not stage.problems()
    stage.client.queue("billing").create(lease_warning=0)
    stage.may_send_invoices.set()
    stage.wait_for("billing", backlog=0)
    assert not stage.problems()


def test_old_lease_is_found_among_many_new_ones_whose_consumers_are_only_slow(stage):
    queue = stage.client.queue("q").create()
    for number in range(3 * WINDOW):
        queue.send(number, delay=86_400 if number < WINDOW else 0)
    stage.client.request("POST", "/v1/queues/q/receive", {"max": 1, "lease_ms": 3_600_000, "consumer": "worker-7"})
    stage.advance(16 * MINUTE)
    stage.held["q"] = queue.receive_batch(max_messages=WINDOW + 1)
    problems = stage.problems()
    assert problems["q", "lease-old"]["what"] == f"Message {WINDOW + 1} of q is still held by worker-7"
    assert "Start more consumers" in problems["q", "queue-waits"]["remedy"]


def test_losses_by_retention_are_reported_while_nothing_is_acked(stage):
    queue = stage.client.queue("q").create(retention=MINUTE)
    queue.send_batch([1, 2])
    stage.advance(2 * MINUTE)
    assert "lost 2 " in stage.problems()["q", "messages-lost"]["what"]
    queue.send(3)
    queue.receive_batch()[0].ack()
    for minutes, is_reported in ((10, False), (10, True), (45, False)):
        stage.advance(minutes * MINUTE, 5 * MINUTE)
        assert bool(stage.problems()) == is_reported


def test_progress_and_requested_losses_are_notes_in_every_view(stage):
    client = stage.client
    client.queue("source").create(dead_letter_queue="dead")
    dead = client.queue("dead").create(messages_max=1, overflow="drop_oldest")
    stage.every_step.append(lambda: (dead.send(1), dead.send(2), incidents.ack_some(dead, 1)))
    for start in (healthy.batch_in_progress, healthy.code_that_expires_unused, healthy.subscriber_that_has_gone):
        start(stage)
    stage.advance(20 * MINUTE, 2 * MINUTE)
    assert {(each["queue"], each["code"]) for each in client.request("GET", "/v1/problems")["problems"]} == {
        ("rows", "backlog-expected"),
        ("watcher", "backlog-expected"),
        ("codes", "losses-expected"),
        ("dead", "losses-expected"),
    }
    assert run(["doctor", "--url", client.url]) == 0
    assert "trimaran_problem_seconds{" not in stage.scrape()
    with urllib.request.urlopen(f"{client.url}/console/queues/rows") as page:
        assert page.read().count(b"are waiting in rows") == 1
    client.queue("rows").pause()
    client.queue("watcher").create(age_warning=10 * MINUTE)
    assert stage.problems().keys() == {("rows", "queue-waits"), ("watcher", "queue-waits")}


def test_loss_warning_can_still_be_declared_but_silences_nothing(stage):
    declared = {"retention_ms": 60_000, "loss_warning": False}
    response = stage.client.request("PUT", "/v1/queues/q", declared)
    assert declared.items() <= response["settings"].items()
    assert "loss_warning" in response["warnings"][0]
    stage.client.queue("q").send(1)
    stage.advance(2 * MINUTE)
    assert stage.problems().keys() == {("q", "messages-lost")}


def test_intended_waits_and_losses_are_silent(stage):
    client = stage.client
    client.queue("samples").create(retention=5 * 86_400).send(1, ttl=MINUTE)
    client.queue("events").create(retention=MINUTE, delete_unused_after=3600).send(1)
    client.queue("eta").create().send(1, delay=3600)
    client.queue("dead").create(retention=MINUTE)
    for name, target in (("moves", "dead"), ("keeps", None)):
        queue = client.queue(name).create(attempts_max=1, retention=MINUTE, dead_letter_queue=target)
        queue.send(1)
        queue.receive_batch()[0].nack()
    client.queue("uploads").create(lease=3600).send(1)
    stage.held["uploads"] = client.queue("uploads").receive_batch()
    client.queue("paused").create(paused=True)
    for name, message in (("paused", {}), ("eta", {"delay_ms": 3_600_000})):
        plan = {"queue": name, "every_ms": 60_000, "overlap": "skip", "message": {"body": "x", **message}}
        client.request("PUT", f"/v1/schedules/{name}", plan)
    client.queue("recreated").create(retention=MINUTE).send(1)
    stage.advance(20 * MINUTE)
    client.queue("recreated").delete()
    client.queue("recreated").create()
    assert stage.problems().keys() == {("paused", "queue-waits")}


@pytest.mark.parametrize(
    ("timeout", "given", "expected_s"), [(60, {}, 0), (7200, {}, 7260), (7200, {"lease_warning": 600}, 600)]
)
def test_long_task_timeout_raises_the_lease_warning(timeout, given, expected_s):
    app = App(queues={"q": given})

    @app.task(name="encode", queue="q", timeout=timeout)
    async def encode() -> None:
        pass

    with InMemoryCluster(app, worker=False) as client:
        assert client.queue("q").info()["settings"]["lease_warning_ms"] == 1000 * expected_s


async def test_worker_keeps_a_shorter_lease_warning_and_says_how_to_raise_it(caplog):
    app = App()

    @app.task(name="encode", queue="q", timeout=7200)
    async def encode() -> None:
        pass

    async with InMemoryCluster() as client:
        await app.create_queue(queue := await client.queue("q", str).create(lease_warning=1060))
        assert (await queue.info())["settings"]["lease_warning_ms"] == 1_060_000
    assert "trimaran queues set q lease_warning=7260s" in caplog.text


def test_overflow_during_the_first_job_is_not_reported(stage):
    queue = stage.client.queue("q").create(messages_max=2, overflow="drop_oldest")
    queue.send(0)
    stage.held["q"] = queue.receive_batch()
    for number in range(3):
        queue.send(number)
    assert (queue.info()["counts"]["dropped"], stage.problems()) == (2, {})


def lose_and_ack(queue, *, lost, acked):
    """`queue` holds one message, and drops the oldest."""
    for number in range(lost + 1):
        queue.send(number)
    for number in range(acked):
        queue.receive_batch()[0].ack()
        queue.send(number)
    queue.receive_batch()[0].ack()


@pytest.mark.parametrize(
    ("losses_at", "lost", "acked", "reported_at"),
    [
        pytest.param([0], 1, 1, [], id="one loss"),
        pytest.param([0, 10], 1, 1, [], id="losses for ten minutes"),
        pytest.param([0, 20, 40], 1, 1, [], id="rare losses"),
        pytest.param([0, 10, 20], 1, 5, [20, 30], id="losses that continue among many acks"),
        pytest.param([0, 30], 9, 20, [], id="a few losses that recur"),
        pytest.param([0, 30], 10, 20, [30, 40], id="bursts that recur among more acks"),
        pytest.param([0], 5, 1, [], id="one burst with few acks"),
    ],
)
def test_evictions_are_reported_if_they_continue(stage, losses_at, lost, acked, reported_at):
    queue = stage.client.queue("q").create(messages_max=1, overflow="drop_oldest")
    reported = []
    for minute in range(0, 80, 10):
        if minute in losses_at:
            lose_and_ack(queue, lost=lost, acked=acked)
        if ("q", "messages-lost") in stage.problems():
            reported.append(minute)
        # The extra second keeps the samples off the limit of an hour, where the two clocks can disagree.
        stage.step(10 * MINUTE + 1)
    assert reported == reported_at


def test_throttle_is_a_note_unless_throttles_never_cease(stage):
    queue = stage.client.queue("q").create()
    queue.send_batch([1, 2])

    def throttle_for_an_hour():
        with queue.receive_batch(max_messages=1)[0]:
            raise RetryLater(3600, whole_queue=True)
        stage.advance(50 * MINUTE, 25 * MINUTE)

    throttle_for_an_hour()
    assert [each["code"] for each in stage.client.request("GET", "/v1/problems")["problems"]] == ["queue-throttled"]
    assert "trimaran_problem_seconds{" not in stage.scrape()
    stage.advance(11 * MINUTE, 11 * MINUTE)
    throttle_for_an_hour()
    assert "it is throttled until" in stage.problems()["q", "queue-waits"]["what"]
