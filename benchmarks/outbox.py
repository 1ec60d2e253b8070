"""Measure how fast one relay drains an outbox in PostgreSQL, relative to plain batched sends, and its memory.

    python -m benchmarks.outbox --rows 1000000

Plain sends are the client's `send_batch` with the same bodies, 1,000 at a time and in order like the relay's. Half of
them run before the relay and half after it. The exit code is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path

from benchmarks.backup import peak_mib
from benchmarks.sizes import nodes
from tests.outbox.postgres import Postgres
from tests.outbox.shop import TRIMARAN, Shop, started
from trimaran import AsyncClient, AsyncQueue

RATIO_MIN = 0.5
MEMORY_MIB_MAX = 150
BATCH = 1000
POLL_S = 0.1
STALL_S = 60.0


async def plain_s(queue: AsyncQueue[object], body: object, count: int) -> float:
    began_s = time.monotonic()
    for first in range(0, count, BATCH):
        await queue.send_batch([body] * min(BATCH, count - first))
    return time.monotonic() - began_s


async def until_stored(queue: AsyncQueue[object], count: int) -> tuple[int, float]:
    """Wait until the queue has at least `count` messages. Returns their number and the time."""
    previous = 0
    changed_s = time.monotonic()
    while (ready := (await queue.info())["ready"]) < count:
        if ready > previous:
            previous = ready
            changed_s = time.monotonic()
        elif time.monotonic() > changed_s + STALL_S:
            raise SystemExit(f"the relay has stopped after {ready:,} rows")
        await asyncio.sleep(POLL_S)
    return ready, time.monotonic()


async def measure(shop: Shop, rows: int, body: object) -> bool:
    shop.send([body])
    shop.sql(
        "INSERT INTO trimaran_outbox (uuid, destination, message) "
        "SELECT gen_random_uuid(), destination, message FROM trimaran_outbox, generate_series(2, :rows)",
        rows=rows,
    )
    shop.sql("CHECKPOINT")
    async with nodes.started() as cluster, AsyncClient(url := await nodes.leader_url(cluster)) as client:
        orders = await client.queue("orders").create()
        plain = await client.queue("plain").create()
        sending_s = await plain_s(plain, body, rows // 2)
        with started(*TRIMARAN, "outbox", "relay", "--database", shop.url, "--url", url) as relay:
            first, began_s = await until_stored(orders, 1)
            _, ended_s = await until_stored(orders, rows)
            await shop.until_rows(0)
            memory_mib = peak_mib(relay.pid)
        sending_s += await plain_s(plain, body, rows - rows // 2)
        stored = (await orders.info())["ready"]
    relayed_per_s = (rows - first) / (ended_s - began_s)
    plain_per_s = rows / sending_s
    ratio = relayed_per_s / plain_per_s
    print(f"{stored:,} of {rows:,} rows arrived, with bodies of {len(json.dumps(body))} bytes")
    print(f"relay {relayed_per_s:,.0f}/s, plain sends {plain_per_s:,.0f}/s: {ratio:.2f} (target: at least {RATIO_MIN})")
    print(f"the relay's peak memory: {memory_mib:.0f} MiB (target: under {MEMORY_MIB_MAX})")
    return stored == rows and ratio >= RATIO_MIN and memory_mib < MEMORY_MIB_MAX


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--body-bytes", type=int, default=200)
    parser.add_argument("--text", action="store_true", help="send text instead of a JSON object")
    options = parser.parse_args()
    body = "x" * (options.body_bytes - 2) if options.text else {"order": 7, "note": "x" * (options.body_bytes - 24)}
    with tempfile.TemporaryDirectory(prefix="trimaran-outbox-") as directory, Postgres(Path(directory)) as postgres:
        shop = Shop(postgres.url(postgres.create_database()))
        raise SystemExit(not asyncio.run(measure(shop, options.rows, body)))


if __name__ == "__main__":
    main()
