"""Measure the cost of HTTPS to a gateway, by alternating the same small sends between a node with and without it.

python -m benchmarks.https
python -m benchmarks.https --rounds 1 --scale 0.1
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from trimaran.cli.bench.load import run
from trimaran.cli.loadgen.connection import Connection
from trimaran.cli.loadgen.load import LoadPlan
from trimaran.cli.local_cluster import LocalNode
from trimaran.cli.terminal.client import Client, path_of
from trimaran.cli.terminal.output import CA_VARIABLE, CommandError, print_line, print_table
from trimaran.node.certificates import CA_CERT, NODE_CERT, NODE_KEY, create_ca, issue

HTTP_PORT = 18_700
READY_TIMEOUT_S = 60.0
POLL_S = 0.05
BODY_BYTES = 100
CLIENTS = 8
"""The number of clients that open new connections concurrently."""


def gateway_cpu_s(node: LocalNode) -> float:
    """Return the CPU seconds that the node's gateway has used since it started."""
    assert node.process is not None
    pid = node.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    gateway = next(
        child for child in children if b"trimaran.node.gateway" in Path(f"/proc/{child}/cmdline").read_bytes()
    )
    fields = Path(f"/proc/{gateway}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # user and system time


async def reconnect(url: str, sends: int) -> None:
    """Send single messages, each on a new connection."""

    async def client() -> None:
        for _ in range(sends // CLIENTS):
            connection = await Connection.open(url)
            response = await connection.request("POST", path_of("queue", "q", "messages"), b'{"body":"x"}')
            assert response.status == 201, response
            connection.close()

    await asyncio.gather(*(client() for _ in range(CLIENTS)))


def measure(node: LocalNode, scale: float) -> dict[str, float]:
    """Return the sends per second and the gateway's CPU microseconds per send, for each load."""
    client = Client(node.url)
    found = dict[str, float]()
    until_s = time.monotonic() + READY_TIMEOUT_S
    while True:
        try:
            client.request("PUT", path_of("queue", "q"), {})
            break
        except CommandError:
            if time.monotonic() > until_s:
                raise
            time.sleep(POLL_S)
    plan = LoadPlan(urls=[node.url], messages=int(20_000 * scale), connections=64, body_bytes=BODY_BYTES, queue="q")
    loads: dict[str, tuple[int, Callable[[], object]]] = {
        "keep-alive": (plan.messages, lambda: run(plan, "publish")),
        "new connection per send": (
            int(4_000 * scale),
            lambda: asyncio.run(reconnect(node.url, int(4_000 * scale))),
        ),
    }
    for name, (sends, load) in loads.items():
        before_s = gateway_cpu_s(node)
        began_s = time.monotonic()
        load()
        found[f"{name}: sends/s"] = sends / (time.monotonic() - began_s)
        found[f"{name}: gateway CPU µs per send"] = 1e6 * (gateway_cpu_s(node) - before_s) / sends
    client.close()
    return found


async def on_node(directory: Path, certificates: Path | None, scale: float) -> dict[str, float]:
    node = LocalNode("n1", directory, HTTP_PORT, "")
    if certificates:
        flags = ("--https-cert", str(certificates / NODE_CERT), "--https-key", str(certificates / NODE_KEY))
        node = LocalNode("n1", directory, HTTP_PORT, "", flags)
        node.url = node.url.replace("http:", "https:")
    await node.start()
    try:
        return await asyncio.to_thread(measure, node, scale)
    finally:
        await node.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--scale", type=float, default=1.0, help="fraction of the full load to run")
    options = parser.parse_args()
    found: dict[str, dict[bool, list[float]]] = defaultdict(lambda: {False: [], True: []})
    with tempfile.TemporaryDirectory(prefix="trimaran-") as place:
        create_ca(Path(place))
        [certificates] = issue(Path(place), ["n1"], ["127.0.0.1"])
        os.environ[CA_VARIABLE] = str(Path(place) / CA_CERT)
        for number in range(options.rounds):
            for https in (False, True) if number % 2 == 0 else (True, False):
                print_line(f"==> round {number + 1}, {'with' if https else 'without'} HTTPS")
                with tempfile.TemporaryDirectory(prefix="trimaran-") as data:
                    work = on_node(Path(data), certificates if https else None, options.scale)
                    for what, figure in asyncio.run(work).items():
                        found[what][https].append(figure)
    columns = ("median", "without", "with HTTPS")
    rows = [
        (what, *(round(statistics.median(kind[https]), 1) for https in (False, True))) for what, kind in found.items()
    ]
    print_table(columns, rows, numbers=columns[1:])


if __name__ == "__main__":
    main()
