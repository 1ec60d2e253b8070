"""DBOS, in the two ways in which its manual runs work in parallel.

With a queue, any worker can take a page, as in the other frameworks. Concurrent steps need fewer writes, but they all
run in the process of their workflow. DBOS polls for work and for results once a second by default, which would dominate
the result, so it polls faster here.
"""

import asyncio
import sys
import threading
import time
from pathlib import Path

from dbos import DBOS, DBOSClient

from benchmarks.tasks import meter
from benchmarks.tasks.pipeline import CONCURRENCY, document

POLL_S = 0.02
READY = Path("ready")
"""The worker creates this file when the database has its tables."""


@DBOS.step()
def read(page: int) -> str:
    return document.read(page)


@DBOS.step()
async def aread(page: int) -> str:
    return document.read(page)


@DBOS.step()
async def merge(texts: list[str]) -> int:
    return document.merge(texts)


@DBOS.workflow(name="queue")
def with_queue(pages: int) -> int:
    handles = [DBOS.enqueue_workflow("pages", read, page) for page in range(pages)]
    texts = [handle.get_result(polling_interval_sec=POLL_S) for handle in handles]
    return DBOS.run_step(None, document.merge, texts)


@DBOS.workflow(name="steps")
async def with_steps(pages: int) -> int:
    slots = asyncio.Semaphore(CONCURRENCY)  # first come, first served: the steps must start in a fixed order

    async def in_slot(page: int) -> str:
        async with slots:
            return await aread(page)

    return await merge(await asyncio.gather(*map(in_slot, range(pages))))


def work() -> None:
    DBOS(config={"name": "pipeline", "system_database_url": meter.BROKER, "log_level": "WARNING"})
    DBOS.launch()
    DBOS.register_queue("documents", polling_interval_sec=POLL_S)
    DBOS.register_queue("pages", polling_interval_sec=POLL_S, worker_concurrency=CONCURRENCY)
    READY.touch()
    threading.Event().wait()


def send(workflow: str) -> None:
    while not READY.exists():
        time.sleep(POLL_S)
    client = DBOSClient(system_database_url=meter.BROKER)
    options = {"queue_name": "documents", "workflow_name": workflow}
    document.measure(lambda pages: client.enqueue(options, pages).get_result(polling_interval_sec=POLL_S))


if __name__ == "__main__":
    work() if sys.argv[1] == "work" else send(sys.argv[1])
