"""Tasks on an in-memory cluster: arguments, results, retries, cancellation, schedules, middleware and tracing."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import AsyncMock

import pydantic
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.processes.nodes import free_ports
from tests.waiting import eventually
from trimaran import AccessDenied, DeadLetter, Full, RetryLater
from trimaran.client import leases
from trimaran.tasks import App, Call, TaskFailed, Worker, current_task, execution
from trimaran.testing import AsyncTestClient, InMemoryCluster

pytestmark = pytest.mark.slow

MINUTES = 10 * 60


@dataclass
class Order:
    item: str
    due: datetime | None = None


class Mail(pydantic.BaseModel):
    to: str


def app_with_one_retry() -> App:
    """Return an application that retries a failed task once, without backoff."""
    return App(queues={"tasks": {"attempts_max": 2, "backoff": {"base_ms": 0}}})


async def test_arguments_and_result_keep_their_types() -> None:
    app = App()

    @app.task
    async def ship(order: Order, *boxes: int, mail: Mail, **more: Order) -> Order:
        assert (type(order), type(mail), type(more["spare"])) == (Order, Mail, Order)
        return Order(f"{order.item} in {sum(boxes)} for {mail.to}", order.due)

    @app.task
    def add(one: int, other: int = 1) -> int:
        return one + other

    due = datetime(2030, 1, 31, 8)
    assert add(1) == 2
    async with InMemoryCluster(app):
        job = await ship.aenqueue(Order("oar", due), 1, 2, mail=Mail(to="Ann"), spare=Order("mast"))
        assert await job.result(timeout=10) == Order("oar in 3 for Ann", due)
        assert await (await add.aenqueue(2, other=3)).result(timeout=10) == 5
        assert await add.ajob(job.id + 1).result(timeout=10) == 5
        with pytest.raises(TypeError):
            await add.aenqueue(1, 2, 3)  # type: ignore[call-arg]
        with pytest.raises(TypeError, match="is not JSON serializable"):
            await add.aenqueue(object())  # type: ignore[arg-type]


def test_blocking_enqueue_and_result() -> None:
    app = App()

    @app.task(queue="reminders")
    async def remind(whom: str) -> str:
        return f"{whom} was reminded"

    with InMemoryCluster(app) as client:
        job = remind.using(delay=timedelta(days=1), key="7").enqueue("Ann")
        assert [reason["code"] for reason in job.why()] == ["delayed"]
        with pytest.raises(TimeoutError):
            job.result(timeout=0)
        client.advance_time(timedelta(days=1))
        assert job.result(timeout=10) == "Ann was reminded"


async def test_failed_task_is_retried_and_then_raises_task_failed() -> None:
    app, tries = app_with_one_retry(), list[int]()

    @app.task
    async def fail(times: int) -> str:
        tries.append(current_task().attempt)
        if current_task().attempt <= times:
            raise ValueError("no wind")
        return "wind"

    async with InMemoryCluster(app):
        assert await (await fail.aenqueue(1)).result(timeout=10) == "wind"
        with pytest.raises(TaskFailed, match=r"fail: ValueError\('no wind'\)"):
            await (await fail.aenqueue(2)).result(timeout=10)
    assert tries == [1, 2, 1, 2]


async def test_dead_letter_skips_retries_and_retry_later_counts_no_attempt() -> None:
    app, attempts = app_with_one_retry(), list[int]()

    @app.task
    async def wait(times: int) -> None:
        attempts.append(current_task().attempt)
        if len(attempts) < times:
            raise RetryLater(5)
        if times == 0:
            raise DeadLetter("no such customer")

    async with InMemoryCluster(app) as client:
        with pytest.raises(TaskFailed, match="no such customer"):
            await (await wait.aenqueue(0)).result(timeout=10)
        attempts.clear()
        job = await wait.aenqueue(4)
        for so_far in (1, 2, 3):
            await eventually(lambda so_far=so_far: len(attempts) == so_far)  # type: ignore[misc]
            await until_delayed(client)
            await client.advance_time(5)
        await job.result(timeout=10)
    assert attempts == [1, 1, 1, 1]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(
    ("do", "reason"),
    [
        (lambda: object(), "its result cannot be stored: .*not JSON serializable"),
        (lambda: "x" * 70_000, "its result cannot be stored: .*65500"),
        (lambda: (each for each in "ab"), "returned a generator"),
        (lambda: next(iter(())), "StopIteration"),
        (lambda: sys.exit(3), r"sys.exit\(3\)"),
        (lambda: int("\udce9"), "invalid literal"),
    ],
)
async def test_misbehaving_task_fails_without_stopping_the_worker(
    do: Callable[[], Any], reason: str, is_async: bool
) -> None:
    app, runs = app_with_one_retry(), list[str]()

    async def coroutine() -> Any:
        runs.append("")
        return do()

    def function() -> Any:
        runs.append("")
        return do()

    bad = app.task(coroutine if is_async else function)

    @app.task
    async def good() -> str:
        return "fine"

    async with InMemoryCluster(app):
        with pytest.raises(TaskFailed, match=reason):
            await (await bad.aenqueue()).result(timeout=10)
        assert await (await good.aenqueue()).result(timeout=10) == "fine"
    assert len(runs) == (1 if "cannot be stored" in reason or "generator" in reason else 2), (
        "what is done is not done again"
    )


async def test_invalid_call_is_dead_lettered_without_stopping_the_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "DEPLOYMENT_S", -MINUTES)
    app = app_with_one_retry()

    @app.task
    async def good(number: int) -> int:
        return number

    async with InMemoryCluster(app) as client:
        queue = client.queue("tasks")
        await until_queue_exists(client)
        for body, reason in (
            ("nonsense", "JSON is malformed"),
            ('{"task": "good", "arguments": {"number": "x"}}', "invalid argument number for task good"),
            ('{"task": "good", "arguments": {"more": 1}}', "the function has no such parameter"),
            ('{"task": "good"}', "missing"),
        ):
            assert reason in (await queue.wait_for(await queue.send(body), timeout=10))["reason"]
        assert await (await good.aenqueue(7)).result(timeout=10) == 7


async def test_cancel_stops_a_coroutine_and_is_visible_to_a_function(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "RENEWAL_DIVISOR", 300)  # Extend leases on every tick.
    app, begun, ends = App(), asyncio.Event(), list[str]()
    seen, release = threading.Event(), threading.Event()

    @app.task
    async def sleep() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            ends.append("cancelled")

    @app.task
    def block() -> None:
        run = current_task()
        seen.set()
        release.wait(20)
        ends.append(f"is cancelled: {run.is_cancelled}")

    async with InMemoryCluster(app):
        jobs = [await sleep.aenqueue(), await block.aenqueue()]
        await begun.wait()
        await asyncio.to_thread(seen.wait)
        for job in jobs:
            await job.cancel()
            with pytest.raises(TaskFailed, match="the job was cancelled"):
                await job.result(timeout=10)
        await eventually(lambda: ends == ["cancelled"], timeout_s=10)
        release.set()
        await eventually(lambda: len(ends) == 2)
    assert ends[1] == "is cancelled: True"


async def test_progress_is_visible_while_the_task_runs() -> None:
    app, call_next = App(), asyncio.Event()

    @app.task
    async def render() -> str:
        for percent in range(51):
            current_task().progress({"percent": percent})
        await call_next.wait()
        return "done"

    async with InMemoryCluster(app):
        job = await render.aenqueue()

        async def half_way() -> bool:
            return await job.progress() == {"percent": 50}

        await eventually(half_way, "the last progress is known")
        call_next.set()
        assert await job.result(timeout=10) == "done"
        assert await job.progress() is None
    with pytest.raises(LookupError):
        current_task()


async def test_unique_and_idempotency_key_prevent_duplicate_jobs() -> None:
    app, call_next, runs = App(), asyncio.Event(), list[int]()

    @app.task
    async def refresh(number: int) -> None:
        runs.append(number)
        await call_next.wait()

    async with InMemoryCluster(app):
        jobs = [await refresh.using(key="feed 7", unique=True).aenqueue(number) for number in range(3)]
        assert len({job.id for job in jobs}) == 1
        call_next.set()
        await jobs[0].result(timeout=10)
        await (await refresh.using(key="feed 7", unique=True).aenqueue(3)).result(timeout=10)
        twice = [await refresh.using(idempotency_key="import").aenqueue(4) for _ in range(2)]
        assert twice[0].id == twice[1].id
        await twice[0].result(timeout=10)
    assert runs == [0, 3, 4]


async def test_periodic_task_runs_once_per_occurrence() -> None:
    app, runs = App(), list[datetime]()

    @app.task(cron="0 3 * * *", time_zone="Europe/Berlin")
    async def clean(days: int = 30) -> None:
        runs.append(datetime.now())

    async with InMemoryCluster(app) as client:
        await until_queue_exists(client)

        async def is_planned() -> bool:
            return bool((await client.request("GET", "/v1/schedules"))["schedules"])

        async def is_acked() -> bool:
            return (await client.request("GET", "/v1/queues/tasks"))["leased"] == 0

        await eventually(is_planned, "the worker has said when")
        for days in (1, 2):
            await client.advance_time(timedelta(days=1))
            await eventually(lambda days=days: len(runs) == days)  # type: ignore[misc]
            await eventually(is_acked, "the run is over: else its lease ends while the next day passes")
    with pytest.raises(TypeError):

        @app.task(every=60)
        async def needs(argument: int) -> None: ...


async def test_middleware_wraps_enqueuing_and_execution() -> None:
    events = list[str]()

    async def tenant(call: Call, call_next: Callable[[], Awaitable[Any]]) -> Any:
        if call.message is None:
            call.attributes["tenant"] = "a"
        events.append(f"{call.task.name} {'sent' if call.message is None else 'run'} for {call.attributes['tenant']}")
        return await call_next()

    async def twice(call: Call, call_next: Callable[[], Awaitable[Any]]) -> Any:
        return await call_next() if call.message is None else 2 * await call_next()

    app = App(middleware=[tenant, twice])

    @app.task
    def seven() -> int:
        return 7

    async with InMemoryCluster(app):
        assert await (await seven.aenqueue()).result(timeout=10) == 14
    assert events == ["seven sent for a", "seven run for a"]


async def until_delayed(client: AsyncTestClient) -> None:
    async def check() -> bool:
        return bool((await client.queue("tasks").info())["delayed"])

    await eventually(check, "it was handed back")


async def until_queue_exists(client: AsyncTestClient) -> None:
    async def check() -> bool:
        return bool((await client.request("GET", "/v1/queues"))["queues"])

    await eventually(check, "the worker has begun")


async def test_lease_expiry_reruns_the_task_and_keeps_the_last_result() -> None:
    app, call_next, attempts = App(), asyncio.Event(), list[int]()

    @app.task
    async def sleep() -> int:
        attempts.append(current_task().attempt)
        if len(attempts) == 1:
            await call_next.wait()
        return attempts[-1]

    async with InMemoryCluster(app) as client:
        job = await sleep.aenqueue()
        await eventually(lambda: len(attempts) == 1)
        await client.node.shard.advance_time(31, renewed=())  # As if the worker had failed to extend the lease.
        assert await job.result(timeout=10) == 2
        call_next.set()
        assert await job.result(timeout=10) == 2
    assert attempts == [1, 2]


async def test_enqueue_raises_full_until_the_queue_has_capacity() -> None:
    app, call_next = App(queues={"tasks": {"messages_max": 1}}), asyncio.Event()

    @app.task
    async def wait() -> int:
        await call_next.wait()
        return 1

    async with InMemoryCluster(app):
        job = await wait.aenqueue()
        with pytest.raises(Full):
            await wait.aenqueue()
        call_next.set()
        assert await job.result(timeout=10) == 1
        assert await (await wait.aenqueue()).result(timeout=10) == 1


async def test_deleted_queue_is_recreated() -> None:
    app = App()

    @app.task
    async def seven() -> int:
        return 7

    async with InMemoryCluster(app) as client:
        assert await (await seven.aenqueue()).result(timeout=10) == 7
        await client.queue("tasks").delete()
        assert await (await seven.aenqueue()).result(timeout=10) == 7


async def test_idempotent_send_ignores_a_changed_trace_context() -> None:
    parents = [f"00-{digit * 32}-{digit * 16}-01" for digit in "12"]
    async with InMemoryCluster() as client:
        queue = await client.queue("q").create()
        for parent in parents:
            await queue.send("x", idempotency_key="import", attributes={"traceparent": parent, "shop": 7})
        assert [item["attributes"] for item in await queue.peek()] == [{"traceparent": parents[0], "shop": 7}]


async def test_trace_continues_from_enqueue_to_execution(monkeypatch: pytest.MonkeyPatch) -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    # A global provider would leak into other tests.
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    app = App()

    @app.task
    def ship() -> None:
        raise DeadLetter("no wind")

    async with InMemoryCluster(app):
        with trace.get_tracer("shop").start_as_current_span("order"):
            job = await ship.aenqueue()
        with pytest.raises(TaskFailed):
            await job.result(timeout=10)
    order, sent, run = sorted(spans.get_finished_spans(), key=lambda span: span.start_time or 0)
    for span, operation in ((sent, "send"), (run, "process")):
        assert span.name == f"{operation} {ship.queue}"
        assert span.attributes["messaging.operation.name"] == operation
        assert span.attributes["messaging.trimaran.task"] == "ship"
    assert sent.parent is not None
    assert run.parent is not None
    assert (sent.parent.span_id, run.parent.span_id) == (order.context.span_id, sent.context.span_id)
    assert not run.status.is_ok


async def test_worker_waits_for_the_cluster_and_exits_if_access_is_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = free_ports(1)
    app = App(f"http://127.0.0.1:{port}")
    worker = Worker(app)
    working = asyncio.create_task(worker.run())
    assert not working.done()
    worker.stop()
    await asyncio.wait_for(working, 10)
    monkeypatch.setattr(app, "create_queue", AsyncMock(side_effect=AccessDenied(403, {})))
    with pytest.raises(AccessDenied):
        await Worker(app).run()


def test_type_hint_may_be_a_forward_reference() -> None:
    source, names = "@app.task(name='ship')\ndef ship(box: Box): return 7\nclass Box: pass", {"app": App()}
    exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
    assert names["ship"](names["Box"]()) == 7
