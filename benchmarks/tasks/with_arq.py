"""arq, with its poll delay disabled, because the delay would dominate the result."""

import asyncio
import sys
from functools import partial

from arq import Worker, create_pool
from arq.connections import RedisSettings

from benchmarks.tasks import meter

REDIS = RedisSettings.from_dsn(meter.BROKER)
REDIS.conn_timeout = 30  # a thousand producers connect at once


async def short(context: object, text: str) -> None:
    meter.count_task()


async def send() -> None:
    await meter.aproduce(partial((await create_pool(REDIS)).enqueue_job, "short"))


async def work() -> None:
    await Worker([short], redis_settings=REDIS, poll_delay=0, keep_result=0).async_run()


if __name__ == "__main__":
    asyncio.run(send() if sys.argv[1] == "send" else work())
