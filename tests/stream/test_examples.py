"""The examples in docs/use/streams.md, in Node.js and in Chromium."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.typedefs import Handler

from tests.api.fake_client import Gateway, gateway
from tests.api.keys import SEAL, make_key
from tests.api.validated_requests import ask
from tests.console.browser import Browser
from tests.console.conftest import chromium
from tests.manual.pages import ROOT, code_blocks
from tests.stream.peer import TIMEOUT_S, counts, streams_of, until
from trimaran.api.access import sealing
from trimaran.storage.operations.access_keys import RevokeAccessKey
from trimaran.storage.operations.settle import Ack

__all__ = ["chromium"]

CLIENT, SCRIPT, PAGE = (
    block.text for block in code_blocks((ROOT / "docs/use/streams.md").read_text()) if block.language in ("js", "html")
)
KEY = "TRIBROWSERBROWSER001"


@pytest.mark.needs("node")
async def test_node_example_sends_receives_and_acks(node: Gateway, tmp_path: Path) -> None:
    await ask(node, "PUT", "/v1/queues/orders", {})
    (tmp_path / "stream.mjs").write_text(CLIENT)
    (tmp_path / "orders.mjs").write_text(SCRIPT)
    argv = ("node", "--experimental-websocket", "orders.mjs", f"ws://localhost:{node.port}/v1/stream")
    process = await asyncio.create_subprocess_exec(*argv, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)
    try:
        printed, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0
    assert sorted(printed.decode().splitlines()) == ["received ketch", "received sloop", "received yawl"]
    await until(lambda: not streams_of(node)._tasks)
    assert await counts(node, "orders") == (0, 0)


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
        await until(lambda: any(type(each) is Ack for each in node.client.asked))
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
