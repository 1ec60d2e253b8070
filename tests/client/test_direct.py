"""A lone blocking send uses a connection in the caller's thread, with the retries and errors of all other requests."""

import asyncio
from asyncio import to_thread

import pytest
from aiohttp import web

from tests.client.test_nodes import closed_url, other_server  # noqa: F401
from trimaran import APIError, Client, NotFound, TooLarge, TooManyRequests, Unavailable
from trimaran.client.background import LOOP


def send(urls, body="x", **arguments):
    with Client(urls, **arguments) as client:
        return client.queue("q").send(body)


@pytest.mark.slow
async def test_direct_send_and_publish_do_not_use_the_background_loop(node, client, monkeypatch):
    queue = await client.queue("q", str).create()
    await (await client.topic("t").create()).subscribe(queue)
    first = await queue.send("keyed", idempotency_key="k")
    blocking = Client(f"http://127.0.0.1:{node.port}")
    monkeypatch.setattr(LOOP, "start", None)
    assert await to_thread(blocking.queue("q", str).send, "keyed", idempotency_key="k") == first
    assert await to_thread(blocking.topic("t").publish, "published") == ["q"]
    with pytest.raises(NotFound, match=r"Create it: client.queue\('nowhere'\).create\(\)"):
        await to_thread(blocking.queue("nowhere").send, "x")
    assert [item["body"] for item in await queue.peek()] == ["keyed", "published"]


@pytest.mark.slow
async def test_direct_send_of_an_oversized_request_raises_too_large(node, client):
    await client.queue("q").create()
    with pytest.raises(TooLarge):
        await to_thread(send, f"http://127.0.0.1:{node.port}", "x" * 40_000_000, retry_timeout=0)


@pytest.mark.parametrize("first", ["disconnect", "502", "429", "chunked"])
async def test_direct_send_is_retried_with_the_same_key_and_body(first):
    seen = []

    async def flaky(request):
        seen.append((request.path, request.headers["Idempotency-Key"], await request.read()))
        response = web.json_response({"messages": [{"message_id": 7}]})
        if first == "chunked":
            response.enable_chunked_encoding()
        elif len(seen) == 1 and first == "disconnect":
            request.transport.close()
        elif len(seen) == 1:
            return web.Response(status=int(first), headers={"Retry-After": "0"})
        return response

    async with other_server(flaky) as url:
        assert await to_thread(send, f"{url}prefix") == 7
    assert seen == [seen[0]] * 2
    assert seen[0][0] == "/prefix/v1/queues/q/messages"


async def test_direct_send_fails_over_and_reports_each_node(node, client, closed_url):  # noqa: F811
    await client.queue("q").create()
    assert await to_thread(send, f"{closed_url},http://127.0.0.1:{node.port}", retry_timeout=0) == 1
    with pytest.raises(Unavailable, match="connection refused") as raised:
        await to_thread(send, closed_url, retry_timeout=0)
    assert raised.value.outcome == "not_done"
    with pytest.raises(Unavailable, match="TLS handshake failed"):
        await to_thread(send, f"https://127.0.0.1:{node.port}", retry_timeout=0)


@pytest.mark.parametrize(
    ("response", "error", "text"),
    [
        ({"status": 429, "headers": {"Retry-After": "600"}}, TooManyRequests, None),
        ({"status": 301, "headers": {"Location": "https://example.org/"}}, APIError, "redirects to"),
        ({"text": "Welcome"}, APIError, "is not a Trimaran node"),
    ],
)
async def test_direct_send_is_not_repeated_after_a_final_error(response, error, text):
    seen = []

    async def other(request):
        seen.append(request)
        return web.Response(**response)

    async with other_server(other) as url:
        with pytest.raises(error, match=text):
            await to_thread(send, url)
    assert len(seen) == 1


async def test_direct_connection_is_reused_and_replaced_after_the_node_closes_it():
    transports = []

    async def record(request):
        transports.append(request.transport)
        return web.json_response({"messages": [{"message_id": 1}]})

    async with other_server(record) as url:
        queue = Client(url, retry_timeout=0).queue("q")
        for _ in range(2):
            await to_thread(queue.send, "x")
        transports[0].close()
        await asyncio.sleep(0)
        await to_thread(queue.send, "x")
    assert transports[0] is transports[1] is not transports[2]
