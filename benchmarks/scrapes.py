"""Measure the number of series, and the throughput that scrapes cost, in a cluster with many queues.

    python -m benchmarks.scrapes --queues 10000

Every second queue has a lease, and every tenth a lease that is reported as old. Clients send, receive and ack on one
further queue, as fast as they can. Periods that begin with a scrape of all nodes alternate with periods without one.
The three nodes and the clients share this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from statistics import mean

import uvloop
from aiohttp import ClientSession

from benchmarks.console import CONNECTIONS, MESSAGE, call
from benchmarks.local import started
from trimaran.cli.terminal.client import Client

BATCH = 10
ORDER = (False, True, True, False)
"""Whether each period of a round has a scrape. This order cancels a steady drift of the machine's speed."""


async def fill(http: ClientSession, queues: int) -> None:
    numbers = iter(range(1, queues))

    async def work() -> None:
        for number in numbers:
            await call(http, "PUT", f"/q{number}", {} if number % 10 else {"lease_warning_ms": 1000})
            if number % 2 == 0:
                await call(http, "POST", f"/q{number}/messages", {"messages": [MESSAGE] * 2})
                await call(http, "POST", f"/q{number}/receive", {"max": 1, "lease_ms": 3_600_000})

    await call(http, "PUT", "/load", {})
    await asyncio.gather(*(work() for _ in range(3 * CONNECTIONS)))


async def scrape(url: str) -> tuple[int, float]:
    """Scrape a node's metrics. Return the number of series, and the seconds that the scrape took."""
    began_s = time.monotonic()
    async with ClientSession(raise_for_status=True) as http, http.get(f"{url}/metrics") as response:
        return (await response.read()).count(b"\ntrimaran_"), time.monotonic() - began_s


async def throughput(http: ClientSession, seconds: float) -> float:
    """Return the messages that were acked per second."""
    began_s = time.monotonic()

    async def work() -> int:
        acked = 0
        while time.monotonic() - began_s < seconds:
            await call(http, "POST", "/load/messages", {"messages": [MESSAGE] * BATCH})
            if messages := (await call(http, "POST", "/load/receive", {"max": BATCH}))["messages"]:
                await call(http, "POST", "/load/ack", {"receipts": [each["receipt"] for each in messages]})
                acked += len(messages)
        return acked

    return sum(await asyncio.gather(*(work() for _ in range(CONNECTIONS)))) / (time.monotonic() - began_s)


async def run(leader: str, urls: list[str], options: argparse.Namespace) -> None:
    rates: dict[bool, list[float]] = {False: [], True: []}
    async with ClientSession(leader, raise_for_status=True) as http:
        await fill(http, options.queues)
        await asyncio.gather(throughput(http, options.period), *map(scrape, urls))  # warm up
        for is_scraped in ORDER * options.rounds:
            scrapes = asyncio.gather(*map(scrape, urls if is_scraped else []))
            rates[is_scraped].append(await throughput(http, options.period))
            found = "; ".join(f"{count:,} series in {took_s:.2f} s" for count, took_s in await scrapes)
            print(f"{rates[is_scraped][-1]:8,.0f} messages/s  {found or 'no scrape'}", flush=True)
    print(f"Throughput with scrapes: {mean(rates[True]) / mean(rates[False]) - 1:+.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--period", type=float, default=15, help="the scrape interval in seconds")
    parser.add_argument("--rounds", type=int, default=3, help="each has four periods")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="trimaran-") as directory, started(directory) as nodes:
        urls = {node.name: node.url for node in nodes}
        leader = Client(nodes[0].url).request("GET", "/v1/cluster")["shards"][0]["leader"]
        uvloop.run(run(urls[leader], list(urls.values()), options))


if __name__ == "__main__":
    main()
