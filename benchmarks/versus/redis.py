"""Redis Streams: a primary and two replicas, all of which sync every write before they answer.

`WAIT 1` after a send is what makes the promise the same: the message is then on the disks of two of three.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from benchmarks.local import free_ports
from benchmarks.versus import packages
from benchmarks.versus.servers import Servers
from benchmarks.versus.system import Wire

OPTIONS = ("--bind", "127.0.0.1", "--save", "", "--appendonly", "yes", "--appendfsync", "always")


def command(*words: bytes) -> bytes:
    """Encode a command."""
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


class Connection(Wire):
    """A connection by Redis' own protocol, whose answers `hiredis` reads."""

    def __init__(self) -> None:
        super().__init__()
        self._reader = importlib.import_module("hiredis").Reader()
        self._answers: list[Any] = []
        self._ids: list[bytes] = []

    async def ask(self, *commands: bytes) -> list[Any]:
        """Have commands carried out."""
        self._answers = []
        self.transport.write(b"".join(commands))
        await self.until(lambda: len(self._answers) >= len(commands))
        return self._answers

    async def send(self, bodies: list[bytes]) -> None:
        """Add each to the stream, and wait once for a replica to have them."""
        added = [command(b"XADD", b"q", b"*", b"b", body) for body in bodies]
        replicas = (await self.ask(*added, command(b"WAIT", b"1", b"0")))[-1]
        assert replicas >= 1, replicas

    async def receive(self, most: int) -> list[bytes]:
        """Read as one of the consumers of the group."""
        name = b"c%d" % id(self)
        wish = (b"COUNT", b"%d" % most, b"BLOCK", b"0", b"STREAMS", b"q", b">")
        [[[_, entries]]] = await self.ask(command(b"XREADGROUP", b"GROUP", b"g", name, *wish))
        self._ids = [entry[0] for entry in entries]
        return [entry[1][1] for entry in entries]

    async def ack(self) -> None:
        """Ack, and delete from the stream, which would keep them."""
        await self.ask(command(b"XACK", b"q", b"g", *self._ids), command(b"XDEL", b"q", *self._ids))

    def data_received(self, data: bytes) -> None:
        """Called by the loop."""
        self._reader.feed(data)
        while (answer := self._reader.gets()) is not False:
            if isinstance(answer, Exception):
                self.fail(str(answer))
            self._answers.append(answer)
        self.arrived()


class Redis(Servers):
    """The servers."""

    async def start(self) -> str:
        """Start the primary, then its replicas, and wait until they follow it."""
        libraries = str(packages.python())
        if libraries not in sys.path:
            sys.path.append(libraries)
        self.ports = free_ports(3)
        primary = self.ports[0]
        for port in self.ports:
            await self.start_server(port, *(() if port == primary else ("--replicaof", f"127.0.0.1 {primary}")))
        connection = await self.connect(0)
        await connection.ask(command(b"SET", b"ready", b"1"), command(b"WAIT", b"2", b"0"))
        [about] = await connection.ask(command(b"INFO", b"server"))
        connection.close()
        return f"Redis {dict(line.split(':', 1) for line in about.decode().split() if ':' in line)['redis_version']}"

    async def start_server(self, port: int, *options: str) -> None:
        """Start one server, with further options, and wait until it listens."""
        root = packages.debian("redis-server")
        (self.folder / str(port)).mkdir()
        self.launch(
            f"redis-{port}",
            root / "usr" / "bin" / "redis-server",
            *(*OPTIONS, "--port", str(port), "--dir", self.folder / str(port), "--repl-diskless-sync-delay", "0"),
            *options,
            environment={"LD_LIBRARY_PATH": ":".join(map(str, root.glob("usr/lib/*-linux-gnu")))},
        )
        await self.wait_for_port(port)

    async def renew_queue(self) -> None:
        """Delete the stream and make it, with its group of consumers."""
        connection = await self.connect(0)
        await connection.ask(
            command(b"DEL", b"q"),
            command(b"XGROUP", b"CREATE", b"q", b"g", b"0", b"MKSTREAM"),
            command(b"WAIT", b"2", b"0"),
        )
        connection.close()

    async def connect(self, number: int) -> Connection:
        """Connect to the primary, which alone takes writes."""
        return await Connection.open(self.ports[0])
