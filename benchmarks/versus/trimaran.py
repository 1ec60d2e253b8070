"""Three Trimaran nodes, over plain HTTP or streams."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.versus import stream
from benchmarks.versus.servers import Missing
from benchmarks.versus.system import Via
from trimaran import __version__
from trimaran.cli.loadgen import connection
from trimaran.cli.local_cluster import LocalNode, local_cluster, taken_port, wait_until_ready

HTTP_PORT = 18_800
KIND = "application/msgpack"
WAIT_MS = 10_000


class Connection:
    """A connection to one node."""

    def __init__(self, http: connection.Connection, *, carries_acks: bool) -> None:
        self._http = http
        self._carries_acks = carries_acks
        self._receipts: list[str] = []

    async def send(self, bodies: list[bytes]) -> None:
        """Send all bodies in one request."""
        await self._post("messages", {"messages": [{"body": body} for body in bodies]})

    async def receive(self, max_messages: int) -> list[bytes]:
        """Long-poll until messages arrive."""
        messages: list[dict[str, Any]] = []
        while not messages:
            acks = {"ack": self._receipts} if self._receipts else {}
            messages = (await self._post("receive", {"max": max_messages, "wait_ms": WAIT_MS, **acks}))["messages"]
            self._receipts = []
        self._receipts = [message["receipt"] for message in messages]
        return [message["body"] for message in messages]

    async def ack(self) -> None:
        """Ack all receipts in one request, unless the next receive carries them."""
        if not self._carries_acks:
            await self._post("ack", {"receipts": self._receipts})
            self._receipts = []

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

    async def recreate_queue(self, name: str = "q") -> None:
        """Delete and recreate the queue."""
        http = await connection.Connection.open(self._nodes[0].url)
        await http.request("DELETE", f"/v1/queues/{name}")
        response = await http.request("PUT", f"/v1/queues/{name}", b"{}")
        http.close()
        if response.status >= 300:
            raise ConnectionError(f"cannot create the queue: {response}")

    async def connect(self, number: int, via: Via = "http") -> Connection | stream.Connection:
        """Connect to the nodes in round-robin order."""
        if via == "stream":
            return await self.connect_stream(number)
        http = await connection.Connection.open(self._nodes[number % 3].url)
        return Connection(http, carries_acks=via == "carried acks")

    async def connect_stream(self, number: int) -> stream.Connection:
        """Open a stream to the nodes in round-robin order."""
        opened = await stream.Connection.open(int(self._nodes[number % 3].url.rpartition(":")[2]))
        await opened.greet()
        return opened

    async def stop(self) -> None:
        """Kill the nodes."""
        await asyncio.gather(*(node.kill() for node in self._nodes))
