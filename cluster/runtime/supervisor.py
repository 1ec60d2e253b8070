"""The parent process of a node: starts its shards and gateways, watches them, and shuts them down.

The design is crash-only: if a child exits unexpectedly, the whole node stops, and the service manager restarts it. If
the supervisor itself dies, even by SIGKILL, the kernel kills its children (`cluster.runtime.process.die_with_parent`).
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import structlog

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Child:
    """A process to run."""

    name: str
    argv: tuple[str, ...]
    descriptors: tuple[int, ...] = ()
    """The file descriptors that it inherits, besides the standard ones."""


async def supervise(children: Sequence[Child], *, stop_s: float, on_stopping: Callable[[], None] = lambda: None) -> int:
    """Run the children until SIGTERM or SIGINT, or until one of them exits. Return the node's exit code.

    All children are signalled at the same time, because they order their own shutdown: a shard first hands over
    leadership, then serves the node's gateways until they have finished their requests. A child that takes longer than
    `stop_s` is killed. `on_stopping` is called before the children are signalled.
    """
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    running: dict[str, asyncio.subprocess.Process] = {}
    try:
        for child in children:
            running[child.name] = await asyncio.create_subprocess_exec(
                *child.argv, pass_fds=child.descriptors, preexec_fn=_ignore_ctrl_c
            )
        code = await _watch(running, stopping)
    finally:
        on_stopping()
        await asyncio.gather(*(_stop(name, process, stop_s) for name, process in running.items()))
    return code


def _ignore_ctrl_c() -> None:
    """Ignore SIGINT in a child, which would print a traceback if it was still starting. The supervisor stops it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


async def _watch(running: dict[str, asyncio.subprocess.Process], stopping: asyncio.Event) -> int:
    exits = {asyncio.create_task(process.wait()): name for name, process in running.items()}
    stop_requested = asyncio.create_task(stopping.wait())
    await asyncio.wait([*exits, stop_requested], return_when=asyncio.FIRST_COMPLETED)
    code = 0
    for exited, name in exits.items():
        if exited.done() and not stop_requested.done():
            code = exited.result() if exited.result() > 0 else 1
            _log.error("a child process exited: stopping the node", process=name, code=exited.result())
    for task in [*exits, stop_requested]:
        task.cancel()
    return code


async def _stop(name: str, process: asyncio.subprocess.Process, stop_s: float) -> None:
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with asyncio.timeout(stop_s):
            await process.wait()
    except TimeoutError:
        _log.warning("a child process did not stop in time: killing it", process=name, waited_s=stop_s)
        process.kill()
        await process.wait()
