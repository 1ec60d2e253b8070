"""Requests end at some node: once, however many have to be asked."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.api.fake_client import Gateway, gateway, unknown
from tests.api.keys import SEAL, make_key
from tests.processes.nodes import eventually
from trimaran import AccessDenied, APIError, AsyncClient, TooManyRequests, Unavailable
from trimaran.api.access import sealing
from trimaran.cluster.client.errors import ClusterError


@pytest.fixture
def nobody() -> str:
    """Where nobody listens."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{free.getsockname()[1]}"


@asynccontextmanager
async def somebody(handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> AsyncIterator[str]:
    """The URL of a server that is no node: a proxy, or something else altogether."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler)
    async with TestServer(app) as server:
        yield str(server.make_url("/"))


async def test_the_next_node_is_asked_when_one_is_dead(node: Gateway, nobody: str) -> None:
    async with AsyncClient(f"{nobody},http://127.0.0.1:{node.port}") as client:
        queue = await client.queue("q", int).create()
        assert await queue.send(1) == 1


async def test_what_may_have_happened_is_repeated_and_happens_once(client: AsyncClient, node: Gateway) -> None:
    queue = await client.queue("q", int).create()
    node.client.fails_with = unknown()
    sending = asyncio.create_task(queue.send(1))
    asked = len(node.client.asked)
    while len(node.client.asked) < asked + 3:  # noqa: ASYNC110
        await asyncio.sleep(0)
    node.client.fails_with = None
    await sending
    deduplicate = {each.key for each in node.client.asked[asked:]}  # type: ignore[union-attr]
    assert len(deduplicate) == 1, "the same request under the same key"
    assert len(await queue.peek()) == 1


@pytest.mark.parametrize(
    ("trouble", "outcome"),
    [(ClusterError("not_done", "no leader is known"), "not_done"), (unknown(), "unknown")],
)
async def test_patience_ends_and_says_whether_it_may_have_happened(
    node: Gateway, trouble: ClusterError, outcome: str
) -> None:
    node.client.fails_with = trouble
    async with AsyncClient(f"http://127.0.0.1:{node.port}", retry_timeout=0.05) as client:
        with pytest.raises(Unavailable, match=trouble.detail) as raised:
            await client.queue("q", int).send(1)
    assert raised.value.outcome == outcome


async def test_nobody_there_is_told_in_a_sentence(nobody: str) -> None:
    async with AsyncClient(nobody, retry_timeout=0.05) as client:
        with pytest.raises(Unavailable, match="no node has done it within 0.05 s.*nothing listens there") as raised:
            await client.queue("q").info()
    assert raised.value.outcome == "not_done"


@pytest.mark.parametrize("urls", ["", "localhost:port", ","])
def test_what_is_no_url_is_refused_at_once(urls: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIMARAN_URL", urls or "nowhere")
    with pytest.raises(ValueError, match="names no nodes"):
        AsyncClient(urls)


async def test_the_environment_says_where_and_who(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="ID:SECRET"):
        AsyncClient(key="secret")
    sealing.make(SEAL)
    async with gateway(seal_key=SEAL) as node:
        make_key(node.client, "THEADMINOFTESTS1", "secret", "admin")
        monkeypatch.setenv("TRIMARAN_URL", f"http://127.0.0.1:{node.port}")
        async with AsyncClient() as client:
            with pytest.raises(AccessDenied, match="It is not known who asks"):
                await client.queue("q").create()
        monkeypatch.setenv("TRIMARAN_KEY", "THEADMINOFTESTS1:secret")
        async with AsyncClient() as client:
            await client.queue("q").create()


@pytest.mark.parametrize("status", [502, 504])
async def test_a_proxy_that_has_lost_its_node_is_no_refusal(node: Gateway, status: int) -> None:
    async def proxy(request: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text="<html>Bad Gateway</html>", content_type="text/html")

    async with somebody(proxy) as url, AsyncClient(f"{url},http://127.0.0.1:{node.port}") as client:
        queue = await client.queue("q", int).create()
        assert await queue.send(1) == 1
    async with somebody(proxy) as url, AsyncClient(url, retry_timeout=0.05) as client:
        with pytest.raises(Unavailable, match="Bad Gateway") as raised:
            await client.queue("q", int).send(1)
    assert raised.value.outcome == "unknown", "the proxy may have lost the answer"


async def test_a_redirect_says_which_url_to_give() -> None:
    async def redirect(request: web.BaseRequest) -> web.Response:
        return web.Response(status=301, headers={"Location": "https://queue.example.org/"})

    async with somebody(redirect) as url, AsyncClient(url) as client:
        with pytest.raises(APIError, match=r"redirects to https://queue.example.org/\. Give the client that URL"):
            await client.queue("q").send("x")


@pytest.mark.parametrize("answer", ["<html>Welcome!</html>", "[]"])
async def test_a_server_that_is_no_node_is_told_from_one(answer: str) -> None:
    async def website(request: web.BaseRequest) -> web.Response:
        return web.Response(text=answer, content_type="text/html")

    async with somebody(website) as url, AsyncClient(url) as client:
        with pytest.raises(APIError, match="is no node of Trimaran"):
            await client.queue("q").send("x")


@pytest.mark.parametrize("after", ["0", "a while", "Thu, 17 Dec 2026 12:00:00 GMT"])
async def test_one_who_asks_too_often_waits_as_long_as_the_answer_says(after: str) -> None:
    asked = list[str]()

    async def busy(request: web.BaseRequest) -> web.Response:
        asked.append(request.headers["Idempotency-Key"])
        if len(asked) < 2:
            return web.Response(status=429, headers={"Retry-After": after})
        return web.json_response({"messages": [{"message_id": 1}]})

    async with somebody(busy) as url, AsyncClient(url) as client:
        assert await client.queue("q").send("x") == 1
    assert len(set(asked)) == 1


async def test_a_quota_that_outlasts_all_patience_is_named() -> None:
    async def busy(request: web.BaseRequest) -> web.Response:
        return web.json_response({"title": "The quota is used up"}, status=429, headers={"Retry-After": "600"})

    async with somebody(busy) as url, AsyncClient(url) as client:
        with pytest.raises(TooManyRequests, match="The quota is used up"):
            await client.queue("q").send("x")


async def test_who_waits_for_nodes_is_told_so(
    nobody: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trimaran.client.nodes.LOG_OUTAGE_AFTER_S", 0.0)
    async with AsyncClient(nobody, retry_timeout=0.2) as client:
        told = await asyncio.gather(*(client.queue("q").info() for _ in range(5)), return_exceptions=True)
    assert all(isinstance(each, Unavailable) and "Look whether the nodes run" in str(each) for each in told)
    (logged,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert "trying on for 0.2 s" in logged.getMessage()


def test_a_client_goes_on_in_the_next_event_loop(nobody: str) -> None:
    """As with `asyncio.run` twice, and with pytest, which has a loop for each test."""

    async def website(request: web.BaseRequest) -> web.Response:
        return web.json_response({"ready": 1})

    client = AsyncClient("http://127.0.0.1:1")

    async def use() -> None:
        async with somebody(website) as url:
            client.nodes.urls = [url.rstrip("/")]
            assert await client.queue("q").info() == {"ready": 1}

    asyncio.run(use())
    asyncio.run(use())
    asyncio.run(client.close())


async def test_a_client_of_another_running_loop_says_what_to_do(client: AsyncClient) -> None:
    await client.queue("q").create()
    with pytest.raises(RuntimeError, match="belongs to one event loop"):
        await asyncio.to_thread(lambda: asyncio.run(client.queue("q").info()))


def test_a_certificate_that_is_not_there_is_named() -> None:
    with pytest.raises(ValueError, match="there is no file /nowhere/ca.pem"):
        AsyncClient("https://a:7700", ca="/nowhere/ca.pem")


async def test_a_client_that_is_dropped_closes_its_connections(node: Gateway) -> None:
    client = AsyncClient(f"http://127.0.0.1:{node.port}")
    await client.queue("q").create()
    http = client.nodes._http
    del client
    gc.collect()

    async def is_closed() -> bool:
        return http.closed

    await eventually(is_closed, "its connections are closed")
