"""HTTPS responses to a client that does not read, on the event loop that nodes use."""

import asyncio
import re
import socket

import msgspec
import pytest
import uvloop
from aiohttp import ClientSession, TCPConnector

from tests.api.fake_client import FakeClient
from tests.api.test_https import Place, place
from tests.stream.peer import TIMEOUT_S
from tests.waiting import eventually
from trimaran.api.app import HttpServer
from trimaran.api.http.settings import HttpSettings

__all__ = ["place"]
BODY = "a" * 500_000


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_https_response_stays_in_the_memory_budget_until_it_is_read(place: Place, form: str) -> None:
    async def run() -> None:
        server = HttpServer(FakeClient(), HttpSettings(), place.certificate)
        port = await server.start("127.0.0.1", 0)
        served, tls = server._runner.server, place.tls_context()
        async with ClientSession(f"https://localhost:{port}", connector=TCPConnector(ssl=tls)) as http:
            await http.put("/v1/queues/jobs", json={})
            for _ in range(2):
                assert (await http.post("/v1/queues/jobs/messages", json={"body": BODY})).status == 201
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls, server_hostname="localhost")
        try:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            writer.transport.pause_reading()
            head = f"POST /v1/queues/jobs/receive HTTP/1.1\r\nHost: localhost\r\nAccept: application/{form}\r\n"
            writer.write(f'{head}Content-Type: application/json\r\nContent-Length: 9\r\n\r\n{{"max":2}}'.encode())
            await eventually(lambda: len(served.clients) == 1)
            [connection] = served.clients
            await eventually(lambda: connection.writing_paused or connection._response_count)
            assert served.budget.held >= 2 * len(BODY)
            writer.transport.resume_reading()
            headers = (await reader.readuntil(b"\r\n\r\n")).decode()
            assert f"Content-Type: application/{form}" in headers
            data = await reader.readexactly(int(re.search(r"Content-Length: (\d+)", headers)[1]))
            assert [each["body"] for each in getattr(msgspec, form).decode(data)["messages"]] == [BODY] * 2
            await eventually(lambda: served.budget.held == 0, timeout_s=TIMEOUT_S)
        finally:
            writer.transport.abort()
            await server.close()

    uvloop.run(run())
