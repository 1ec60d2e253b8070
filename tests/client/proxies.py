"""HTTP proxies between a client and a node. The TCP proxy is in tests/tcp_proxy.py."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import msgspec
from aiohttp import ClientError, ClientSession, web

from tests import programs
from tests.client.test_nodes import other_server
from tests.waiting import eventually


@asynccontextmanager
async def without_stream(node, respond):
    """Yield the URL of a proxy that answers `/v1/stream` with `respond(request)`, and a list of the other requests."""
    seen = []

    async def forward(request):
        if request.path == "/v1/stream":
            return respond(request)
        body = await request.read()
        seen.append((request.path.rpartition("/")[2], msgspec.msgpack.decode(body) if body else {}))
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
