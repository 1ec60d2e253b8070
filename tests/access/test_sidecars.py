"""A service mesh's sidecar connects over loopback on behalf of other machines, and never passes as a local program."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.api.keys import keyed_gateway
from tests.api.validated_requests import ask
from trimaran.api.access.socket_owner import peer_uid

CONSUL_UID = 5995
REQUESTS = (
    "GET /v1/keys HTTP/1.1\r\n",
    "GET /console/queues HTTP/1.1\r\n",
    "POST / HTTP/1.1\r\nX-Amz-Target: AmazonSQS.ListQueues\r\nContent-Type: application/x-amz-json-1.0\r\n",
)
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a socket for another user")


def socket_of(uid, family=socket.AF_INET):
    own = socket.socket(family)
    os.fchown(own.fileno(), uid, -1)
    return own


async def is_served(node, source="127.0.0.1", uid=-1):
    """Whether the native API, the console and SQS serve a caller without a key. They must agree."""
    served = set()
    for head in REQUESTS:
        caller = socket_of(uid)
        caller.bind((source, 0))
        caller.connect(("127.0.0.1", node.port))
        reader, writer = await asyncio.open_connection(sock=caller)
        writer.write(f"{head}Host: localhost\r\nContent-Length: 2\r\n\r\n{{}}".encode())
        served.add(b" 200 " in await reader.readline())
        writer.close()
    (result,) = served
    return result


async def test_sidecar_of_istio_is_refused_and_other_loopback_addresses_are_served():
    async with keyed_gateway() as node:
        assert not await is_served(node, "127.0.0.6")
        for source in ("127.0.0.1", "127.0.0.2", "127.0.0.60", "127.0.1.1"):
            assert await is_served(node, source), source


@as_root
async def test_sidecar_on_127_0_0_1_is_refused_by_its_user(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 7700)
    async with keyed_gateway() as node:
        assert not await is_served(node, uid=CONSUL_UID)
        assert await is_served(node, uid=7700), "kubectl exec"
        assert await is_served(node, uid=0), "kubectl port-forward"


@as_root
async def test_another_user_cannot_repeat_a_request_that_the_node_has_served(monkeypatch):
    """The hot path remembers the heads of served requests, across connections."""
    monkeypatch.setattr(os, "geteuid", lambda: 7700)
    head = b"POST /v1/queues/q/messages HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    send = head + b'Content-Length: 13\r\n\r\n{"body": "a"}'

    async def status(uid):
        caller = socket_of(uid)
        caller.connect(("127.0.0.1", node.port))
        reader, writer = await asyncio.open_connection(sock=caller)
        writer.write(send)
        line = await reader.readline()
        writer.close()
        return int(line.split()[1])

    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/q", {})
        assert [await status(uid) for uid in (7700, 7700, CONSUL_UID, 0)] == [201, 201, 401, 201]


@asynccontextmanager
async def connected(listening, host):
    """Yield a caller's socket, and the transport of the server's end."""
    is_ipv6 = ":" in listening
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    with socket.create_server((listening, 0), family=family, dualstack_ipv6=is_ipv6) as listener:
        caller = socket.create_connection((host, listener.getsockname()[1]))
        _, writer = await asyncio.open_connection(sock=listener.accept()[0])
    with caller:
        yield SimpleNamespace(caller=caller, transport=writer.transport)
        writer.close()


@pytest.mark.parametrize(
    ("listening", "host"),
    [("127.0.0.2", "127.0.0.2"), ("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1")],
)
@pytest.mark.parametrize("source", ["netlink", "tables"])
async def test_socket_owner_is_found_until_the_caller_closes_its_socket(listening, host, source, monkeypatch):
    if source == "tables":
        monkeypatch.setattr(socket, "AF_NETLINK", socket.AF_UNSPEC)
    if ":" in listening + host and not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    async with connected(listening, host) as ends:
        assert peer_uid(ends.transport) == os.geteuid()
    async with connected(listening, host) as ends:
        ends.caller.close()
        assert peer_uid(ends.transport) is None
