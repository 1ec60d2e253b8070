"""An application whose tasks record their start and end in a file."""

from __future__ import annotations

import os
import threading

from trimaran.tasks import App, current_task

ATTEMPTS_MAX = int(os.environ.get("SHOP_ATTEMPTS_MAX", "3"))
"""Every process that imports this module applies it to the queue, so a test must change it in its workers too."""

app = App(queues={"shop": {"attempts_max": ATTEMPTS_MAX, "backoff": {"base_ms": 0}}}, queue="shop")


def write(line: str) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{line} {current_task().id} {current_task().attempt}\n")


def unblock(name: str) -> bool:
    return os.path.exists(f"{os.environ['LEDGER']}.{name}")


@app.task
async def quick(number: int) -> int:
    write("begin")
    return number


@app.task
def wait(name: str) -> str:
    """Block until the test creates the file that `name` stands for."""
    write("begin")
    while not unblock(name):
        threading.Event().wait(0.02)
    write("end")
    return name
