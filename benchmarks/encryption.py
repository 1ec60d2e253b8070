"""Measure the throughput with storage encryption, relative to that without, and the speed of a conversion.

    python -m benchmarks.encryption --rounds 40

Two clusters run side by side, and take turns under the same load: sending a backlog, and then receiving and acking it.
The result is the median of the rounds' ratios. The exit code is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import quantiles

from benchmarks.sizes import nodes
from tests.processes.nodes import Cluster
from trimaran.cli.bench.load import run
from trimaran.cli.loadgen.load import LoadPlan
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.key_file import read_keys, write_keys

BATCHES = {"batch": 256, "connections": 8}
LOADS = {
    "single messages": (0.95, {"messages": 1_500, "receive_batch": 1, "connections": 64}),
    "batches of 256": (0.90, {"messages": 20_000, **BATCHES}),
}
"""The lowest allowed ratio, and the load. Bodies have 1 KiB."""


async def rate(cluster: Cluster, load: dict[str, int], workload: str = "backlog") -> float:
    plan = LoadPlan(urls=[node.url for node in cluster.nodes.values()], **load)
    results, verdict = await asyncio.to_thread(run, plan, workload)
    assert verdict.is_clean or workload == "publish", verdict
    return plan.messages / sum(each.seconds for each in results)


async def compare(plain: Cluster, encrypted: Cluster, name: str, rounds: int) -> bool:
    (ratio_min, load) = LOADS[name]
    rates = {plain: [], encrypted: []}
    for number in range(rounds + 1):
        for cluster in (plain, encrypted) if number % 2 else (encrypted, plain):
            rates[cluster].append(await rate(cluster, load))
    low, ratio, high = quantiles([own / other for own, other in zip(rates[encrypted], rates[plain], strict=True)][1:])
    print(
        f"{name}: {ratio:.3f} of {quantiles(rates[plain])[1]:,.0f}/s, quartiles {low:.2f} to {high:.2f} "
        f"(target: at least {ratio_min})"
    )
    return ratio >= ratio_min


async def rotate(cluster: Cluster, key_file: Path, messages: int) -> None:
    await rate(cluster, {"messages": messages, **BATCHES}, "publish")
    write_keys(key_file, [StorageKey(), *read_keys(key_file)])
    node = cluster.nodes["n1"]
    node.kill()
    node.start()
    await cluster.ready(node.name)
    (took_s,) = re.findall(r'"took_s": ?([\d.]+)', node.log.read_text())
    await cluster.same_digest()
    print(f"a node converted {messages:,} messages in {took_s} s")


async def measure(directory: Path, rounds: int, backlog: int) -> bool:
    write_keys(key_file := directory / "keys", [StorageKey()])
    async with AsyncExitStack() as stack:
        clusters = []
        for name, flags in {"plain": (), "encrypted": ("--storage-key", str(key_file))}.items():
            clusters.append(await stack.enter_async_context(nodes.BenchCluster(directory / name, extra=flags)))
            await clusters[-1].ok("n1", "PUT", "/v1/queues/bench", {})
        results = [await compare(*clusters, name, rounds) for name in LOADS]
        if backlog:
            await rotate(clusters[-1], key_file, backlog)
    return all(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--backlog", type=int, default=1_000_000, help="messages that a node converts; 0 skips that")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="trimaran-encryption-") as directory:
        raise SystemExit(not asyncio.run(measure(Path(directory), options.rounds, options.backlog)))


if __name__ == "__main__":
    main()
