"""Unique keys and task names that collide: a warning by default, and the options that prevent it."""

from __future__ import annotations

import pytest

from trimaran import AccessDenied
from trimaran.client.nodes import Nodes
from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


def unique(app, name, key="user 7"):
    return app.task(name=name)(lambda: name).using(key=key, unique=True)


async def test_unique_per_task_collapses_only_jobs_of_the_same_task():
    app = App(unique_per_task=True)
    tasks = [unique(app, "a", "b:c"), unique(app, "b", "b:c"), unique(app, "a:b", "c")]
    async with InMemoryCluster(app, worker=False) as client:
        jobs = [await task.aenqueue() for task in tasks]
        assert [job.id for job in await app.aenqueue_batch(task.bind() for task in tasks)] == [job.id for job in jobs]
        await client.run_until_idle()
        assert [await job.result(0) for job in jobs] == ["a", "b", "a:b"]


@pytest.mark.parametrize("how", ["batch", "other producer", "no right to read"])
async def test_unique_key_of_another_task_logs_one_warning(how, caplog, monkeypatch):
    monkeypatch.setattr("trimaran.tasks.unique.LOOKUP_TIMEOUT_S", 30)
    app, request, refused = App(), Nodes.request, []
    reindex, invoice = unique(app, "reindex"), unique(app, "invoice")

    async def as_producer(nodes, method, path, *args, **options):
        if method == "GET" and "/messages/" in path:
            refused.append(path)
            raise AccessDenied(403, {})
        return await request(nodes, method, path, *args, **options)

    if how == "no right to read":
        monkeypatch.setattr(Nodes, "request", as_producer)
    async with InMemoryCluster(app, worker=False) as client:
        if how == "other producer":
            first = await client.queue("tasks").send('{"task": "reindex"}', key="user 7")
        else:
            (first,) = {(await reindex.aenqueue()).id for _ in range(2)}
        for _ in range(2):
            job = (await app.aenqueue_batch([invoice.bind()]))[0] if how == "batch" else await invoice.aenqueue()
            assert job.id == first
    (warning,) = [line for line in caplog.messages if "unique_per_task" in line]
    assert warning.startswith("task invoice was not enqueued, because job 1 of task reindex")
    assert len(refused) == (how == "no right to read")


@pytest.mark.parametrize(
    "source",
    [
        "def f(): ...\napp.task(cron='0 9 * * *')(f)\nlast = app.task(cron='0 17 * * *')(f)",
        "for _ in range(2):\n    @app.task\n    def f(): ...\nlast = f",
        "@app.task\ndef f(): ...\n@app.task\ndef f(): ...\nlast = f",
    ],
    ids=["two crons", "loop", "copied function"],
)
def test_second_registration_warns_or_raises(source, caplog):
    module = {"app": App(), "__name__": "shop"}
    exec(source, module)
    assert module["app"].tasks == {"f": module["last"]}
    assert ["strict_names=True" in line for line in caplog.messages] == [True]
    with pytest.raises(ValueError, match="already registered"):
        exec(source, {"app": App(strict_names=True), "__name__": "shop"})


def test_second_registration_by_a_cell_that_runs_again_is_silent(caplog):
    app = App(strict_names=True)
    notebook = {"app": app, "__name__": "__main__"}
    exec("def g(): ...", notebook)
    for _ in range(2):
        exec("@app.task\ndef f(): ...\ntask = app.task(g)", notebook)
    assert (app.tasks, caplog.messages) == ({"f": notebook["f"], "g": notebook["task"]}, [])
