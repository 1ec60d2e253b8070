"""Three Trimaran nodes, over plain HTTP."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.versus.servers import Missing
from trimaran import __version__
from trimaran.cli.loadgen import connection
from trimaran.cli.local_cluster import LocalNode, local_cluster, taken_port, wait_until_ready

HTTP_PORT = 18_800
KIND = "application/msgpack"
WAIT_MS = 10_000


class Connection:
    """A connection to one node."""

    def __init__(self, http: connection.Connection) -> None:
        self._http = http
        self._receipts: list[str] = []

    async def send(self, bodies: list[bytes]) -> None:
        """Send all bodies in one request."""
        await self._post("messages", {"messages": [{"body": body} for body in bodies]})

    async def receive(self, max_messages: int) -> list[bytes]:
        """Long-poll until messages arrive."""
        messages: list[dict[str, Any]] = []
        while not messages:
            messages = (await self._post("receive", {"max": max_messages, "wait_ms": WAIT_MS}))["messages"]
        self._receipts = [message["receipt"] for message in messages]
        return [message["body"] for message in messages]

    async def ack(self) -> None:
        """Ack all receipts in one request."""
        await self._post("ack", {"receipts": self._receipts})

    def close(self) -> None:
        """Close the connection."""
        self._http.close()

    async def _post(self, what: str, content: object) -> Any:
        response = await self._http.request("POST", f"/v1/queues/q/{what}", msgspec.msgpack.encode(content), KIND)
        if response.status >= 300:
            raise ConnectionError(f"{what}: {response.status} {response.content[:200]!r}")
        return msgspec.msgpack.decode(response.content)


class Trimaran:
    """The three Trimaran nodes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._nodes: list[LocalNode] = []

    @property
    def sessions(self) -> list[int]:
        """The session IDs of the node processes."""
        return [node.process.pid for node in self._nodes if node.process is not None]

    @property
    def urls(self) -> list[str]:
        """The URLs of the nodes."""
        return [node.url for node in self._nodes]

    async def start(self) -> str:
        """Start the nodes, as `trimaran local` does."""
        port = taken_port(3, HTTP_PORT)
        if port is not None:
            raise Missing(f"port {port} is in use")
        self._nodes = local_cluster(3, self._folder, HTTP_PORT)
        for node in self._nodes:
            await node.start()
        if not await wait_until_ready(self._nodes, asyncio.Event()):
            raise Missing("the nodes did not become ready")
        return f"Trimaran {__version__}"

    async def recreate_queue(self) -> None:
        """Delete and recreate the queue."""
        http = await connection.Connection.open(self._nodes[0].url)
        await http.request("DELETE", "/v1/queues/q")
        response = await http.request("PUT", "/v1/queues/q", b"{}")
        http.close()
        if response.status >= 300:
            raise ConnectionError(f"cannot create the queue: {response}")

    async def connect(self, number: int) -> Connection:
        """Connect to the nodes in round-robin order."""
        return Connection(await connection.Connection.open(self._nodes[number % 3].url))

    async def stop(self) -> None:
        """Kill the nodes."""
        await asyncio.gather(*(node.kill() for node in self._nodes))
