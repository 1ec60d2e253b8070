"""Compare requests with temporary keys against those with a permanent key, and check that exchanges write nothing.

    make bench NAME=oidc
    make bench NAME=oidc ARGS="--rounds 3 --exchanges 10000"

One cluster from `trimaran init` serves both kinds in turns, with the loads of `benchmarks.deployed`. Each connection
has a temporary key of its own, as the pods of one service do. The exit code is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

import uvloop

from benchmarks.deployed import CONNECTIONS, LOADS, measure
from benchmarks.versus.system import Client, Via
from benchmarks.versus.trimaran import HOSTS, Trimaran
from tests.identity.issuer import AUDIENCE, SUBJECT, FakeIssuer, running_issuer
from trimaran.cli.terminal.output import print_table

RATIO_MIN = 0.95
EXCHANGING_CONNECTIONS = 12
SETTLE_S = 15
"""The time in which a new cluster records its keys and writes a checkpoint."""


class Trusting(Trimaran):
    """A deployed cluster with an issuer. Connections take turns among `clients`."""

    def __init__(self, folder: Path, issuer: FakeIssuer) -> None:
        super().__init__(folder, is_deployed=True)
        self.more_settings = f'\n[oidc.k8s]\nissuer = "{issuer.url}"\naudience = "{AUDIENCE}"\n'
        self.clients: list[Client] = []

    async def connect(self, number: int, via: Via = "http") -> Any:
        self.client = self.clients[number % len(self.clients)]
        return await super().connect(number, via)

    def stored_bytes(self) -> dict[Path, int]:
        """Return the size of each file of the nodes' replicas."""
        files = (path for name in HOSTS for path in (self.folder / name).glob("shard-*/**/*") if path.is_file())
        return {path: path.stat().st_size for path in files}


async def last_index(system: Trusting) -> int:
    with closing(await system.connect_as_admin()) as admin:
        return max(node["held_index"] or 0 for node in (await admin.request("GET", "/v1/cluster"))["nodes"])


async def exchange_often(system: Trusting, exchange: dict[str, Any], count: int) -> bool:
    """Print the rate of exchanges, and return whether they have left the log and the files as they were."""
    await asyncio.sleep(SETTLE_S)
    connections = [await system.connect(number) for number in range(EXCHANGING_CONNECTIONS)]

    async def work(connection: Any) -> None:
        with closing(connection):
            for _ in range(count // len(connections)):
                await connection.request("POST", "/v1/temporary-keys", exchange)

    sizes = system.stored_bytes()
    index = await last_index(system)
    began_s = time.monotonic()
    await asyncio.gather(*map(work, connections))
    per_s = count / (time.monotonic() - began_s)
    entries = await last_index(system) - index
    grown = [path.name for path, size in system.stored_bytes().items() if size != sizes.get(path)]
    print(f"{count:,} exchanges, {per_s:,.0f} a second: {entries} log entries, changed sizes: {grown or 'none'}")
    return not entries and set(grown) <= {"key-usage.log", "audit.log"}  # these record the admin's requests


async def compare(system: Trusting, issuer: FakeIssuer, rounds: int, exchanges: int) -> bool:
    """Print the results, and return whether all targets are met."""
    permanent = [system.client]
    temporary = []
    trusts = [{"issuer": "k8s", "claim": "sub", "value": SUBJECT}]
    with closing(await system.connect_as_admin()) as admin:
        key = await admin.request(
            "POST", "/v1/keys", {"roles": ["producer", "consumer"], "queues": ["q*"], "trusts": trusts}
        )
        exchange = {"key": key["id"], "token": issuer.token()}
        for number in range(CONNECTIONS):
            issued = await admin.request(
                "POST", "/v1/temporary-keys", exchange | {"lifetime_ms": 3_600_000 + 2000 * number}
            )
            temporary.append(system.client._replace(user=issued["id"], password=issued["secret"]))
    system.clients = permanent
    is_met = await exchange_often(system, exchange, exchanges)
    rows = []
    for load in (LOADS[name] for name in ("plain", "key", "sqs", "receive")):
        ratios = []
        for number in range(rounds):
            per_s = {}
            for clients in (permanent, temporary)[:: -1 if number % 2 else 1]:
                system.clients = clients
                per_s[clients is temporary] = (await measure(system, load)).per_s
            ratios.append(per_s[True] / per_s[False])
        rows.append((load.title, *(f"{each:.2f}" for each in (median(ratios), min(ratios), max(ratios)))))
        is_met &= median(ratios) >= RATIO_MIN
    columns = ("load", "ratio", "lowest", "highest")
    print_table(columns, rows, numbers=columns[1:])
    return is_met


async def run(rounds: int, exchanges: int) -> bool:
    with tempfile.TemporaryDirectory(prefix="trimaran-", ignore_cleanup_errors=True) as folder:
        async with running_issuer() as issuer:
            system = Trusting(Path(folder), issuer)
            try:
                await system.start()
                return await compare(system, issuer, rounds, exchanges)
            finally:
                await system.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--exchanges", type=int, default=100_000)
    options = parser.parse_args()
    raise SystemExit(not uvloop.run(run(options.rounds, options.exchanges)))


if __name__ == "__main__":
    main()
