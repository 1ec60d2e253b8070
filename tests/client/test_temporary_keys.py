"""The client, the workers, the adapters and the command get temporary keys for a token, and renew them."""

import asyncio
import logging
import os
import signal
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import web

from tests.client.test_nodes import closed_url, other_server
from tests.identity.test_key_edits import NARROW, OTHER, edit
from tests.identity.trusting_node import KEY, OTHER_SUBJECT, trusting_node
from tests.stream.peer import counts, streams_of
from tests.waiting import eventually
from trimaran import AccessDenied, AsyncClient, Client, TemporaryKey, Unavailable
from trimaran.cli.main import run
from trimaran.cli.terminal.saved_key import save
from trimaran.client.transport import temporary_keys
from trimaran.cluster.runtime.process import python
from trimaran.supervision.connection import connection_for_supervisor
from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

__all__ = ["closed_url"]
HOUR_S = 3600
JWT = "eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJhIn0.c2VjcmV0"


@pytest.fixture(autouse=True)
def token_file(tmp_path, monkeypatch):
    monkeypatch.delenv("TRIMARAN_KEY", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_KEY_ID", KEY)
    monkeypatch.setenv("TRIMARAN_TOKEN_FILE", str(tmp_path / "token"))
    return tmp_path / "token"


@pytest.fixture
async def site(request, monkeypatch, token_file):
    """A node whose temporary keys last an hour, or the number of seconds in the fixture's parameter."""
    async with trusting_node(monkeypatch, 1000 * getattr(request, "param", HOUR_S)) as site:
        token_file.write_text(site.issuer.token(exp=site.now_s + 100 * HOUR_S) + "\n")
        monkeypatch.setenv("TRIMARAN_URL", site.url)
        yield site


short_lived = pytest.mark.parametrize("site", [1], indirect=True)


@pytest.fixture
def clock(monkeypatch):
    """The monotonic clock by which the client renews. It moves only when the test steps it."""
    clock = SimpleNamespace(now_s=time.monotonic(), monotonic=lambda: clock.now_s)
    monkeypatch.setattr(temporary_keys, "time", clock)
    return clock


async def renewed(client):
    await asyncio.gather(*client.nodes.temporary_keys._tasks.values())


async def outlive_keys(site, count, streams):
    """Let several keys of one second expire, each after this number of open streams has been renewed."""
    await eventually(lambda: len(streams_of(site.node).open) == streams)
    opened = set(streams_of(site.node).open)
    for _ in range(count):
        site.now_s += 0.5
        await eventually(lambda: all(each.expires_s > site.now_s + 0.5 for each in opened))
        site.now_s += 0.5
        streams_of(site.node).check_callers()
    assert streams_of(site.node).open == opened


@pytest.mark.slow
async def test_concurrent_requests_share_one_exchange_on_the_first_node_that_works(site, closed_url):
    async with AsyncClient(f"{closed_url},{site.url}", retry_timeout=0) as client:
        await asyncio.gather(*(client.queue("jobs").info() for _ in range(20)))
    assert site.exchanges == 1


async def test_renewal_reads_the_file_again_and_keeps_the_old_key_while_it_fails(site, clock, token_file, caplog):
    async with AsyncClient(stream=False) as client:
        jobs, keys = client.queue("jobs"), client.nodes.temporary_keys
        await jobs.info()
        first, token = keys.fresh, token_file.read_text()
        clock.now_s += 0.499 * HOUR_S
        await jobs.info()
        await renewed(client)
        assert site.exchanges == 1
        token_file.write_text(site.issuer.token("untrusted-subject"))
        clock.now_s += 0.152 * HOUR_S
        for exchanges in (2, 3):
            for _ in range(3):
                await jobs.info()
                await renewed(client)
            assert (site.exchanges, keys.fresh) == (exchanges, first)
            clock.now_s += temporary_keys.RETRY_S_MAX
        [warning] = [each.message for each in caplog.records if each.name == "trimaran"]
        assert "cannot renew" in warning
        assert "untrusted-subject" in warning
        token_file.write_text(token)
        site.now_s += 1
        await jobs.info()
        await renewed(client)
        assert keys.fresh.id != first.id


async def test_renewal_asks_the_next_node(site, clock):
    async def unavailable(_):
        return web.Response(status=503)

    async with other_server(unavailable) as other, AsyncClient(f"{site.url},{other}", stream=False) as client:
        await client.queue("jobs").info()
        client.nodes.urls.reverse()
        clock.now_s += 0.7 * HOUR_S
        await client.queue("jobs").info()
        await renewed(client)
    assert site.exchanges == 2


@pytest.mark.parametrize("stream", [False, True])
async def test_key_that_expires_early_is_replaced_and_a_send_takes_effect_once(site, stream):
    async with AsyncClient(retry_timeout=0, stream=stream) as client:
        jobs = client.queue("jobs")
        assert await jobs.send("a", idempotency_key="k") == 1
        assert bool(await client.nodes.stream()) == stream
        site.now_s += HOUR_S
        assert [await jobs.send("a", idempotency_key="k"), await jobs.send("b")] == [1, 2]
        assert bool(await client.nodes.stream()) == stream
    assert site.exchanges == 2


async def test_client_gives_up_if_new_keys_have_expired_too(site):
    old = await site.credentials(1)
    site.now_s += 1

    async def outdated(_):
        return web.json_response({"id": old["key_id"], "secret": old["secret"], "lifetime_ms": 60_000})

    site.exchange_response = outdated
    async with AsyncClient(retry_timeout=0) as client:
        with pytest.raises(AccessDenied, match="check the node's clock"):
            await client.queue("jobs").info()


async def test_blocking_sends_renew_the_key_and_replace_an_expired_one(site, clock):
    client = Client(retry_timeout=0, stream=False)
    send = partial(asyncio.to_thread, client.queue("jobs").send)
    assert [await send("a"), await send("b"), site.exchanges] == [1, 2, 1]
    site.now_s += HOUR_S
    assert [await send("c"), site.exchanges] == [3, 2]
    clock.now_s += 0.7 * HOUR_S
    await send("d")
    await eventually(lambda: site.exchanges == 3)
    await asyncio.to_thread(client.close)


@pytest.mark.parametrize("in_query", [False, True], ids=["receive", "await"])
async def test_long_poll_that_ends_with_its_key_continues_for_the_remaining_wait(
    token_file, monkeypatch, clock, in_query
):
    polls = []
    token_file.write_text(JWT)

    async def node(request):
        if request.path == temporary_keys.PATH:
            return web.json_response({"id": f"ID{len(polls)}", "secret": "s", "lifetime_ms": 7000})
        wait_ms = int((request.query if in_query else msgspec.msgpack.decode(await request.read()))["wait_ms"])
        polls.append((wait_ms, request.headers["Authorization"], request.headers.get("Idempotency-Key")))
        clock.now_s += min(7, wait_ms / 1000) + 0.001
        return web.json_response({"messages": []})

    monkeypatch.setattr("trimaran.client.nodes.time", clock)
    async with other_server(node) as url, AsyncClient(url) as client:
        if in_query:
            await client.request("GET", "/v1/queues/jobs/await?key=wait_ms=1&wait_ms=20000")
        else:
            assert await client.queue("jobs").receive_batch(wait=20, lease=30) == []
    waits_ms, keys, idempotency_keys = zip(*polls, strict=True)
    assert (waits_ms, len(set(keys)), len(set(idempotency_keys))) == ((20_000, 12_999, 5998), 3, 1)


@pytest.mark.slow
@short_lived
async def test_stream_is_renewed_while_its_consumer_works(site):
    async with AsyncClient() as client:
        await site.send("a")
        async for message in client.queue("jobs").receive():
            async with message:
                await outlive_keys(site, 2, streams=1)
            break
    assert await counts(site.node) == (0, 0)
    assert 4401 not in site.node._server.meter.stream_closes


@short_lived
async def test_token_of_another_holder_moves_the_consumer_to_a_new_stream(site, token_file):
    async with AsyncClient() as client:
        receiving = asyncio.create_task(anext(aiter(client.queue("jobs").receive())))
        await eventually(lambda: site.node._server.meter.subscriptions)
        token_file.write_text(site.issuer.token(OTHER_SUBJECT))
        callers = streams_of(site.node)._callers
        await eventually(
            lambda: [each.caller.grant.holder_name for each in callers.values()] == [f"k8s:{OTHER_SUBJECT}"]
        )
        await site.send("a")
        assert (await receiving).body == "a"


async def test_token_function_is_called_for_every_exchange(site, monkeypatch):
    monkeypatch.setenv("TRIMARAN_KEY", "ID:an argument replaces both variables")
    async with AsyncClient(key=TemporaryKey(KEY, token=site.issuer.token)) as client:
        for _ in range(2):
            await client.queue("jobs").info()
            site.now_s += 2 * HOUR_S  # the first token expires too


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (None, "token cannot be read: No such file"),
        (b" \n", "token is empty"),
        (b"ID:\xffhidden", "not a JSON Web Token"),
    ],
)
async def test_unusable_token_file_is_named_and_not_sent(site, token_file, content, cause):
    token_file.unlink() if content is None else token_file.write_bytes(content)
    async with AsyncClient() as client:
        with pytest.raises(AccessDenied, match=f"{cause}.*TRIMARAN_TOKEN_FILE") as raised:
            await anext(aiter(client.queue("jobs").receive()))
    assert (site.exchanges, "hidden" in repr(raised.value)) == (0, False)


@pytest.mark.parametrize(("function", "cause"), [({}.popitem, "raised KeyError"), (JWT.encode, "type bytes")])
async def test_failing_token_function_is_reported(site, function, cause):
    async with AsyncClient(key=TemporaryKey(KEY, token=function)) as client:
        with pytest.raises(AccessDenied, match=cause):
            await client.queue("jobs").info()


@pytest.mark.parametrize("stale", ["expired", "missing"])
async def test_token_that_goes_stale_is_an_outage_but_one_that_loses_its_trust_is_not(site, token_file, stale):
    async with AsyncClient(stream=False, retry_timeout=0) as client:
        jobs = client.queue("jobs")
        await jobs.info()
        site.now_s += 2 * HOUR_S
        token_file.write_text(site.issuer.token(exp=site.now_s - HOUR_S))
        if stale == "missing":
            token_file.unlink()
        with pytest.raises(Unavailable, match="expired" if stale == "expired" else "cannot be read"):
            await jobs.info()
        token_file.write_text(site.issuer.token("untrusted-subject"))
        with pytest.raises(AccessDenied, match="untrusted-subject"):
            await jobs.info()
        token_file.write_text(site.issuer.token())
        await jobs.info()


async def test_refused_token_raises_the_cause(site, token_file):
    token_file.write_text(site.issuer.token(aud="other"))
    async with AsyncClient() as client:
        with pytest.raises(AccessDenied, match="audience") as raised:
            await client.queue("jobs").send("a")
    assert raised.value.error_type == "invalid-token"


@pytest.mark.parametrize(
    ("status", "error", "cause"),
    [
        (200, AccessDenied, "is not a Trimaran node"),
        (307, AccessDenied, "redirects"),
        (400, AccessDenied, "responded with 400"),
        (404, AccessDenied, "does not serve /v1/temporary-keys"),
        (502, Unavailable, "cannot get a temporary key"),
    ],
)
@pytest.mark.parametrize("content_type", ["text/plain", "application/json"])
async def test_failed_exchange_is_explained_without_the_token(token_file, caplog, status, error, cause, content_type):
    async def echo(request):
        body = await request.text() if "json" in content_type else f"you sent {await request.text()}"
        return web.Response(status=status, text=body, content_type=content_type, headers={"Location": "/other"})

    caplog.set_level(logging.DEBUG)
    token_file.write_text(JWT)
    async with other_server(echo) as url, AsyncClient(url, retry_timeout=0) as client:
        with pytest.raises(error, match=cause) as raised:
            await client.queue("jobs").send("a")
    assert "eyJ" not in repr(raised.value) + caplog.text
    assert getattr(raised.value, "outcome", "not_done") == "not_done"


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"TRIMARAN_KEY": "ID:hidden"}, "both TRIMARAN_KEY and TRIMARAN_TOKEN_FILE are set"),
        ({"TRIMARAN_KEY_ID": ""}, "TRIMARAN_TOKEN_FILE needs TRIMARAN_KEY_ID"),
        ({"TRIMARAN_TOKEN_FILE": ""}, "TRIMARAN_KEY_ID needs TRIMARAN_TOKEN_FILE"),
        ({"TRIMARAN_KEY_ID": "ID:hidden"}, "without a secret"),
        ({"TRIMARAN_TOKEN_FILE": JWT + "hidden"}, "is a token"),
        ({"TRIMARAN_URL": "mq.invalid:7700"}, "has no scheme"),
    ],
)
def test_wrong_variables_are_refused_without_their_values(monkeypatch, capsys, variables, cause):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=cause) as raised:
        Client()
    assert run(["queues"]) == 2
    output = capsys.readouterr().err
    assert cause in output
    assert "hidden" not in output + str(raised.value)


def test_temporary_key_needs_one_source_and_shows_no_token():
    for arguments in ({}, {"token_file": "token", "token": str}, {"token": JWT}):
        with pytest.raises(ValueError, match="token"):
            TemporaryKey(KEY, **arguments)
    assert JWT not in repr(TemporaryKey(KEY, token=partial(str, JWT)))


async def test_command_prefers_the_token_to_a_saved_key(site):
    save("SAVED", "revoked", os.environ["TRIMARAN_URL"])
    assert await asyncio.to_thread(run, ["send", "jobs", "a"]) == 0
    assert await counts(site.node) == (1, 0)


@pytest.mark.slow
async def test_benchmark_uses_a_temporary_key(site, monkeypatch):
    monkeypatch.setenv("TRIMARAN_KEY", "")  # the command sets it, and the fixture restores it
    assert await asyncio.to_thread(run, ["bench", "--messages", "10", "--connections", "1", "--json"]) == 0


async def test_kombu_takes_a_temporary_key_as_a_transport_option(site, monkeypatch):
    from kombu import Connection

    import trimaran.kombu  # noqa: F401 - it makes the transport known

    def send():
        options = {"key": TemporaryKey(KEY, token=site.issuer.token)}
        with Connection(site.url.replace("http", "trimaran"), transport_options=options) as connection:
            connection.connect()  # otherwise kombu would retry a refusal forever
            connection.SimpleQueue("jobs").put("a")

    monkeypatch.setenv("TRIMARAN_KEY_ID", "UNUSED")
    await asyncio.to_thread(send)
    assert await counts(site.node) == (1, 0)


async def test_in_memory_cluster_needs_no_token():
    app = App(key=(key := TemporaryKey(KEY, token_file="missing")))

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    async with InMemoryCluster(app) as client:
        assert await (await add.aenqueue(1, 2)).result(30) == 3
        await client.queue("tasks").info()
    assert app.key is key


def test_worker_refuses_a_token_function_that_its_supervisor_cannot_import():
    with pytest.raises(ValueError, match="top level of a module"):
        connection_for_supervisor(App(key=TemporaryKey(KEY, token=lambda: JWT)))


WORKER = f"""
import os, pathlib, time
from trimaran import TemporaryKey
from trimaran.tasks import App

def token():
    return pathlib.Path("token").read_text()

app = App(key=TemporaryKey("{KEY}", token=token), queue="jobs")

@app.task(name="work")
def work():
    pathlib.Path("started").touch()
    while not os.path.exists("finish"):
        time.sleep(0.01)
    if not (child := os.fork()):
        app.client.queue("forked").create().send("a")
        os._exit(0)
    return os.waitpid(child, 0)[1]
"""


@short_lived
@pytest.mark.processes
async def test_worker_and_its_supervisor_renew_their_streams_during_a_long_task(site, tmp_path):
    app = App(queue="jobs")
    job = await app.task(name="work")(lambda: 0).aenqueue()
    (tmp_path / "shop.py").write_text(WORKER)
    command = python("trimaran.cli.main", "work", "shop:app")
    worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, process_group=0)
    try:
        await eventually(partial(asyncio.to_thread, (tmp_path / "started").exists), "the task starts", 90)
        await outlive_keys(site, 2, streams=2)
        (tmp_path / "finish").touch()
        assert await job.result(30) == 0
        assert await counts(site.node, "forked") == (1, 0)
        worker.terminate()
        assert await worker.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        await worker.wait()
        await app.close()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_token_file_may_have_any_unicode_encoding(token_file, encoding):
    token_file.write_text(f"{JWT}\r\n", encoding)
    assert TemporaryKey(KEY, token_file=token_file)._read_token() == JWT


async def test_kombu_reconnects_without_a_token(site, token_file):
    from kombu import Connection

    import trimaran.kombu  # noqa: F401 - it makes the transport known

    def send():
        with Connection(site.url.replace("http", "trimaran")) as connection:
            connection.connect()
            connection.SimpleQueue("jobs").put("a")

    await asyncio.to_thread(send)
    token_file.unlink()
    await asyncio.to_thread(send)
    assert await counts(site.node) == (2, 0)


OUTAGE = """
@app.task(name="lose")
async def lose():
    os.remove("token")

@app.task(name="branch", timeout=90)
def branch():
    pathlib.Path("finish").touch()
    work.function()
"""


@pytest.mark.processes
@pytest.mark.parametrize("source", ["token=token", pytest.param("token_file='token'", marks=pytest.mark.extended)])
async def test_later_processes_of_a_worker_run_without_a_token(site, tmp_path, source):
    """The second task runs in a task process of a replacement, and forks."""
    app = App(queue="jobs")
    (tmp_path / "shop.py").write_text(WORKER.replace("token=token", source) + OUTAGE)
    command = python("trimaran.cli.main", "work", "shop:app", "--max-tasks", "1")
    worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, process_group=0)
    try:
        for name in ("lose", "branch"):
            await app.task(name=name)(lambda: None).aenqueue()

            async def has_ended():
                return worker.returncode is not None or await counts(site.node) == (0, 0)

            await eventually(has_ended, "the task ends", 90)
        assert worker.returncode is None
        assert await counts(site.node, "forked") == (1, 0)
        worker.terminate()
        assert await worker.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        await worker.wait()
        await app.close()


@pytest.mark.parametrize("stream", [False, True])
async def test_client_outlasts_a_narrower_trust_only_while_its_token_matches(site, token_file, stream):
    token_file.write_text(site.issuer.token(ref="main"))
    async with AsyncClient(stream=stream) as client:
        jobs = client.queue("jobs")
        waiting = asyncio.create_task(anext(aiter(jobs.receive())))
        await site.node.client.waiting.wait()
        await edit(site, NARROW)
        await jobs.send("a")
        message = await waiting
        await message.ack()
        assert (message.body, await counts(site.node)) == ("a", (0, 0))
        await edit(site, OTHER)
        with pytest.raises(AccessDenied, match="trust"):
            await jobs.send("b")
