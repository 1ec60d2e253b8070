"""The behaviour that a workflow owes to its record: size, failures, cancellation, and no use of its queues' limits."""

import asyncio
import subprocess
import sys

import pytest

from tests.releases.checkout import checkout
from tests.tasks.test_waiting_steps import logged
from tests.tasks.test_workflows import assert_cleans_up, shop
from tests.waiting import eventually
from trimaran import AccessDenied, APIError, Full, NotFound
from trimaran.client.nodes import Nodes
from trimaran.tasks import PREVIOUS, TaskFailed, Worker
from trimaran.tasks.workflows import plan
from trimaran.testing import InMemoryCluster


async def counts(client, job):
    workflow, queue = job.id.split(":")
    steps = (await client.request("GET", f"/v1/queues/{queue}/workflows/{workflow}"))["steps"]
    return {state: count for state, count in steps.items() if count and state != "total"}


@pytest.mark.extended
async def test_group_and_its_results_exceed_one_message():
    app, t = shop()
    lengths = app.task(name="lengths")(lambda texts: [len(each) for each in texts])
    sizes = [0, 1, 2**20 - 100, 600_000, 600_000]
    group = app.group(t.same.bind("x" * size) for size in sizes)
    async with InMemoryCluster(app):
        assert await (await group.then(lengths).aenqueue()).result(20) == sizes
        assert [len(each) for each in await (await group.aenqueue()).result(20)] == sizes


@pytest.mark.slow
async def test_nested_groups_cross_the_boundaries_of_uploads_and_pages(monkeypatch):
    monkeypatch.setattr(plan, "PART_NODES_MAX", 1)
    monkeypatch.setattr("trimaran.storage.queries.workflow_results.PAGE_NODES_MAX", 1)
    app, t = shop()
    one, empty = t.same.bind(1), app.group([])
    group = app.group([empty, app.chain(one, app.group([t.same, app.group([empty, one])])), one])
    async with InMemoryCluster(app):
        assert await (await group.then(t.same).aenqueue()).result(20) == [[], [1, [[], 1]], 1]


@pytest.mark.slow
async def test_step_with_too_large_a_result_fails_only_if_that_is_needed():
    app, t = shop()
    large = t.text.bind(2**20)
    async with InMemoryCluster(app):
        assert await (await app.chain(large, t.same.bind(7)).aenqueue()).result(20) == 7
        for workflow, status in ((app.chain(large, t.same), "failed"), (app.group([large]), "succeeded")):
            job = await workflow.aenqueue()
            with pytest.raises(TaskFailed, match="store it elsewhere"):
                await job.result(20)
            assert await job.status() == status


@pytest.mark.slow
@pytest.mark.parametrize("dead_letter_queue", [None, "dead"])
async def test_callback_receives_the_errors_of_failed_members_once(dead_letter_queue):
    app, t = shop(dead_letter_queue=dead_letter_queue)
    t.broken.add(2)
    describe = app.task(name="describe")(lambda outcomes: [repr(each) for each in outcomes])
    broken, unserved = t.same.bind(PREVIOUS), t.same.using(queue="unserved", ttl=60).bind(3)
    members = [t.same.bind(1), broken, app.chain(broken, app.group([])), app.group([t.same.bind(1), broken]), unserved]
    async with InMemoryCluster(app) as client:
        await client.queue("dead").create()
        job = await app.chain(t.add.bind(1, 1), app.group(members, allow_failures=True), describe).aenqueue()
        await client.run_until_idle()
        assert await job.status() == "running"
        await client.advance_time(61)
        expected = ["1", *["TaskFailed('same', '2 is broken')"] * 3, "TaskFailed('same', 'the job expired')"]
        assert await job.result(20) == expected
        t.broken.clear()
        t.runs.clear()
        assert await client.queue(dead_letter_queue or "tasks").redrive() == 3
        await client.run_until_idle()
        assert (len(t.runs), len(await client.enqueued(describe)), await job.result(0)) == (3, 1, expected)
        await assert_cleans_up(client)


@pytest.mark.slow
async def test_cancel_removes_a_step_from_its_dead_letter_queue():
    app, t = shop(dead_letter_queue="dead")
    t.broken.add(2)
    async with InMemoryCluster(app) as client:
        await client.queue("dead").create()
        job = await app.chain(t.same.bind(2), t.same).aenqueue()
        await client.run_until_idle()
        await job.cancel()
        assert (await client.queue("dead").peek(), await job.status()) == ([], "cancelled")
        with pytest.raises(TaskFailed, match="it was cancelled"):
            await job.result(0)


@pytest.mark.extended
async def test_no_step_starts_after_cancel_even_if_it_is_not_removed_yet(monkeypatch):
    app, t = shop()
    async with InMemoryCluster(app, worker=False) as client:
        job = await app.group([t.same.bind(1)] * 20).aenqueue()
        await client.advance_time(1)
        monkeypatch.setattr("trimaran.storage.rules.workflows.cleanup.close_next", lambda *arguments: None)
        await job.cancel()
        last, worker = await t.same.aenqueue(7), Worker(app, concurrency=1)
        working = asyncio.create_task(worker.run())
        await last.result(20)
        worker.stop()
        await working
    assert t.runs == [("same", 21)]


@pytest.mark.slow
async def test_status_and_cancel_make_one_request_each(monkeypatch):
    app, t = shop()
    request, paths = Nodes.request, []
    async with InMemoryCluster(app, worker=False):
        job = await app.group([t.same.bind(1)] * 200).then(t.total).aenqueue()
        monkeypatch.setattr(Nodes, "request", lambda *given, **more: paths.append(given[2]) or request(*given, **more))
        assert [await job.status(), await job.cancel(), await job.status()] == ["running", None, "cancelled"]
        assert len(paths) == 3


async def test_workflow_is_not_taken_for_missing_after_the_404_of_a_proxy(monkeypatch):
    async def reject(*arguments, **options):
        raise NotFound(404, {"detail": "no such page"})

    app, t = shop()
    async with InMemoryCluster(app, worker=False):
        job = await app.chain(t.same.bind(1)).aenqueue()
        for missing in (app.aworkflow(f"{'0' * 32}:{queue}") for queue in ("tasks", "other")):
            assert (await missing.status(), await missing.cancel()) == ("unknown", None)
        monkeypatch.setattr(Nodes, "request", reject)
        for call in (job.status, job.cancel, app.chain(t.same.bind(1)).aenqueue):
            with pytest.raises(NotFound, match="no such page"):
                await call()


async def test_group_uses_nothing_of_the_queue_of_its_callback():
    app, t = shop()
    async with InMemoryCluster(app) as client:
        job = await app.group([t.add.bind(1, 1)] * 30).then(t.total.using(queue="unserved", priority=7)).aenqueue()
        await client.run_until_idle()
        assert await counts(client, job) == {"succeeded": 30, "enqueued": 1}
        assert [(each.id, each.priority, each.arguments) for each in await client.enqueued(t.total)] == [
            (1, 7, {"numbers": [2] * 30})
        ]


@pytest.mark.slow
async def test_steps_wait_in_the_cluster_while_their_queue_is_full():
    app, t = shop(messages_max=1)
    async with InMemoryCluster(app) as client:
        blocker = await t.same.using(delay=3600).aenqueue(0)
        with pytest.raises(Full):
            await app.chain(t.same.bind(1)).aenqueue()
        job = await app.chain(t.add.bind(1, 1), app.group([t.same] * 20), t.total).aenqueue()
        await client.run_until_idle()
        assert await counts(client, job) == {"succeeded": 1, "blocked": 20, "waiting": 1}
        await blocker.cancel()
        await client.run_until_idle()
        assert (await job.result(0), len(t.runs)) == (40, 22)


@pytest.mark.slow
async def test_copy_of_a_step_does_not_continue_the_workflow():
    app, t = shop()
    async with InMemoryCluster(app) as client:
        job, queue = await app.chain(t.add.bind(1, 1), t.same.using(delay=60)).aenqueue(), client.queue("tasks")
        await client.run_until_idle()
        (step,) = await queue.peek()
        with pytest.raises(TaskFailed, match="it is a copy"):
            await t.same.ajob(await queue.send(step["body"], key=step["key"])).result(20)
        assert await counts(client, job) == {"succeeded": 1, "enqueued": 1}
        await job.cancel()
        await queue.send(step["body"], key=step["key"])
        await client.run_until_idle()
        assert ([each["state"] for each in await queue.peek()], len(t.runs)) == (["dead"], 1)


@pytest.mark.extended
async def test_workflow_above_its_quota_leaves_no_part_behind():
    app, t = shop()
    async with InMemoryCluster(app) as client:
        await client.request("PUT", "/v1/quotas/tasks", {"stored_bytes": 2**20})
        with pytest.raises(APIError, match="larger than the whole stored_bytes quota"):
            await app.group([t.same.bind("x" * 400_000)] * 3).aenqueue()
        assert (await client.request("GET", "/v1/queues/tasks/workflows"))["workflows"] == []


@pytest.mark.extended
async def test_workflow_that_needs_a_record_names_the_remedy(without_record):
    app, t = shop()
    async with InMemoryCluster(app, worker=False) as client:
        for workflow in (app.group([], allow_failures=True), app.group([t.same.bind("x" * 600_000)] * 2)):
            with pytest.raises(AccessDenied, match="allow this access key"):
                await workflow.aenqueue()
        assert await client.queue("tasks").peek() == []


RELEASED_PROGRAM = """
import sys
sys.path.insert(0, sys.argv[1])
import trimaran.tasks
assert trimaran.tasks.__file__.startswith(sys.argv[1])
app = trimaran.tasks.App(sys.argv[2])
same, total = app.task(name="same")(lambda value: 0), app.task(name="total")(lambda numbers: 0)
print(app.chain(same.bind(2), app.group([same] * 33), total).enqueue().id)
"""


@pytest.mark.needs("git")
def test_workflow_of_release_0_2_0_finishes():
    app, _ = shop()
    with InMemoryCluster(app) as client:
        command = [sys.executable, "-c", RELEASED_PROGRAM, checkout("f8d3623c", precompile=False).tree, client.url]
        assert app.workflow(subprocess.check_output(command, text=True, timeout=60).strip()).result(60) == 66


async def test_step_keeps_its_result_while_the_disks_are_full(monkeypatch, caplog):
    app, t = shop(attempts_max=1)
    async with InMemoryCluster(app) as client:
        job = await app.chain(t.same.using(delay=60).bind("unused"), t.same.bind(7), t.same).aenqueue()
        await (await t.text.aenqueue(0)).result(20)  # the worker has created its queues
        with monkeypatch.context() as patch:
            patch.setattr("trimaran.cluster.leader.disk_space.ClusterDiskSpace.may_accept_data", lambda *_: False)
            await client.advance_time(60)
            await logged(caplog, "job 3 of tasks has run, and waits")
        assert (await job.result(20), len(t.runs)) == (7, 3)


async def test_late_step_that_can_never_fit_is_named_and_leaves_no_upload(monkeypatch):
    monkeypatch.setattr(plan, "PART_NODES_MAX", 2)
    app, t = shop()
    async with InMemoryCluster(app, worker=False) as client:
        await client.request("PUT", "/v1/queues/tasks", {"bytes_max": 10_000})
        with pytest.raises(APIError, match=r"(?s)bytes_max.*node 4 of the workflow: task \S*same in queue tasks"):
            await app.chain(*[t.same.bind(1)] * 3, t.same.bind("x" * 10_000)).aenqueue()

        async def is_abandoned():
            return not (await client.request("GET", "/v1/queues/tasks/workflows"))["workflows"]

        await eventually(is_abandoned, "the earlier parts are deleted", 20)


@pytest.mark.slow
async def test_callback_can_return_the_failures_of_its_group():
    app, t = shop()
    t.broken.add(2)

    @app.task
    def hinted(outcomes) -> list[int | TaskFailed]:
        return outcomes

    group = app.group([t.same.bind(1), t.same.bind(2)], allow_failures=True)
    async with InMemoryCluster(app):
        job = await app.chain(group, t.same, hinted).aenqueue()
        assert repr(await job.result(20)) == "[1, TaskFailed('same', '2 is broken')]"
