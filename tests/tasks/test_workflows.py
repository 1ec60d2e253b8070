"""Chains and groups: results, nesting, failures, and exactly one enqueue of each step whatever request fails."""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import date
from types import SimpleNamespace

import pytest

from tests.waiting import eventually
from trimaran import AccessDenied, Conflict, NotFound, TooLarge, Unavailable
from trimaran.client.nodes import Nodes
from trimaran.tasks import PREVIOUS, App, DeadLetter, TaskFailed, current_task
from trimaran.tasks.signature import read_body
from trimaran.tasks.workflows.fallback import planner, steps
from trimaran.tasks.workflows.fallback.messages import CONTINUATION, PARK_MIN_S
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


def shop(**settings):
    """Return an application with a few tasks. `runs` lists every run, and `broken` the values that fail."""
    app, runs, broken = App(queues={"tasks": settings}), [], set()

    @app.task
    async def same(value):
        runs.append(("same", current_task().id))
        if isinstance(value, int) and value in broken:
            raise DeadLetter(f"{value} is broken")
        return value

    @app.task(queue="maths")
    async def add(one: int, other: int) -> int:
        runs.append(("add", current_task().id))
        return one + other

    @app.task
    def total(numbers: list[int]) -> int:
        runs.append(("total", current_task().id))
        return sum(numbers)

    @app.task
    async def text(size: int) -> str:
        return "x" * size

    return app, SimpleNamespace(same=same, add=add, total=total, text=text, runs=runs, broken=broken)


async def assert_cleans_up(client):
    for _ in range(3):
        await client.advance_time(24 * 3600)
        await client.run_until_idle()
    assert [await client.queue(name).peek() for name in ("tasks", "maths")] == [[], []]


def test_chain_passes_each_result_to_the_next_step(has_record):
    app, t = shop()

    @app.task
    def day(number: int) -> date:
        return date(2030, 1, number)

    with InMemoryCluster(app) as client:
        last = t.same.using(delay=3600, attributes={"raw": b"\xff"}).bind(PREVIOUS)
        job = app.chain(t.text.bind(1), t.add.bind(1, 2), t.add.bind(10, other=PREVIOUS), day).then(last).enqueue()
        client.run_until_idle()
        assert job.status() == "running"
        with pytest.raises(TimeoutError):
            job.result(timeout=0)
        client.advance_time(3600)
        assert job.result(timeout=20) == app.workflow(job.id).result(timeout=0) == date(2030, 1, 13)
        assert job.status() == "succeeded"
        (last_job,) = client.enqueued(t.same)
        assert (last_job.arguments, last_job.attributes) == ({"value": date(2030, 1, 13)}, {"raw": b"\xff"})


@pytest.mark.extended
async def test_large_group_calls_back_once_with_the_results_in_order(has_record):
    """With a record, it needs several uploads and pages of results. Without one, it needs several branches."""
    size = 1000 if has_record else 2 * planner.BRANCHES_MAX + 1
    app, t = shop()
    async with InMemoryCluster(app) as client:
        job = await app.group(t.add.bind(number, 0) for number in range(size)).then(t.same).aenqueue()
        assert await job.result(timeout=200) == list(range(size))
        assert Counter(name for name, _ in t.runs) == Counter(add=size, same=1)
        await assert_cleans_up(client)


@pytest.mark.parametrize("size", [0, 1, 10])
async def test_group_calls_back_once_with_the_results_in_order(size, monkeypatch, has_record):
    monkeypatch.setattr(planner, "BRANCHES_MAX", 3)
    app, t = shop()
    async with InMemoryCluster(app) as client:
        group = app.group(t.add.bind(number, 0) for number in range(size))
        job = await group.then(t.same).aenqueue()
        assert await job.result(timeout=200) == list(range(size))
        assert Counter(name for name, _ in t.runs) == Counter(add=size, same=1)
        assert await (await group.aenqueue()).result(timeout=200) == list(range(size))
        await assert_cleans_up(client)


async def test_group_calls_back_once_if_all_arrivals_are_handled_at_the_same_time(monkeypatch, without_record):
    app, t = shop()
    arrive, barrier = steps._arrive, asyncio.Barrier(3)

    async def together(*arguments):
        await barrier.wait()
        await arrive(*arguments)

    monkeypatch.setattr(steps, "_arrive", together)
    async with InMemoryCluster(app) as client:
        job = await app.group([t.same.bind(1)] * 3).then(t.total).aenqueue()
        await client.run_until_idle()
        assert (await job.result(timeout=0), len(await client.enqueued(t.total))) == (3, 1)


async def test_group_calls_back_once_if_an_arrival_is_redriven_while_it_completes(monkeypatch, without_record):
    app, t = shop(dead_letter_queue="dead")
    arrive, commit, failed, completing = steps._arrive, steps.commit, [], []

    async def after_a_redrive(message, *arguments, **options):
        if not message.group.endswith("/start"):
            completing.append(message.id)
            if len(completing) == 1:  # The continuation gets the highest id, and completes the group first.
                await client.advance_time(PARK_MIN_S)
                await eventually(is_completed, "the callback has run")
        await commit(message, *arguments, **options)

    async def is_completed():
        await client.queue("dead").redrive()
        return any(name == "total" for name, _ in t.runs)

    async def fail_once(app, message, arrival):
        if arrival.slot.index == CONTINUATION and not failed:
            failed.append(message.id)
            raise DeadLetter("injected")
        await arrive(app, message, arrival)

    monkeypatch.setattr(steps, "commit", after_a_redrive)
    monkeypatch.setattr(steps, "_arrive", fail_once)
    async with InMemoryCluster(app) as client:
        await client.queue("dead").create()
        job = await app.group([t.same.bind(1)]).then(t.total).aenqueue()
        await client.run_until_idle()
        assert (len(set(completing)), len(await client.enqueued(t.total))) == (2, 1)
        assert await job.result(timeout=0) == 1
        await assert_cleans_up(client)


async def test_workflows_nest(has_record):
    app, t = shop()
    inner = app.group([t.add.bind(PREVIOUS, 1), t.add.bind(PREVIOUS, 2)]).then(t.total)
    both = app.group([app.chain(t.total, t.same), t.same, app.chain(app.group([]), app.group([]))])
    workflow = app.chain(t.same.bind(5), app.group([t.same, app.chain(t.add.bind(PREVIOUS, 5), inner)]), both)
    async with InMemoryCluster(app) as client:
        assert await (await workflow.aenqueue()).result(timeout=20) == [28, [5, 23], []]
        await assert_cleans_up(client)


@pytest.mark.parametrize("dead_letter_queue", [None, "dead"])
async def test_group_waits_for_a_dead_member_until_it_is_redriven(dead_letter_queue, has_record):
    app, t = shop(dead_letter_queue=dead_letter_queue)
    t.broken.add(2)
    async with InMemoryCluster(app) as client:
        await client.queue("dead").create()
        members = [t.same.bind(1), app.chain(t.same.bind(2), t.same), t.same.bind(3)]
        job = await app.group(members).then(t.total).aenqueue()
        place = (has_record and dead_letter_queue) or "tasks"
        with pytest.raises(TaskFailed, match=rf"job \d+ of {place}: 2 is broken"):
            await job.result(timeout=20)
        await client.run_until_idle(delayed=True)
        assert await job.status() == "failed"
        for _ in range(3):  # Longer than results are stored.
            await client.advance_time(2 * 24 * 3600)
            await client.run_until_idle()
        assert await client.enqueued(t.total) == []
        t.broken.clear()
        assert await client.queue(dead_letter_queue or "tasks").redrive() == 1
        assert await app.aworkflow(job.id).result(timeout=20) == 6
        await assert_cleans_up(client)
        assert await job.status() == "unknown"


@pytest.mark.parametrize(
    "settings",
    [{"fifo": True}, {"dedup_window": 60, "dedup_by": "content"}, {"concurrency_max": 1, "history": 3600}],
    ids=lambda settings: next(iter(settings)),
)
async def test_group_completes_in_a_queue_with_special_settings(settings, has_record):
    app, t = shop(**settings)
    one = t.same.using(group="a").bind(1)
    async with InMemoryCluster(app) as client:
        job = await app.group([one, one, one]).then(t.total.using(group="a").bind(PREVIOUS)).aenqueue()
        assert await job.result(timeout=20) == 3
        await assert_cleans_up(client)


@pytest.mark.extended
async def test_large_results_are_passed_on_or_end_the_workflow_once(without_record):
    app, t = shop()
    length = app.task(name="length")(lambda value: len(value))
    large = app.group([t.text.bind(400_000)] * 3)
    async with InMemoryCluster(app) as client:
        assert await (await app.chain(t.text.bind(500_000), length).aenqueue()).result(timeout=20) == 500_000
        assert await (await large.then(t.same.bind("unused")).aenqueue()).result(timeout=20) == "unused"
        for workflow, status, reason in (
            (app.chain(t.text.bind(2_000_000), length), "failed", "cannot continue: .*exceed the limit"),
            (large.then(length), "failed", "cannot continue, because its next message was rejected"),
            (large, "succeeded", "its result cannot be stored"),
            (app.group([t.text.bind(30_000)] * 3), "succeeded", "its result cannot be stored"),
        ):
            job = await workflow.aenqueue()
            with pytest.raises(TaskFailed, match=reason):
                await job.result(timeout=20)
            assert await job.status() == status
        assert (await client.queue("tasks").info())["dead"] == 2


async def test_step_can_be_a_task_with_options(has_record):
    app, t = shop()
    where = app.task(name="where")(lambda: current_task().queue).using(queue="maths")
    urgent = t.same.using(priority=9)
    async with InMemoryCluster(app):
        job = await app.chain(where, urgent, app.group([urgent, where])).then(urgent).aenqueue()
        assert await job.result(timeout=20) == ["maths", "maths"]


async def test_cancel_removes_every_message_of_a_workflow(has_record):
    app, t = shop()
    async with InMemoryCluster(app) as client:
        job = await app.group([t.same.bind(1), t.add.using(delay=60).bind(1, 1)]).then(t.total).aenqueue()
        await client.run_until_idle()
        await job.cancel()
        assert await job.status() == "cancelled"
        await assert_cleans_up(client)
    assert [name for name, _ in t.runs] == ["same"]


@pytest.mark.extended
def test_invalid_workflow_raises_and_enqueues_nothing():
    app, t = shop()
    with InMemoryCluster(app, worker=False) as client:
        for build, error, message in (
            (app.chain, ValueError, "at least one step"),
            (lambda: app.chain(t.same), TypeError, "first step"),
            (lambda: app.chain([t.same]), TypeError, "a step is a task"),
            (lambda: app.chain(t.same.bind(1), t.add), TypeError, "other"),
            (lambda: app.chain(t.same.bind(1), t.add.bind(PREVIOUS, "2")), TypeError, "argument other"),
            (lambda: app.chain(t.same.using(key="a", unique=True).bind(1)), TypeError, "option key"),
            (lambda: app.chain(t.same.bind(1), t.same.using(dealy=1).bind(1)), TypeError, "option dealy"),
            (lambda: app.group([t.same.bind("x" * size) for size in (600_000, 2**20)]), TooLarge, None),
            (lambda: app.workflow("no id"), ValueError, "not the id of a workflow"),
        ):
            with pytest.raises(error, match=message):
                build().enqueue()
        assert client.queue("tasks").peek() == []


async def test_step_is_not_a_valid_call_for_a_worker_without_workflows(has_record):
    app, t = shop()
    async with InMemoryCluster(app, worker=False) as client:
        await app.chain(t.same.bind(1), t.same).aenqueue()
        (message,) = await client.queue("tasks").peek()
    with pytest.raises(ValueError, match="no such parameter"):
        t.same.signature.read(read_body(message["body"]))


def is_completion(path, document):
    return path.endswith("/complete") or (path == "/v1/transactions" and document["acks"])


TRANSITIONS = {True: 6, False: 8}
"""The least number of requests that complete a message in `run_with_faults`, with and without a record."""


async def run_with_faults(monkeypatch, choose_fault):
    """Run a workflow, and let `choose_fault(number)` disturb each of the workers' transactions.

    Returns the number of transactions. Every step must have had one message, and nothing may be left behind.
    """
    app, t = shop(attempts_max=0)
    app.queues["maths"] = {"attempts_max": 0}
    members = [t.add.bind(PREVIOUS, 1), app.chain(t.same, t.add.bind(PREVIOUS, 2))]
    workflow = app.chain(t.same.bind(1), app.group(members), t.total, t.same)
    request, count, stalled = Nodes.request, 0, []

    async def faulty(nodes, method, path, document=None, **options):
        nonlocal count
        if not is_completion(path, document):
            return await request(nodes, method, path, document, **options)
        count += 1
        match fault := choose_fault(count):
            case "worker dies before" | "request is lost":
                pass
            case "worker dies after" | "outage after":
                await request(nodes, method, path, document, **options)
            case "worker stalls":  # Its transaction arrives after the message was given to another worker.
                stalled.append((path, document))
            case _:
                return await request(nodes, method, path, document, **options)
        if fault.startswith("worker"):  # A step would retry after `Unavailable`, which a dead worker cannot.
            raise RuntimeError("injected")
        raise Unavailable("injected", "unknown")

    async with InMemoryCluster(app) as client:
        with monkeypatch.context() as patch:
            patch.setattr(Nodes, "request", faulty)
            job = await workflow.aenqueue()
            while await job.status() == "running":
                await eventually_stuck(client)
                await client.node.shard.advance_time(60, renewed=())  # The leases of the dead workers expire.
                while stalled:
                    with suppress(Conflict):
                        await request(client.nodes, "POST", *stalled.pop())
        assert await job.result(timeout=0) == 5
        await assert_cleans_up(client)
    assert Counter(name for name, _ in set(t.runs)) == Counter(same=3, add=2, total=1)
    return count


async def eventually_stuck(client):
    """Wait until the worker has nothing to do, apart from the messages whose leases a fault has abandoned."""

    async def is_stuck():
        queues = (await client.request("GET", "/v1/queues"))["queues"]
        worker = client._harness._running.worker
        is_busy = worker.has_running_tasks or worker._prefetcher.fetched  # A redelivered job is checked first.
        return not any(queue["ready"] for queue in queues) and not is_busy

    await eventually(is_stuck, "the worker is idle")


FAULTS = ["worker dies before", "worker dies after", "worker stalls", "request is lost", "outage after"]


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS)
async def test_each_step_is_enqueued_once_if_every_transition_fails_once(fault, monkeypatch, has_record):
    count = await run_with_faults(
        monkeypatch, lambda number: fault if number % 2 or fault == "worker dies after" else None
    )
    assert count >= TRANSITIONS[has_record]


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS[:3])  # The others only repeat a request, which the test above covers.
@pytest.mark.parametrize(
    ("has_record", "position"),
    [(kind, 1 + each) for kind, count in TRANSITIONS.items() for each in range(count)],
    indirect=["has_record"],
)
async def test_each_step_is_enqueued_once_if_one_transition_fails(fault, position, monkeypatch, has_record):
    assert await run_with_faults(monkeypatch, lambda number: fault if number == position else None) >= position


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
async def test_each_step_is_enqueued_once_under_random_faults(seed, monkeypatch, has_record):
    rng = random.Random(seed)
    assert await run_with_faults(monkeypatch, lambda number: rng.choice([*FAULTS, None])) >= TRANSITIONS[has_record]


@dataclass
class Boat:
    launched: date


async def test_result_of_a_renamed_task_is_decoded_by_the_hint_that_receives_it(has_record):
    app, t = shop()
    boat = Boat(date(2030, 1, 1))

    @app.task
    def build() -> Boat:
        return boat

    @app.task
    def one(value: Boat) -> str:
        return repr(value)

    @app.task
    def several(*values: list[Boat | TaskFailed] | None) -> str:
        return repr(values)

    async with InMemoryCluster(app, worker=False) as client:
        finished = await app.chain(build).aenqueue()
        chained = await app.chain(build, one.using(delay=60)).aenqueue()
        grouped = await app.group([build, t.add.bind(3, 4)]).then(several.using(delay=60)).aenqueue()
        await client.run_until_idle()
        del app.tasks["build"]
        await client.advance_time(60)
        await client.run_until_idle()
        assert [await job.result(0) for job in (chained, grouped)] == [repr(boat), repr(([boat, 7],))]
        assert list((await finished.result(0)).values()) == ["2030-01-01"]


async def test_step_that_middleware_acks_has_the_result_none(has_record, caplog):
    app, t = shop()

    async def skip(call, call_next):
        if call.message is not None and call.arguments.get("value") == "skipped":
            return await call.message.ack()
        return await call_next()

    app.middleware.append(skip)
    async with InMemoryCluster(app):
        job = await app.group([t.same.bind("skipped"), t.same.bind(1)]).then(t.same).aenqueue()
        assert await job.result(20) == [None, 1]
    assert "lease was lost" not in caplog.text


async def test_previous_result_can_be_an_item_of_variadic_arguments(has_record):
    app, t = shop()

    @app.task
    def collect(*numbers: int, **named: int) -> list[object]:
        return [list(numbers), named]

    async with InMemoryCluster(app, worker=False) as client:
        steps = [collect, collect.bind(PREVIOUS, 1, PREVIOUS, 2), collect.bind(a=1, b=PREVIOUS)]
        job = await app.chain(t.same.bind(7), app.group(steps)).aenqueue()
        await client.run_until_idle()
        assert await job.result(0) == [[[7], {}], [[7, 1, 7, 2], {}], [[], {"a": 1, "b": 7}]]
        assert {"numbers": [7, 1, 7, 2]} in [each.arguments for each in await client.enqueued(collect)]
        with pytest.raises(TypeError, match="PREVIOUS can only be a whole argument"):
            await app.chain(t.same.bind(7), t.same.bind([PREVIOUS])).aenqueue()


@pytest.mark.parametrize("options", [{}, {"workflow_fallback": True}], ids=["default", "fallback"])
async def test_workflow_that_the_cluster_cannot_store_is_refused_unless_the_fallback_is_chosen(options):
    app = App(**options)
    step = app.task(name="step")(lambda: None)
    workflow = app.chain(step.bind(), step.using(queue="private").bind())
    async with InMemoryCluster(app, worker=False, grants=["manager:tasks"]) as client:
        with nullcontext() if options else pytest.raises(AccessDenied, match="allow this access key"):
            await workflow.aenqueue()
        assert len(await client.queue("tasks").peek()) == len(options)


async def test_workflow_with_an_id_of_its_sender_has_a_handle():
    app = App()
    async with InMemoryCluster(app, worker=False) as client:
        images = await client.queue("images").create()
        for name in ("w7", "order-1234560b0c-for-ann"):
            job = app.aworkflow(f"{name}:images")
            await job.cancel()
            await client.request("POST", f"{images.path}/workflows/{name}", {"nodes": [{"message": {"body": ""}}]})
            assert await job.status() == "running"
            (message,) = await images.receive_batch()
            await client.request("POST", f"{images.path}/complete", {"receipt": message.receipt, "result": "resized"})
            with pytest.raises(TaskFailed, match="not a task's"):
                await job.result(0)


async def test_step_result_is_not_readable_as_that_of_another_task(has_record):
    app, t = shop()
    async with InMemoryCluster(app) as client:
        await (await app.chain(t.text.bind(2), t.same).aenqueue()).result(20)
        (step,) = await client.enqueued(t.text)
        assert await t.text.ajob(step.id).result(0) == "xx"
        with pytest.raises(NotFound):
            await t.same.ajob(step.id).result(0)
