"""A program that uses the test cluster under freezegun. It runs apart, because a freeze patches every loaded module."""

# ruff: noqa: T201
import asyncio
from datetime import UTC, datetime

from freezegun import freeze_time

from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

app = App()


@app.task(name="year")
def year() -> int:
    return datetime.now(UTC).year


def run(client):
    job = year.enqueue()
    client.run_until_idle()
    return job.result(timeout=60)


with InMemoryCluster(app) as client:
    queue = client.queue("kept").create()
    queue.send("from before the freeze")
    for options in ({}, {"real_asyncio": True}, {"tick": True}, {"ignore": ["asyncio"]}):
        with freeze_time("2020-01-01", **options):
            print("frozen", run(client))
        print("thawed", run(client) > 2020, queue.info()["ready"])

with freeze_time("2021-01-01") as frozen, InMemoryCluster(app, worker=False) as client:
    queue = client.queue("delayed").create()
    queue.send("later", delay=3600)
    frozen.tick(3601)
    print("ticked", run(client), queue.info()["ready"])


async def main():
    async with InMemoryCluster(app) as client:
        with freeze_time("2022-01-01"):
            job = await year.aenqueue()
            await client.run_until_idle()
            print("async", await job.result(timeout=60))


asyncio.run(main())
