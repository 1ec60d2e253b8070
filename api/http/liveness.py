"""A port for liveness probes alone.

In an overload, a probe on the clients' port waits in the kernel's accept queue behind thousands of clients. This port
has its own queue, and needs no TLS handshake. The gateway's event loop still responds, so a frozen process fails.
"""

from __future__ import annotations

import asyncio
import socket
from functools import partial

from trimaran.api.http.excess import ExcessConnection, ExcessConnections
from trimaran.api.http.problem import Problem
from trimaran.api.http.protocol_errors import raw_error
from trimaran.cluster.network.sockets import listening_hosts

CONNECTIONS_MAX = 8
"""A further connection evicts the oldest one, so this port cannot use up the gateway's file descriptors."""


async def listen_for_probes(host: str, port: int) -> asyncio.Server:
    """Answer `/healthz` over plain HTTP, and refuse all else. Gateways may share the address. Raises `OSError`."""
    connections = ExcessConnections("", lambda: CONNECTIONS_MAX)
    detail = "This is the node's liveness port, which answers only GET /healthz."
    problem = Problem(404, "http", "Not Found", detail, remedy="Send other requests to the port of --http.")
    protocol = partial(ExcessConnection, connections, partial(raw_error, problem))
    return await asyncio.get_running_loop().create_server(
        protocol, listening_hosts(host), port, reuse_port=hasattr(socket, "SO_REUSEPORT")
    )
