"""Workflows with chosen ids, tasks that return work, signals, and the progress of steps."""

import asyncio
import pickle
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date
from itertools import count

import pytest

from tests.tasks.test_workflows import shop
from tests.waiting import eventually
from trimaran import AccessDenied, Conflict, Full, NotFound, TrimaranError
from trimaran.client.nodes import Nodes, Response
from trimaran.tasks import (
    PREVIOUS,
    App,
    BoundTask,
    RetryLater,
    StepCounts,
    TaskFailed,
    Worker,
    Workflow,
    current_task,
)
from trimaran.tasks.workflows import plan
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


@dataclass
class Decision:
    approved: bool
    day: date = date(2030, 1, 1)


def intercept(monkeypatch, suffix, handle):
    """Pass the requests whose paths end in `suffix` to `handle`, with a function that makes the request."""
    request = Nodes.request

    def intercepted(nodes, method, path, document=None, **options):
        def proceed():
            return request(nodes, method, path, document, **options)

        return handle(document, proceed) if path.endswith(suffix) else proceed()

    monkeypatch.setattr(Nodes, "request", intercepted)


async def test_chosen_id_takes_effect_once_and_finds_the_workflow(monkeypatch):
    monkeypatch.setattr(plan, "PART_NODES_MAX", 2)
    app, t = shop()
    request_ids = count()

    async def add_request_id(call, call_next):
        call.attributes["request"] = next(request_ids)
        return await call_next()

    app.middleware.append(add_request_id)
    workflow = app.chain(t.same.bind(1), t.add.bind(PREVIOUS, 2))
    async with InMemoryCluster(app) as client:
        early = app.aworkflow("invoice-7")
        assert await early.status() == "unknown"
        with pytest.raises(NotFound, match="It was not cancelled"):
            await early.cancel()
        jobs = [await workflow.aenqueue(id="invoice-7") for _ in range(2)]
        assert [(job.id, job.duplicate) for job in jobs] == [("invoice-7", False), ("invoice-7", True)]
        with pytest.raises(Conflict, match=r"Choose another id.*app.workflow\('invoice-7'\)"):
            await app.chain(t.same.bind(1), t.add.bind(PREVIOUS, 3)).aenqueue(id="invoice-7")
        assert [await job.result(20) for job in (*jobs, early, app.aworkflow("invoice-7:maths"))] == [3] * 4
        assert (await workflow.aenqueue(id="invoice-7")).duplicate
        assert [name for name, _ in t.runs] == ["same", "add"]
        assert (await client.request("GET", "/v1/queues/maths/workflows/invoice-7"))["name"] == "same"
        for invalid in ("", "a:b", "tasks.1", "é", "x" * 65, "a\n", 7):
            with pytest.raises(ValueError, match="cannot be the id of a workflow"):
                await workflow.aenqueue(id=invalid)

        async def in_two_shards(document, proceed):
            return Response({"workflows": [{"queues": ["maths"]}, {"queues": ["docs", "maths"]}]}, False)

        intercept(monkeypatch, "/v1/workflows/invoice-7", in_two_shards)
        with pytest.raises(Conflict, match="invoice-7:docs, invoice-7:maths"):
            await app.aworkflow("invoice-7").cancel()


def test_task_continues_as_the_work_that_it_returns():
    app, t = shop()

    @app.task
    def split(size: int) -> Workflow:
        return app.group(t.add.using(queue="new").bind(number, 1) for number in range(size)).then(t.total)

    @app.task
    async def decide(rounds: int) -> BoundTask[Decision] | Decision:
        return decide.bind(rounds - 1) if rounds else {"approved": True}

    with InMemoryCluster(app) as client:
        job = split.enqueue(2)
        client.run_until_idle()
        assert (job.status(), job.counts(t.add)) == ("running", StepCounts(total=2, enqueued=2))
        with pytest.raises(TimeoutError):
            job.result(0)
        job.cancel()
        assert (split.job(job.id).status(), client.queue("new").peek()) == ("cancelled", [])

        loop, empty = decide.enqueue(5), split.enqueue(0)
        assert (loop.result(20), loop.counts().total, empty.result(20)) == (Decision(True), 1, 0)
        steps = app.chain(app.group([decide.bind(2), split.bind(0)]), t.same.bind(1), decide).enqueue()
        assert steps.result(20) == Decision(True)
        assert app.chain(split.bind(0), t.add.bind(PREVIOUS, 5)).enqueue(id="one").result(20) == 5
        assert (decide.job(loop.id).result(0), loop.progress()) == (Decision(True), None)
        with pytest.raises(NotFound):
            split.job(loop.id).result(0)


async def test_job_whose_workflow_is_forgotten_has_an_unknown_status():
    app, t = shop()
    forward = app.task(name="forward")(lambda: t.same.bind(1))
    async with InMemoryCluster(app) as client:
        job = await forward.aenqueue()
        assert await job.result(20) == 1
        (message,) = await client.enqueued(t.same)
        step = await app.chain(forward).aenqueue()
        assert await step.result(20) == 1
        assert await forward.ajob(message.id + 1).status() == "unknown", "a step's workflow is not its own"
        await client.advance_time(2 * 24 * 3600)
        assert [await each.status() for each in (job, forward.ajob(job.id))] == ["unknown", "unknown"]


async def test_returned_work_that_cannot_run_fails_the_job():
    app, t = shop()
    approval = app.signal("approval", bool)
    other = App().task(name="other")(lambda: None)
    nested = [app.group([])]
    for _ in range(2000):
        nested.append(app.group([nested[-1]]))
    cases = [
        ([t.same.bind(1)], "has <call of task same>, which would never run"),
        ({"next": (Decision(app.group([])),)}, "has <group>"),
        (t.same, "has <task same>"),
        (t.same.using(delay=1), "has <task same>"),
        (approval, "has <signal approval>"),
        (t.same.bind(PREVIOUS), "no previous result"),
        (t.add.bind(1, "2"), "argument other"),
        (t.same.using(key="a").bind(1), "option key"),
        (other.bind(), "another App"),
        (nested[501], "at most 500"),
        (nested[-1], "nested too deeply"),
    ]
    returns = app.task(name="returns")(lambda number: cases[number][0])
    async with InMemoryCluster(app):
        for number, (_, cause) in enumerate(cases):
            for job in (await returns.aenqueue(number), await app.chain(returns.bind(number)).aenqueue()):
                with pytest.raises(TaskFailed, match=cause):
                    await job.result(20)
    assert t.runs == []


async def test_continuation_keeps_its_lease_and_a_second_run_replaces_its_parts(monkeypatch):
    monkeypatch.setattr(plan, "PART_NODES_MAX", 2)
    app, t = shop(backoff={"base_ms": 0})
    faults = [None, Full(507, {}), None, NotFound(404, {}), None, Full(507, {})]

    @app.task
    async def split() -> Workflow:
        return app.group([t.same.bind(current_task().attempt)] * 5)

    async def fail(document, proceed):
        if faults and (fault := faults.pop(0)):
            raise fault
        return await proceed()

    intercept(monkeypatch, "/continue", fail)
    async with InMemoryCluster(app):
        assert await (await split.aenqueue()).result(20) == [2] * 5
    assert len(t.runs) == 5


@pytest.mark.parametrize("is_step", [False, True])
async def test_cancel_during_the_upload_of_a_continuation_starts_nothing(monkeypatch, is_step):
    monkeypatch.setattr(plan, "PART_NODES_MAX", 2)
    app, t = shop()
    split = app.task(name="split")(lambda: app.group([t.same.bind(1)] * 3))

    async def cancel(document, proceed):
        if document["first"]:
            await job.cancel()
        return await proceed()

    intercept(monkeypatch, "/continue", cancel)
    async with InMemoryCluster(app, worker=False) as client:
        job = await (app.chain(split) if is_step else split).aenqueue()
        await client.run_until_idle()
        assert (await job.status(), t.runs, await client.queue("tasks").peek()) == ("cancelled", [], [])


@pytest.mark.parametrize(("kind", "status", "name"), [(Conflict, 409, "upgrade-not-finished"), (NotFound, 404, "http")])
async def test_returned_work_waits_for_an_upgrade_without_using_an_attempt(monkeypatch, kind, status, name):
    app, t = shop()
    forward = app.task(name="forward", attempts=1)(lambda: t.same.bind(1))
    refusals = [kind(status, {"type": f"urn:trimaran:{name}"})] * 2

    async def refuse(document, proceed):
        if refusals:
            raise refusals.pop()
        return await proceed()

    intercept(monkeypatch, "/continue", refuse)
    async with InMemoryCluster(app, worker=False) as client:
        job = await forward.aenqueue()
        await client.run_until_idle(delayed=True)
        assert (await job.result(0), refusals) == (1, [])


async def test_returned_work_is_enqueued_inside_the_middleware_of_its_task():
    app, t = shop()
    tenant = ContextVar("tenant", default="")

    async def carry(call, call_next):
        if call.message is None:
            call.attributes.setdefault("tenant", tenant.get())
            return await call_next()
        with tenant.set(call.attributes["tenant"]):
            return await call_next()

    app.middleware.append(carry)
    forward = app.task(name="forward")(lambda: t.same.bind(1))
    async with InMemoryCluster(app) as client:
        await (await forward.using(attributes={"tenant": "ann"}).aenqueue()).result(20)
        assert [each.attributes["tenant"] for each in await client.enqueued(t.same)] == ["ann"]


async def test_worker_that_may_not_send_names_the_role_for_returned_work(tmp_path):
    app = App()
    forward = app.task(name="forward", attempts=1)(lambda: forward.bind())
    (file := tmp_path / "queues.toml").write_text("[queues.tasks]")
    async with InMemoryCluster(app, grants=["consumer:tasks"], definitions=file) as client:
        job = forward.ajob(await client.queue("tasks").send('{"task": "forward"}'))
        with pytest.raises(TaskFailed, match="lacks the role producer"):
            await job.result(20)


def test_signal_becomes_the_result_of_its_step():
    app, t = shop()
    approval = app.signal("approval", Decision, queue="approvals")
    describe = app.task(name="describe")(lambda decisions: repr(decisions))
    ask = app.task(name="ask")(lambda: approval.wait())
    yes, no = Decision(True), Decision(False)
    with InMemoryCluster(app, worker=False) as client:
        job = app.chain(t.same.bind(1), app.group([approval.wait(), approval[7].wait(60)]), describe).enqueue()
        for _ in range(2):
            job.signal(approval, yes)
        client.run_until_idle(delayed=True)
        (waiting,) = [step for step in job.steps() if step.state == "delayed"]
        assert (waiting.signal, waiting.due is not None) == ("approval.7", True)
        assert job.counts(approval) == StepCounts(total=2, enqueued=1, succeeded=1)
        with pytest.raises(Conflict):
            job.signal(approval, no)
        with pytest.raises(TypeError, match="cannot send signal approval.7"):
            job.signal(approval[7], "yes")
        app.workflow(job.id).signal(approval[7], no)
        client.run_until_idle()
        assert job.result(0) == repr([yes, no])

        plain = ask.enqueue()
        assert (plain.counts(), list(plain.steps())) == (StepCounts(), [])
        with pytest.raises(NotFound, match="has not continued"):
            plain.signal(approval, yes)
        client.run_until_idle()
        plain.signal(approval, yes)
        assert plain.result(0) == yes


async def test_signal_timeout_gives_the_default_or_fails_the_step():
    app = App()
    approval = app.signal("approval", Decision)
    async with InMemoryCluster(app) as client:
        waits = [approval[1].wait(60, default=Decision(False)), approval[2].wait(60, default=None)]
        lenient, strict = await app.group(waits).aenqueue(), await app.chain(approval.wait(60)).aenqueue()
        await client.advance_time(60)
        assert await lenient.result(20) == [Decision(False), None]
        with pytest.raises(TaskFailed, match="signal approval did not arrive"):
            await strict.result(20)
        with pytest.raises(Conflict):
            await strict.signal(approval, Decision(True))


async def test_signal_of_the_wrong_type_gives_a_dead_letter_that_can_be_repaired():
    app, t = shop()
    amount = app.signal("amount", int)
    async with InMemoryCluster(app) as client:
        job = await app.chain(amount.wait(), t.same).aenqueue(id="bid")
        await client.request("POST", "/v1/queues/tasks/workflows/bid/signals/amount", {"value": "7"})
        with pytest.raises(TaskFailed, match="signal amount has the wrong type.*`replace`.*retry the dead letter"):
            await job.result(20)
        await job.signal(amount, 7, replace=True)
        await client.queue("tasks").redrive()
        assert await job.result(20) == 7


async def test_invalid_use_of_a_signal_is_refused():
    app = App()
    with pytest.raises(ValueError, match="cannot name a signal"):
        app.signal("-x", bool)  # the cluster would refuse its steps
    approval, ready = app.signal("approval", bool), app.signal("ready", None)
    for call, error, cause in (
        (lambda: app.signal("a.b", bool), ValueError, "cannot name a signal"),
        (lambda: app.signal("approval", int), ValueError, "already defined"),
        (lambda: approval["a/b"], ValueError, "cannot name a signal"),
        (lambda: approval.wait(0), ValueError, "must be positive"),
        (lambda: approval.wait(default=True), ValueError, "only after a timeout"),
        (lambda: app.chain(approval.wait(1, default="no")).enqueue(), TypeError, "argument default"),
        (lambda: app.chain(approval), TypeError, r"signal.wait\(\)"),
        (lambda: app.chain(approval.wait(), app.group([approval.wait()])).enqueue(), ValueError, "two steps wait"),
        (lambda: app.enqueue_batch([approval.wait()]), TypeError, "only a step"),
        (lambda: app.workflow("a").signal(ready, 1), TypeError, "cannot send signal"),
    ):
        with pytest.raises(error, match=cause):
            call()


def test_signal_can_be_sent_to_another_process():
    signal = App().signal("approval", Decision)[7]
    assert pickle.loads(pickle.dumps(signal)).wait().signal == "approval.7"


async def test_steps_and_counts_show_the_progress_of_a_workflow(monkeypatch):
    app, t = shop(backoff={"base_ms": 3_600_000, "max_ms": 3_600_000})
    finish = asyncio.Event()

    @app.task
    async def read(page: int) -> int:
        if page == 1:
            raise ValueError("smudged")
        if page == 2:
            current_task().progress({"line": 7})
            await finish.wait()
        return page

    split = app.task(name="split")(lambda: app.group(map(read.bind, range(3))).then(t.total))
    async with InMemoryCluster(app):
        job = await split.aenqueue()

        async def has_settled():
            steps[:] = [step async for step in job.steps()]
            states = [step.state for step in steps]
            return states == ["succeeded", "succeeded", "delayed", "running", "waiting"] and steps[3].progress

        steps = []
        await eventually(has_settled, "each page has its state", 20)
        assert [step.name for step in steps] == ["split", "read", "read", "read", "total"]
        assert ("smudged" in steps[2].error, steps[2].attempts, "page=1" in steps[2].arguments) == (True, 1, True)
        assert steps[3].progress == await job.progress() == {"line": 7}
        request, paths = Nodes.request, []
        with monkeypatch.context() as patch:
            patch.setattr(Nodes, "request", lambda *given, **more: paths.append(given[2]) or request(*given, **more))
            assert await job.counts(read) == StepCounts(total=3, enqueued=2, succeeded=1)
        assert (len(paths), (await job.counts()).total, await job.counts("a & b")) == (1, 5, StepCounts())
        finish.set()
        with pytest.raises(NotFound):
            await app.aworkflow("missing").counts()


async def test_task_resumes_from_its_last_progress_without_using_an_attempt():
    app, seen, started = App(), [], asyncio.Event()

    @app.task
    def blocking() -> int:
        if (done := current_task().last_progress() or 0) < 2:
            current_task().progress(done + 1)
            raise RetryLater
        return done

    @app.task
    async def resumes() -> int:
        running = current_task()
        with pytest.raises(RuntimeError, match="alast_progress"):
            running.last_progress()
        seen.append(await running.alast_progress())
        running.progress(len(seen))
        if len(seen) == 1:
            raise RetryLater
        if len(seen) == 2:
            await eventually(lambda: running._note is None, "the first report is on its way")
            running.progress("while the reporter pauses")
            started.set()
            await asyncio.Event().wait()
        return running.attempt

    async with InMemoryCluster(app, worker=False) as client:
        jobs = await blocking.aenqueue(), await resumes.aenqueue()
        working = asyncio.create_task((worker := Worker(app, grace=0)).run())
        await started.wait()
        worker.stop()
        await working
        await client.run_until_idle(delayed=True)
        assert ([await job.result(0) for job in jobs], seen) == ([2, 1], [None, 1, "while the reporter pauses"])


async def test_fallback_engine_refuses_what_needs_a_record(without_record):
    app, t = shop()
    approval = app.signal("approval", bool)
    forward = app.task(name="forward")(lambda: t.same.bind(1))
    async with InMemoryCluster(app):
        for workflow, options in ((app.chain(forward), {"id": "a"}), (app.chain(approval.wait()), {})):
            with pytest.raises(AccessDenied, match="fallback engine cannot run"):
                await workflow.aenqueue(**options)
        job = await app.chain(forward).aenqueue()
        for call in (job.counts, lambda: anext(job.steps()), lambda: job.signal(approval, True)):
            with pytest.raises(TrimaranError, match="fallback engine"):
                await call()
        with pytest.raises(TaskFailed, match="fallback engine cannot return work"):
            await job.result(20)
