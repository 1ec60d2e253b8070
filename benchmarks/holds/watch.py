"""A node whose event loops tell how long they were held: `async with Watched(directory) as node`."""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.api.keys import basic
from tests.processes.nodes import Cluster

SHARD_MS_MAX = 100.0
"""How long a shard may serve nobody: a sixth of the silence after which its followers doubt it."""
GATEWAY_MS_MAX = 50.0
"""How long a gateway may: what a person does not notice."""

INSIDE = Path(__file__).parent / "inside"
_LONGEST = struct.Struct("=d")


@dataclass(frozen=True)
class Holds:
    """The longest time for which each of a node's loops served nobody, in milliseconds of processor time."""

    shard_ms: float
    gateway_ms: float


class Watched(Cluster):
    """A single node. Nobody else needs the machine: what is measured is processor time."""

    def __init__(self, directory: Path, extra: tuple[str, ...] = ()) -> None:
        super().__init__(directory, 1, ("--request-timeout-ms", "120000", *extra))  # for a busy machine
        self._files = directory / "holds"
        self._files.mkdir()
        (node,) = self.nodes.values()
        node.environment = {
            "PYTHONPATH": os.pathsep.join([str(INSIDE), *filter(None, [os.environ.get("PYTHONPATH")])]),
            "TRIMARAN_HOLDS": str(self._files),
        }

    async def __aenter__(self) -> Watched:
        await super().__aenter__()
        await self.http.close()
        # An attacker opens as many connections as he likes, and is patient.
        self.http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        return self

    @property
    def url(self) -> str:
        return next(iter(self.nodes.values())).url

    async def text(self, path: str) -> str:
        """What is there in plain text."""
        async with self.http.get(self.url + path) as answer:
            return await answer.text()

    async def key(self, role: str, *patterns: str) -> str:
        """Make a tenant's access key, and return its Authorization header. From then on every request needs one."""
        admin = await self.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]})
        wish = {"roles": [role], "queues": patterns}
        made = await self.ok("n1", "POST", "/v1/keys", wish, Authorization=basic(admin["id"], admin["secret"]))
        return basic(made["id"], made["secret"])

    def begin(self) -> None:
        """Forget what was measured until now."""
        for path in self._files.iterdir():
            with path.open("r+b") as file:
                file.write(bytes(_LONGEST.size))

    def longest(self) -> Holds:
        """The longest holds since `begin`."""

        def of(module: str) -> float:
            found = [_LONGEST.unpack(path.read_bytes())[0] for path in self._files.glob(f"{module}-*")]
            assert found, f"no loop of {module} is watched"
            return 1000 * max(found)

        return Holds(of("trimaran.cluster.shard"), of("trimaran.node.gateway"))
