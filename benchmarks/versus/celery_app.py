"""The Celery application of the comparison. As a program, it is the client: `send`, `call`, or `fill COUNT`.

Its processes count their progress by appending one byte to a file in the current directory.
"""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor

from celery import Celery

import trimaran.kombu  # noqa: F401

TEXT = "x" * 100
"""The argument of each task. With Celery's headers, the message has about 1 KiB."""
FILLERS = 8
RESULT_S = 60
CLIENT_COUNT, WORKER_COUNT = (os.open(name, os.O_WRONLY | os.O_APPEND) for name in ("client.count", "worker.count"))

app = Celery("versus")
app.conf.update(task_acks_late=True, **json.loads(os.environ["BENCH_CELERY"]))


@app.task(name="count", ignore_result=True)
def count(text: str) -> None:
    os.write(WORKER_COUNT, b".")


@app.task(name="echo")
def echo(text: str) -> str:
    return text


def send(text: str) -> None:
    count.delay(text)
    os.write(CLIENT_COUNT, b".")


def call(text: str) -> None:
    assert echo.delay(text).get(timeout=RESULT_S) == text
    os.write(CLIENT_COUNT, b".")


def main() -> None:
    if sys.argv[1] == "fill":
        send(TEXT)  # creates the queue
        with ThreadPoolExecutor(FILLERS) as threads:
            list(threads.map(send, [TEXT] * (int(sys.argv[2]) - 1)))
        return
    step = {"send": send, "call": call}[sys.argv[1]]
    while True:
        step(TEXT)


if __name__ == "__main__":
    main()
