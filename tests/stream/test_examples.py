"""The examples in docs/use/streams.md and examples/stream, in Node.js and in Chromium."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.typedefs import Handler

from tests.api.fake_client import Gateway, gateway
from tests.api.keys import SEAL, make_key
from tests.api.validated_requests import ask
from tests.console.browser import Browser
from tests.console.conftest import chromium
from tests.manual.pages import ROOT, code_blocks
from tests.processes.nodes import Cluster
from tests.stream.peer import TIMEOUT_S, counts, streams_of
from tests.waiting import eventually
from trimaran.api.access import sealing
from trimaran.api.stream import frames
from trimaran.api.stream.stream import Stream
from trimaran.storage.operations.access_keys import RevokeAccessKey
from trimaran.storage.operations.settle import Ack, Nack

pytestmark = pytest.mark.extended

__all__ = ["chromium"]

(SCRIPT,) = (block.text for block in code_blocks((ROOT / "docs/use/streams.md").read_text()) if block.language == "js")
CLIENT = (ROOT / "examples/stream/stream.mjs").read_text()
PAGE = (ROOT / "examples/stream/orders.html").read_text()
KEY = "TRIBROWSERBROWSER001"
PRELUDE = """
import { once } from "node:events";
import { connect } from "./stream.mjs";
const url = process.argv[2];
const print = (value) => console.log(JSON.stringify(value));
const caught = (promise) => promise.then(() => null, (error) => ({ ...error }));
"""
FAILING = """
const stream = await connect(url, null, { heartbeatMs: 250 });
print(await caught(stream.call("send", "nowhere", { body: "x" })));
await stream.subscribe("jobs", 1, () => { throw new Error("x" + "🚤".repeat(1000)); });
await once(process.stdin.resume(), "end");
print(await caught(stream.call("send", "jobs", { body: "after the heartbeats" })));
stream.close();
"""
INTERRUPTED = """
const stream = await connect(url, null, { heartbeatMs: 1000 });
const send = () => caught(stream.call("send", "jobs", { body: "x" }));
print(await send());
await once(process.stdin, "data");
const unanswered = send();
print("sent");
print([await unanswered, (await stream.failed).message, await send()]);
print(await caught(connect(url, null, { heartbeatMs: 100 })));
"""
IN_ORDER = """
const stream = await connect(url), handled = [];
for (const body of ["a1", "a2", "b1"]) await stream.call("send", "steps", { body, group: body[0] });
await new Promise((resolve) => stream.subscribe("steps", 10, ({ body }) => {
  if (body === "a1") throw new Error();
  handled.push(body);
  resolve();
}));
print(handled);
stream.close();
"""


@asynccontextmanager
async def running(script: str, folder: Path, url: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a program that imports the page's client, and connects to the node at the HTTP address `url`."""
    (folder / "stream.mjs").write_text(CLIENT)
    (folder / "main.mjs").write_text(script)
    argv = ("node", "main.mjs", f"ws{url.removeprefix('http')}/v1/stream")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*argv, cwd=folder, stdin=pipe, stdout=pipe)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def printed(process: asyncio.subprocess.Process) -> Any:
    return json.loads(await process.stdout.readline())


@pytest.mark.needs("node")
async def test_client_keeps_a_fifo_group_in_order_after_a_failure(node: Gateway, tmp_path: Path) -> None:
    await ask(node, "PUT", "/v1/queues/steps", {"fifo": True})
    async with running(PRELUDE + IN_ORDER, tmp_path, f"http://localhost:{node.port}") as process:
        assert await printed(process) == ["b1"]


@pytest.mark.needs("node")
async def test_node_example_sends_receives_and_acks(node: Gateway, tmp_path: Path) -> None:
    await ask(node, "PUT", "/v1/queues/orders", {})
    async with running(SCRIPT, tmp_path, f"http://localhost:{node.port}") as process:
        output, _ = await process.communicate()
    assert process.returncode == 0
    assert sorted(output.decode().splitlines()) == ["received ketch", "received sloop", "received yawl"]
    await eventually(lambda: not streams_of(node)._tasks, timeout_s=TIMEOUT_S)
    assert await counts(node, "orders") == (0, 0)


@pytest.mark.needs("node")
async def test_node_example_keeps_errors_nacks_failures_and_stays_open_while_idle(
    node: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, handle = list[frames.Frame](), Stream.handle
    monkeypatch.setattr(Stream, "handle", lambda self, batch: (seen.extend(batch), handle(self, batch)))

    def nacks() -> list[Nack]:
        return [each for each in node.client.asked if type(each) is Nack]

    await ask(node, "POST", "/v1/queues/jobs/messages", {"body": "x"})
    async with running(PRELUDE + FAILING, tmp_path, f"http://localhost:{node.port}") as process:
        error = await printed(process)
        assert (error["status"], error["type"]) == (404, "urn:trimaran:queue-not-found")
        await eventually(lambda: nacks() and sum(type(each) is frames.Ping and each.id > 0 for each in seen) > 4)
        assert [(each.delay_ms, each.reason[:9]) for each in nacks()] == [(-1, "Error: x🚤")]
        process.stdin.close()
        assert await printed(process) is None
        assert await process.wait() == 0


@pytest.mark.processes
@pytest.mark.needs("node")
async def test_node_example_rejects_calls_when_its_node_is_frozen_or_killed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, count=1) as cluster:
        node = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {})
        for is_killed in (False, True):
            async with running(PRELUDE + INTERRUPTED, tmp_path, node.url) as process:
                assert await printed(process) is None
                node.signal(signal.SIGSTOP)
                process.stdin.write(b"\n")
                assert await printed(process) == "sent"
                if is_killed:
                    node.kill()
                unanswered, cause, later = await printed(process)
                assert (unanswered["outcome"], later["outcome"]) == ("unknown", "not_done")
                assert cause.endswith("does not respond") != is_killed, cause
                assert await printed(process) is not None, "connecting fails too"
            if not is_killed:
                node.signal(signal.SIGCONT)
                await cluster.ready("n1")


@web.middleware
async def serve_example(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Serve the page from the node's origin, as a reverse proxy would."""
    files = {
        "/shop": (PAGE, "text/html"),
        "/stream.mjs": (CLIENT, "text/javascript"),
        "/favicon.ico": ("", "image/png"),
    }
    if request.path not in files:
        return await handler(request)
    return web.Response(text=files[request.path][0], content_type=files[request.path][1])


async def test_browser_example_shows_orders_until_its_key_is_revoked(chromium: Browser) -> None:
    sealing.make(SEAL)
    async with gateway(None, serve_example, seal_key=SEAL) as node, chromium.tab() as tab:
        await ask(node, "PUT", "/v1/queues/orders", {})
        await ask(node, "POST", "/v1/queues/orders/messages", {"body_json": {"item": "<b>sloop</b>"}})
        make_key(node, "TRIADMINADMINADMIN01", "other", "admin")
        make_key(node, KEY, "secret", "consumer", "orders")
        await tab.go(f"http://127.0.0.1:{node.port}/shop")
        await tab.run(f"f = document.forms[0]; f.key_id.value = '{KEY}'; f.secret.value = 'secret'; f.requestSubmit()")
        await tab.until("document.querySelector('li')?.textContent === '<b>sloop</b>'")
        await eventually(lambda: any(type(each) is Ack for each in node.client.asked))
        assert await counts(node, "orders") == (0, 0)
        node.client._apply(RevokeAccessKey(KEY))
        await tab.until("document.querySelector('output').textContent === 'The access key was revoked.'")

        await tab.go(f"http://localhost:{node.port}/shop")  # another origin
        opened = f"""new Promise((resolve) => {{
            const socket = new WebSocket("ws://127.0.0.1:{node.port}/v1/stream");
            socket.onopen = () => resolve(true);
            socket.onerror = () => resolve(false);
        }})"""
        assert await tab.run(opened) is False
        await tab.run("0")
        assert ["403" in error for error in tab.errors] == [True]
        tab.errors.clear()
