"""A running cluster, with the means to prepare a load and to measure its cost."""

import asyncio
import itertools
import os
import resource
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec

from benchmarks.backup import peak_mib
from benchmarks.scale.measurements import cpu_s
from benchmarks.sizes.nodes import BenchCluster, leader_url
from trimaran.cli.loadgen.connection import Connection

CONNECTIONS = 64
BATCH = 500
BATCH_BYTES = 1 << 20
SIZE_MIN = 10
SETTLE_S = 0.05
"""The followers apply the last entries after the leader has answered."""
IDLE_S = 0.4
MEMORY_POLL_S = 0.05
JSON = "application/json"


class Cost(NamedTuple):
    """The cost of one unit of a load. CPU times are in µs, and exclude what idle nodes use."""

    gateways: float
    replicas: float
    client: float
    per_s: float
    """The units that were completed in a second."""
    memory: float
    """The peak memory of the load's program in MiB, for the whole load. It is 0 if the load runs no program."""

    @property
    def servers(self) -> float:
        return self.gateways + self.replicas

    @property
    def total(self) -> float:
        return self.servers + self.client


Rounds = AsyncGenerator[Cost]
"""A load prepares itself once, and then yields the cost of one round after another."""
Work = Callable[[Connection, int], Awaitable[object]]


async def call(connection: Connection, method: str, path: str, content: object = b"", kind: str = JSON) -> bytes:
    """Return the body of the response. Raises `RuntimeError` if the request is refused."""
    encoded = content if isinstance(content, bytes) else msgspec.json.encode(content)
    status, body = await connection.request(method, path, encoded, kind)
    if status >= 300:
        raise RuntimeError(f"{method} {path} returned {status}: {body[:300]!r}")
    return body


class Bench:
    """The client's side of a cluster of three nodes."""

    def __init__(self, cluster: BenchCluster, url: str, folder: Path, scale: float) -> None:
        self.cluster = cluster
        self.url = url
        """The leader's URL."""
        self.folder = folder
        self.scale = scale
        self.crowd: list[str] = []
        """The many queues that the cases of this cluster share."""
        self._urls = [url, *(node.url for node in cluster.nodes.values() if node.url != url)]
        self._connections: dict[int, Connection] = {}
        self._variables: dict[str, str] = {}
        self._numbers = itertools.count()
        self._idle_cores = [0.0, 0.0]
        self._memory_mib = 0.0

    def scaled(self, size: int) -> int:
        return max(min(size, SIZE_MIN), round(size * self.scale))

    def new_name(self) -> str:
        return f"use{next(self._numbers)}"

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    # --- requests ---

    async def _connection(self, number: int) -> Connection:
        if number not in self._connections or not self._connections[number].is_open:
            with patch.dict(os.environ, self._variables):
                self._connections[number] = await Connection.open(self._urls[number % len(self._urls)])
            await call(self._connections[number], "GET", "/healthz")  # a node soon closes a silent new connection
        return self._connections[number]

    async def request(self, method: str, path: str, content: object = b"") -> Any:
        """Send one request to the leader, and return the JSON of its response."""
        return msgspec.json.decode(await call(await self._connection(0), method, path, content) or b"null")

    async def each(self, count: int, work: Work, connections: int = CONNECTIONS) -> None:
        """Do `work` for each number below `count`, on connections that are spread over the nodes."""
        numbers = iter(range(count))

        async def work_on(connection: Connection) -> None:
            for number in numbers:
                await work(connection, number)

        opened = [await self._connection(number) for number in range(min(count, connections))]
        async with asyncio.TaskGroup() as group:
            for connection in opened:
                group.create_task(work_on(connection))

    async def require_keys(self) -> None:
        """Create the cluster's first access key. From then on, only `request`, `each` and `repeat` are authorized."""
        if not self._variables:
            key = await self.request("POST", "/v1/keys", {"roles": ["admin"]})
            self._variables = {"TRIMARAN_KEY": f"{key['id']}:{key['secret']}"}
            self.close()

    async def page(self, path: str) -> str:
        """Get a page from the leader."""
        async with self.cluster.http.get(self.url + path, raise_for_status=True) as response:
            return await response.text()

    async def queue(self, **settings: object) -> str:
        """Create a queue, and return its name."""
        name = self.new_name()
        await self.request("PUT", f"/v1/queues/{name}", settings)
        return name

    async def fill(self, queue: str, count: int, message: object) -> None:
        batch = max(1, min(BATCH, BATCH_BYTES // len(msgspec.json.encode(message))))
        for done in range(0, count, batch):
            await self.request(
                "POST", f"/v1/queues/{queue}/messages", {"messages": [message] * min(batch, count - done)}
            )

    async def run(self, *argv: str | Path) -> bytes:
        """Run a program as a client of the leader, and return its output. Raises `RuntimeError` if it fails."""
        variables = os.environ | {"TRIMARAN_URL": self.url, "XDG_STATE_HOME": str(self.folder)}
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *argv, env=variables, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe
        )
        ended = asyncio.create_task(process.communicate())
        try:
            # `ru_maxrss` would include the peak of this process, which started the program.
            while not (await asyncio.wait([ended], timeout=MEMORY_POLL_S))[0]:
                with suppress(OSError, IndexError):  # it has just exited
                    self._memory_mib = peak_mib(process.pid)
        finally:
            if process.returncode is None:
                process.kill()
        output, errors = ended.result()
        if process.returncode:
            raise RuntimeError(f"{argv} exited with {process.returncode}: {errors[-500:]!r}")
        return output

    # --- measuring ---

    def _pids(self) -> tuple[list[int], list[int]]:
        """Return the gateways with the nodes' other helper processes, and the replicas."""
        gateways: list[int] = []
        replicas: list[int] = []
        for node in self.cluster.nodes.values():
            assert node.process is not None
            for child in _children(node.process.pid):
                is_replica = b"replica_process" in Path(f"/proc/{child}/cmdline").read_bytes()
                (replicas if is_replica else gateways).extend((child, *_children(child)))
        return gateways, replicas

    def _servers_s(self) -> list[float]:
        return [cpu_s(pids) for pids in self._pids()]

    async def measure_idle(self) -> None:
        """Measure what the idle nodes use, which later measurements exclude."""
        rates = []
        for _ in range(2):  # the lower rate is the one that no background task has raised
            before_s = self._servers_s()
            await asyncio.sleep(IDLE_S / 2)
            rates.append([(now - then) / (IDLE_S / 2) for now, then in zip(self._servers_s(), before_s, strict=True)])
        self._idle_cores = [max(0, min(each)) for each in zip(*rates, strict=True)]

    async def measure(self, units: int, work: Awaitable[object]) -> Cost:
        """Await `work`, which must not have started, and return the cost of each of its `units`."""
        await asyncio.sleep(SETTLE_S)
        self._memory_mib = 0.0
        before_s = self._servers_s()
        client_s = _client_s()
        began_s = time.monotonic()
        await work
        took_s = time.monotonic() - began_s
        client_s = _client_s() - client_s
        await asyncio.sleep(SETTLE_S)
        gateways_s, replicas_s = (
            # The lower bound keeps a tiny load from costing nothing, if the nodes were busier while they were idle.
            max(now - then - idle * (took_s + SETTLE_S), (now - then) / 10)
            for now, then, idle in zip(self._servers_s(), before_s, self._idle_cores, strict=True)
        )
        us = 1e6 / units
        return Cost(gateways_s * us, replicas_s * us, client_s * us, units / took_s, self._memory_mib)

    async def repeat(self, count: int, work: Work, connections: int = CONNECTIONS) -> Cost:
        """Return the cost of one call of `work`, on connections that are already open."""
        for number in range(min(count, connections)):
            await self._connection(number)
        return await self.measure(count, self.each(count, work, connections))


def _children(pid: int) -> Sequence[int]:
    found: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread has ended
            found += map(int, file.read_text().split())
    return found


def _client_s() -> float:
    """Return the CPU time of this process, and of the programs that it has run."""
    programs = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + programs.ru_utime + programs.ru_stime


@asynccontextmanager
async def started(scale: float, cluster_in: Callable[[Path], BenchCluster] = BenchCluster) -> AsyncIterator[Bench]:
    """Start three nodes in a temporary folder."""
    with TemporaryDirectory(prefix="trimaran-uses-") as folder:
        async with (cluster := cluster_in(Path(folder))):
            bench = Bench(cluster, await leader_url(cluster), Path(folder), scale)
            try:
                yield bench
            finally:
                bench.close()
