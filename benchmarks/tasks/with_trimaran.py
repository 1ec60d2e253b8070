"""Trimaran's own client: plain messages, tasks that are coroutines, and tasks that block."""

import asyncio
import sys

from benchmarks.tasks import meter
from trimaran import AsyncClient
from trimaran.tasks import App

app = App(meter.BROKER)


@app.task
async def short(text: str) -> None:
    meter.count_task()


@app.task
def blocking(text: str) -> None:
    meter.count_task()


async def send() -> None:
    async with AsyncClient(meter.BROKER) as client:
        await meter.aproduce((await client.queue("plain", str).create()).send)


async def receive() -> None:
    async with AsyncClient(meter.BROKER) as client:
        async for message in client.queue("plain", str).receive(prefetch=100):
            async with message:
                meter.count_task()


if __name__ == "__main__":
    match sys.argv[1]:
        case "send":
            asyncio.run(send())
        case "receive":
            asyncio.run(receive())
        case "aenqueue":
            asyncio.run(meter.aproduce(short.aenqueue))
        case "enqueue":
            meter.produce(blocking.enqueue)
