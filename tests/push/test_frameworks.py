"""Push to handlers in real frameworks, directly and behind nginx."""

import asyncio
import socket
import sys
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from tests.client.proxies import nginx
from tests.clients import npm
from tests.manual.pages import ROOT
from tests.processes.nodes import free_ports
from tests.waiting import eventually

pytestmark = [pytest.mark.extended, pytest.mark.processes]
MODULE = "tests.push.job_handlers"
SERVERS = {
    "fastapi": f"{sys.executable} -m uvicorn {MODULE}:fastapi_app --port {{port}} --no-access-log",
    "flask": f"{sys.executable} -m gunicorn {MODULE}:flask_app --bind 127.0.0.1:{{port}} --threads 8",
    "express": f"node {npm.PLACE}/jobs.mjs {{port}}",
}


@pytest.mark.parametrize("proxy", [None, "", "proxy_buffering off;"], ids=["direct", "nginx", "nginx unbuffered"])
@pytest.mark.parametrize("server", SERVERS)
async def test_streaming_handler_finishes_its_jobs_in_order_and_a_crash_is_retried(node, tmp_path, server, proxy):
    if server == "express":
        npm.need()
    (port,), log = free_ports(1), tmp_path / "handler.log"

    async def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    async with AsyncExitStack() as stack:
        argv = SERVERS[server].format(port=port).split()
        handler = await asyncio.create_subprocess_exec(*argv, cwd=ROOT, stdout=stack.enter_context(log.open("w")))
        stack.push_async_callback(handler.wait)
        stack.callback(handler.terminate)
        await eventually(listens, "the handler listens")
        url = f"http://127.0.0.1:{port}"
        if proxy is not None:
            url = await stack.enter_async_context(nginx(SimpleNamespace(port=port), tmp_path, proxy))
        await node.target(url, settings={"fifo": True}, timeout_ms=60_000)
        await node.send(*({"body": job, "group": "g"} for job in ("crash", "last")))
        await node.drained()
        assert log.read_text().splitlines() == ["done crash 2", "done last 1"]
