"""Tracebacks, from the exception in a consumer to the keys that may read them."""

import asyncio
import json
import threading

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask
from trimaran import APIError, AsyncClient, DeadLetter
from trimaran.client.tracebacks import format_traceback, shorten
from trimaran.storage.limits import TRACEBACK_BYTES_MAX
from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

MESSAGE = "/v1/queues/q/messages/1"


@pytest.fixture(autouse=True)
def uncaptured_log(caplog):
    """pytest-xdist cannot pass on a captured log that has a lone surrogate."""
    caplog.set_level("CRITICAL", "trimaran")


def charge(kind=ValueError):
    password = "hunter" + str(2)
    try:
        raise ExceptionGroup("both", [KeyError(len(password)), OSError("file \udc80")])
    except ExceptionGroup as cause:
        raise kind("declined") from cause


async def received(client, count=1):
    queue = await client.queue("q").create()
    await queue.send_batch(["x"] * count)
    return await queue.receive_batch(count)


@pytest.mark.parametrize(("kind", "reason"), [(ValueError, "ValueError('declined')"), (DeadLetter, "declined")])
async def test_block_records_its_traceback_with_causes_beside_the_reason(client, kind, reason):
    (message,) = await received(client)
    async with message:
        charge(kind)
    history = await client.request("GET", f"{MESSAGE}/history")
    assert history["events"][0]["reason"] == reason
    assert all(each in history["traceback"] for each in ("in charge", "KeyError: 7", "OSError: file \\udc80"))
    assert "hunter2" not in history["traceback"]


def test_blocking_block_records_its_traceback():
    with InMemoryCluster() as client:
        queue = client.queue("q").create()
        queue.send("x")
        with queue.receive_batch(1)[0]:
            charge()
        assert "in charge" in client.request("GET", MESSAGE)["traceback"]


@pytest.mark.parametrize("broken", ["__str__", "__repr__", "__getattr__"])
async def test_exception_that_cannot_be_formatted_is_nacked(client, broken):
    (message,) = await received(client)
    message.logs_failure = False
    async with message:
        charge(type("Broken", (Exception,), {broken: lambda *_: 1 / 0}))
    assert (await client.request("GET", MESSAGE))["state"] == "delayed"


def test_huge_traceback_keeps_the_outer_and_inner_frames_of_each_cause():
    def descend(depth, innermost):
        if depth % 2:
            return descend(depth - 1, innermost)
        return descend(depth - 1, innermost) if depth else innermost()

    def translate():
        try:
            descend(200, charge)
        except ValueError as cause:
            raise RuntimeError("é" * 100_000) from cause

    with pytest.raises(RuntimeError) as raised:
        descend(200, translate)
    text = shorten(format_traceback(raised.value))
    assert len(text.encode()) <= TRACEBACK_BYTES_MAX
    assert all(each in text for each in ("in test_huge", "raise kind(", "ValueError: declined", "RuntimeError: é"))


async def test_refused_traceback_is_omitted_from_this_nack_and_the_next(client, monkeypatch):
    messages, request, sent = await received(client, 2), client.nodes.request, []

    async def proxy(method, path, params=None, **options):
        if path.endswith("/nack"):
            sent.append("traceback" in params)
            if sent[-1]:
                raise APIError(400, {})
        return await request(method, path, params, **options)

    monkeypatch.setattr(client.nodes, "request", proxy)
    for message in messages:
        async with message:
            charge()
    assert (sent, (await client.queue("q").info())["delayed"]) == ([True, False, False], 2)


async def test_node_repairs_and_shortens_tracebacks_and_discards_those_beyond_its_limit(node, client, monkeypatch):
    monkeypatch.setattr("trimaran.storage.work.tracebacks.TRACEBACKS_BYTES_MAX", TRACEBACK_BYTES_MAX)
    messages = await received(client, 2)
    nack = {"receipts": [each.receipt for each in messages], "traceback": "x" * 20_000 + "\ud800"}
    await ask(node, "POST", "/v1/queues/q/nack", json.dumps(nack).encode())
    first, second = [await client.request("GET", f"/v1/queues/q/messages/{each}") for each in (1, 2)]
    assert first["traceback"] == "x" * (TRACEBACK_BYTES_MAX - 3) + "\ufffd"
    assert (second["state"], "traceback" in second) == ("delayed", False)


async def test_only_keys_that_may_read_the_body_get_the_traceback():
    async with keyed_gateway() as node:
        keys = {role: (role.upper().ljust(20, "X"), "s" * 40) for role in ("admin", "viewer", "producer", "monitor")}
        for role, key in keys.items():
            make_key(node, *key, role)
        async with AsyncClient(f"http://127.0.0.1:{node.port}", key=":".join(keys["admin"])) as client:
            (message,) = await received(client)
            async with message:
                charge(DeadLetter)
        showing = [MESSAGE, f"{MESSAGE}/history", f"{MESSAGE}/history?consistency=local"]
        paths = [*showing, f"{MESSAGE}/why", "/v1/queues/q/await?message_id=1", "/v1/queues/q/messages", "/v1/audit"]
        for role, key in keys.items():
            answers = {path: await ask(node, "GET", path, Authorization=basic(*key)) for path in paths}
            found = [path for path in paths if "in charge" in str(answers[path].document)]
            assert found == (showing if role in ("admin", "viewer") else [])


async def test_task_records_where_it_failed_or_was_stuck():
    app, timed_out = App(), threading.Event()

    async def fails():
        charge()

    def fails_in_thread():
        charge()

    async def hangs():
        await asyncio.Event().wait()

    def hangs_in_thread():
        timed_out.wait()

    @app.on_failure
    async def end_thread(failure):
        if failure.task == "hangs_in_thread":
            timed_out.set()

    timeouts = {fails: None, fails_in_thread: None, hangs: 0.01, hangs_in_thread: 0.5}
    tasks = [app.task(name=each.__name__, attempts=1, timeout=limit)(each) for each, limit in timeouts.items()]
    async with InMemoryCluster(app) as client:
        jobs = {task.name: await task.aenqueue() for task in tasks}
        await client.run_until_idle()
        for name, job in jobs.items():
            traceback = (await client.request("GET", f"/v1/queues/tasks/messages/{job.id}"))["traceback"]
            assert f"in {name}\n" in traceback
            assert "in _attempt" not in traceback


async def test_large_batch_stores_a_mebibyte_of_tracebacks_in_all(client):
    receipts = [each.receipt for each in await received(client, 128)]
    await client.request("POST", "/v1/queues/q/nack", {"receipts": receipts, "traceback": "x" * TRACEBACK_BYTES_MAX})
    assert len((await client.request("GET", MESSAGE))["traceback"]) * 128 == 2**20


def test_traceback_of_a_task_starts_in_the_application():
    app = App()

    @app.task(name="pay", queue="q", attempts=1)
    def pay() -> None:
        raise ValueError

    with InMemoryCluster(app) as client:
        pay.enqueue()
        client.run_until_idle()
        assert client.request("GET", MESSAGE)["traceback"].splitlines()[1].endswith("in pay")
