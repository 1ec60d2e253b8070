"""taskiq. On Redis it uses streams, because its other Redis brokers lose the tasks of a crashed worker."""

import asyncio

from taskiq import AsyncBroker
from taskiq_redis import RedisStreamBroker

from benchmarks.tasks import meter
from trimaran.taskiq import TrimaranBroker

broker: AsyncBroker = RedisStreamBroker(meter.BROKER) if meter.ON_REDIS else TrimaranBroker(meter.BROKER)


@broker.task("short")
async def short(text: str) -> None:
    meter.count_task()


async def send() -> None:
    await broker.startup()
    await meter.aproduce(short.kiq)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(send())
