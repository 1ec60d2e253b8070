"""The handle of a workflow that is committed, but that no relay has sent yet."""

import asyncio

import pytest

from tests.outbox.shop import only_sqlite, until
from trimaran import Conflict, NotFound
from trimaran.client.nodes import Nodes
from trimaran.outbox import Relay
from trimaran.tasks import App, TaskFailed
from trimaran.tasks.workflows import ref
from trimaran.testing import InMemoryCluster

pytestmark = [pytest.mark.slow, only_sqlite]
app = App()
echo = app.task(name="echo")(lambda value: value)
forward = app.task(name="forward")(lambda value: app.group([echo.bind(value)]))


@pytest.fixture
async def client():
    async with InMemoryCluster(app, worker=False) as client:
        yield client


@pytest.fixture
def handle(shop):
    with shop.transaction() as outbox:
        return app.aworkflow(outbox.enqueue(app.chain(echo.bind(7), echo)).id)


async def relay_during(call, shop, client, monkeypatch):
    """Start a call, and relay the workflow once the call has repeated its request."""
    request, paths = Nodes.request, []
    monkeypatch.setattr(Nodes, "request", lambda *given, **more: paths.append(given[2]) or request(*given, **more))
    task = asyncio.create_task(call)
    await until(lambda: len(paths) > 1 or task.done(), "the call waits")
    await Relay(shop.url, client.url).drain()
    return task


async def test_workflow_result_waits_for_the_relay(shop, client, handle, monkeypatch):
    with pytest.raises(TimeoutError, match="may still be in the outbox"):
        await handle.result(0)
    result = await relay_during(handle.result(60), shop, client, monkeypatch)
    await client.run_until_idle()
    assert await result == 7
    await client.queue("tasks").delete()
    await handle.cancel()
    with pytest.raises(TaskFailed, match="its queue was deleted"):
        await handle.result(0)


async def test_workflow_cancel_waits_for_the_relay(shop, client, handle, monkeypatch):
    monkeypatch.setattr(ref, "CANCEL_WAIT_S", 60)
    await (await relay_during(handle.cancel(), shop, client, monkeypatch))
    assert await handle.status() == "cancelled"


@pytest.mark.parametrize("age_s", [0, 100_000])
async def test_workflow_cancel_raises_if_no_relay_sends_it(client, handle, monkeypatch, age_s):
    monkeypatch.setattr(ref, "CANCEL_WAIT_S", 0)
    monkeypatch.setattr(ref, "outbox_age_s", lambda _: age_s)
    with pytest.raises(NotFound, match="It was not cancelled"):
        await handle.cancel()


async def test_chosen_id_takes_effect_once_and_a_conflict_holds_back_no_other_row(shop, client, monkeypatch):
    monkeypatch.setattr("trimaran.tasks.workflows.plan.PART_NODES_MAX", 2)
    with shop.transaction() as outbox:
        with pytest.raises(TypeError, match=r"app.chain\(call\)"):
            outbox.enqueue(echo.bind(7), id="a")
        with pytest.raises(ValueError, match="cannot be the id"):
            outbox.enqueue(app.chain(echo.bind(7)), id="a/b")
        rows = [("a", 7), ("a", 8), ("a", 7), ("b", 9)]
        jobs = [outbox.enqueue(app.chain(echo.bind(value), echo), id=name) for name, value in rows]
    with pytest.raises(TimeoutError, match="has not been found"):
        await asyncio.to_thread(jobs[0].result, 0)
    with pytest.raises(NotFound, match="may still be in the outbox"):
        await app.aworkflow(jobs[0].id).cancel()
    monkeypatch.setattr(app, "outbox", shop.url)
    monkeypatch.setattr(ref, "CANCEL_WAIT_S", 60)
    result = await relay_during(app.aworkflow("b").result(60), shop, client, monkeypatch)
    monkeypatch.setattr(app, "outbox", None)
    await client.run_until_idle()
    assert (await asyncio.to_thread(jobs[0].result, 0), await result, len(await client.enqueued(echo))) == (7, 9, 4)
    assert await asyncio.to_thread(jobs[2].result, 0) == 7
    with pytest.raises(Conflict, match="Other steps have the id a"):
        await asyncio.to_thread(jobs[1].result, 0)
    assert (len(shop.errors()), shop.count()) == (1, 2), "only the parts of the conflicting workflow are left"


async def test_job_handle_follows_the_work_that_its_task_returns(shop, client):
    with shop.transaction() as outbox:
        job = outbox.enqueue(forward.bind(7))
    await Relay(shop.url, client.url).drain()
    await client.run_until_idle()
    assert await asyncio.to_thread(job.result, 0) == [7]


async def test_workflow_that_may_have_been_forgotten_is_not_awaited(client, handle, monkeypatch):
    direct = app.aworkflow((await app.chain(echo.bind(7)).aenqueue()).id)
    await client.queue("tasks").delete()
    await direct.cancel()
    with pytest.raises(TaskFailed, match="history setting$"):
        await direct.result(0)
    monkeypatch.setattr(ref, "RESULT_WAIT_S", 0)
    with pytest.raises(TaskFailed, match="or it may still be in the outbox"):
        await handle.result(0)
