"""Proxies between a client and a node, which record the HTTP requests and can cause faults."""

import asyncio
import re
import socket
from contextlib import asynccontextmanager, suppress

import msgspec
from aiohttp import ClientError, ClientSession, web

from tests import programs
from tests.client.test_nodes import other_server
from tests.waiting import eventually


class Link:
    """A TCP proxy. While it is cut, requests still arrive but responses are dropped, which is the worst case."""

    def __init__(self, port):
        self._port, self._writers = port, []
        self.url, self.is_cut, self.has_lost = "", False, asyncio.Event()
        self.requests = []
        """The last part of the path of each HTTP request."""

    def disconnect(self):
        """End all connections. New ones work."""
        self.is_cut = False
        for writer in self._writers:
            writer.close()

    async def serve(self, reader, writer):
        responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers += [writer, requests]
        await asyncio.gather(self._pump(reader, requests, False), self._pump(responses, writer, True))

    async def _pump(self, reader, writer, is_response):
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                self.requests += [name.decode() for name in re.findall(rb"/(\w+) HTTP/1.1\r\n", data)]
                if is_response and self.is_cut:
                    self.has_lost.set()
                else:
                    writer.write(data)
        writer.close()


@asynccontextmanager
async def linked(node):
    link = Link(node.port)
    async with await asyncio.start_server(link.serve, "127.0.0.1", 0) as server:
        link.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield link
        finally:
            link.disconnect()


@asynccontextmanager
async def without_stream(node, respond, *, knows_ack=True):
    """Yield the URL of a proxy that answers `/v1/stream` with `respond(request)`, and a list of the other requests."""
    seen = []

    async def forward(request):
        if request.path == "/v1/stream":
            return respond(request)
        body = await request.read()
        seen.append((request.path.rpartition("/")[2], msgspec.msgpack.decode(body) if body else {}))
        if "ack" in seen[-1][1] and not knows_ack:
            return web.json_response({"type": "invalid-request", "detail": "unknown field `ack`"}, status=400)
        async with node.http.request(request.method, request.path_qs, data=body, headers=request.headers) as reply:
            return web.Response(status=reply.status, body=await reply.read(), content_type=reply.content_type)

    async with other_server(forward) as url:
        yield url, seen


UPGRADE = 'proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";'
NGINX = """
daemon off; master_process off; pid {folder}/pid; error_log {folder}/errors; events {{}}
http {{
    access_log {folder}/access;
    client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
    uwsgi_temp_path {folder}; scgi_temp_path {folder};
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://127.0.0.1:{node}; proxy_http_version 1.1; {headers} }}
    }}
}}
"""


@asynccontextmanager
async def nginx(node, folder, headers):
    """Run nginx in front of the node, and yield its URL. Its access log is `folder / "access"`."""
    program = programs.need("nginx")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (folder / "nginx.conf").write_text(NGINX.format(folder=folder, port=port, node=node.port, headers=headers))
    process = await asyncio.create_subprocess_exec(program, "-e", "stderr", "-c", folder / "nginx.conf")

    async def responds():
        with suppress(ClientError):
            async with ClientSession() as http, http.get(f"http://127.0.0.1:{port}/healthz"):
                return True

    try:
        await eventually(responds, "nginx responds")
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()
