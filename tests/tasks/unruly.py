"""An application whose tasks misbehave. Each run is recorded in the file `runs` in the directory `WORK_DIRECTORY`."""

import asyncio
import ctypes
import gc
import logging
import multiprocessing
import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

from trimaran.supervision.journal import Journal
from trimaran.tasks import PREVIOUS, App, Workflow, current_task

POLL_S = 0.02
ATTEMPTS = int(os.environ.get("WORK_ATTEMPTS", "1"))
app = App(queues={name: {"attempts_max": ATTEMPTS, "backoff": {"base_ms": 0}} for name in ("tasks", "steady")})
leaked: list[bytes] = []
setter: ContextVar[str] = ContextVar("setter")
if os.environ.get("WORK_DECLARES_AGEING"):
    app.queues["steady"]["ageing"] = 60
if os.environ.get("WORK_LOG_FORMAT"):
    logging.basicConfig(level=logging.INFO, format=os.environ["WORK_LOG_FORMAT"])
if os.environ.get("WORK_IMPORT_ONCE"):  # Like an application that binds a port when it is imported.
    Path(os.environ["WORK_IMPORT_ONCE"]).touch(exist_ok=False)


def path(name: str) -> Path:
    return Path(os.environ["WORK_DIRECTORY"], name)


def record(event: str, job: int = 0, attempt: int = 0) -> None:
    with path("runs").open("a") as file:
        file.write(f"{event} {job} {attempt} {os.getpid()}\n")


def begin(event: str) -> None:
    record(event, current_task().id, current_task().attempt)


def wait_for(name: str) -> None:
    while not path(name).exists():
        threading.Event().wait(POLL_S)


def hold_the_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)


app.on_start(lambda: record("start"))
app.on_stop(lambda: record("stop"))
app.on_failure(lambda failure: record("failure", failure.id, failure.attempt))


@app.on_start
async def connect() -> None:
    if path("database is down").exists():
        raise ConnectionError
    setter.set("the start hook")


@app.on_failure
async def change_context(_: object) -> None:
    setter.set("a failure hook")


@app.task(timeout=600)
def fails_with_its_context() -> None:
    raise ValueError(f"set by {setter.get()}")


@app.task
async def quick() -> int:
    begin("quick")
    return os.getpid()


@app.task
def waits(name: str) -> str:
    begin("waits")
    wait_for(name)
    return name


@app.task(timeout=1)
async def waits_briefly(name: str) -> str:
    """Unblock the task that waits for `name`, and wait until that task has ended."""
    begin("waits_briefly")
    path(name).touch()
    while not path(f"{name}.ended").exists():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    await asyncio.sleep(POLL_S)
    return name


@app.task
def echoes(text: str, seconds: float = 0) -> str:
    threading.Event().wait(seconds)
    return text


@app.task
async def raises(name: str) -> None:
    raise {"ValueError": ValueError, "KeyboardInterrupt": KeyboardInterrupt, "CancelledError": asyncio.CancelledError}[
        name
    ]


@app.task
def crashes(name: str) -> None:
    begin("crashes")
    wait_for(name)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def lists_the_journal_and_crashes(name: str) -> None:
    """Record each job that has reached this process, until the file `name` exists."""
    begin("crashes")
    gc.unfreeze()
    journals, seen = [each for each in gc.get_objects() if type(each) is Journal], set()
    while not path(name).exists():
        for job in {entry.id for journal in journals for entry in journal.entries()} - seen:
            seen.add(job)
            record("held", job)
        threading.Event().wait(POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
async def breaks_the_loop(how: str) -> None:
    async def interrupt() -> None:
        raise KeyboardInterrupt

    if how == "stop":
        asyncio.get_running_loop().stop()
    elif how == "cancel":
        for task in asyncio.all_tasks():
            task.cancel()
    else:
        await asyncio.create_task(interrupt())
    await asyncio.Event().wait()


@app.task
def holds_the_gil(name: str, seconds: int) -> None:
    begin("holds_the_gil")
    wait_for(name)
    hold_the_gil(seconds)
    path(f"{name}.ended").touch()


@app.task
def prints() -> None:
    print("printed by a task")  # noqa: T201


@app.task(timeout=1)
def prints_and_hangs() -> None:
    print("printed before the timeout")  # noqa: T201
    wait_for("never")


@app.task(timeout=0.3)
def hangs(how: str) -> None:
    begin("hangs")
    if how == "socket":
        one, _other = socket.socketpair()
        one.recv(1)
    elif how == "gil":
        hold_the_gil(600)
    elif how == "subprocess":
        child = subprocess.Popen(["sleep", "600"])
        path("subprocess").write_text(str(child.pid))
        child.wait()
    else:
        threading.Event().wait()


@app.task(timeout=600)
def reports(number: int) -> list[int]:
    current_task().progress(number)
    if number < 0:
        raise ValueError("no wind")
    return [number, os.getpid()]


@app.task(timeout=600)
def measures(text: str) -> int:
    return len(text)


@app.task(timeout=600)
def waits_with_a_timeout(name: str) -> str:
    begin("waits")
    wait_for(name)
    return name


@app.task(timeout=0.3)
async def blocks_the_loop() -> None:
    threading.Event().wait()


@app.task
def forks() -> list[int | None]:
    """Return the exit codes of a terminated child, and of two children that leave the task's function."""
    context = multiprocessing.get_context("fork")
    child = context.Process(target=hold_the_gil, args=(600,))
    child.start()
    child.terminate()
    child.join()
    with context.Pool(1) as pool, suppress(multiprocessing.TimeoutError):
        pool.apply_async(hold_the_gil, (600,)).get(0.1)
    if not (exits := os.fork()):
        sys.exit(3)
    if not (returns := os.fork()):
        return []
    return [child.exitcode, *(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in (exits, returns))]


@app.task
def leaks(megabytes: int) -> int:
    leaked.append(b"x" * (megabytes << 20))
    return os.getpid()


approval = app.signal("approval", str)


@app.task
async def splits(document: str) -> Workflow:
    """Return other work in each run. The first run ends like one whose worker dies after half of its upload."""
    if current_task().attempt == 1:
        message = current_task()._message
        body = reads.signature.body({"page": f"{document}/discarded"})
        nodes = [{"group": 2}, {"name": "reads", "message": {"body": body}}]
        await message.queue.post("continue", {"receipt": message.receipt, "nodes": nodes})
        raise ConnectionError("the upload broke off")
    size = 1 + secrets.randbelow(8)
    pages = app.group(reads.bind(f"{document}/{size}/{page}") for page in range(size))
    return pages.then(merges.bind(document, PREVIOUS))


@app.task
def reads(page: str) -> str:
    begin(page)
    return page


@app.task
def merges(document: str, pages: list[str]) -> list[str]:
    begin(document)
    return pages
