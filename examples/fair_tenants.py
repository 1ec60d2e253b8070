"""A fair multi-tenant worker: one tenant has a large backlog, and the others hardly notice.

Every message's group is its tenant. In a `fair` queue tenants take turns, so a quiet tenant's message waits for at most
eight messages of each other tenant, and not for the backlog.

    python -m examples.fair_tenants --backlog 2000
"""

from __future__ import annotations

import argparse
import asyncio

from trimaran import AsyncClient

AT_A_TIME = 5


async def run(backlog: int, quiet: int = 5, workers: int = 3) -> list[str]:
    """Send a backlog of one tenant, then a message of each of some quiet ones; tenants in the order of being served."""
    served: list[str] = []
    async with AsyncClient() as client:
        reports = await client.queue("tenants", int).create(fair=True)
        for start in range(0, backlog, 1000):
            await reports.send_batch(range(start, min(start + 1000, backlog)), group="noisy")
        for number in range(1, quiet + 1):
            await reports.send(number, group=f"quiet {number}")

        async def work(name: str) -> None:
            while len(served) < backlog + quiet:
                messages = await reports.receive_batch(AT_A_TIME, wait=1, consumer=name)
                served.extend(message.group for message in messages)
                await asyncio.gather(*(message.ack() for message in messages))

        await asyncio.gather(*(work(f"worker {number}") for number in range(1, workers + 1)))
    return served


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backlog", type=int, default=2000)
    served = asyncio.run(run(parser.parse_args().backlog))
    for tenant in sorted(set(served) - {"noisy"}):
        print(f"{tenant} was served after {served.index(tenant):,} of {len(served):,} messages")


if __name__ == "__main__":
    main()
