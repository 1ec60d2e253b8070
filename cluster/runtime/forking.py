"""Starts processes as forks of a parent that has imported their code, which saves time and shares memory.

Only `trimaran local` enables this. A single node gains little, because its processes run mostly different code.
"""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import ctypes
import gc
import os
import signal
import struct
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from trimaran.cluster.runtime.process import python, worker

UNKNOWN_EXIT = 255
"""asyncio's exit code for a child whose status is lost, as when it had just died when it was signalled."""
_PR_SET_MM = 35
_PR_SET_MM_MAP = 14
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_programs: dict[tuple[str, ...], Callable[[], None]] = {}
"""The main function for each beginning of a command line that a fork can run."""
_command_lines: list[object] = []
"""Keeps alive the buffers from which the kernel reads this process's command line."""


def enable(*modules: str) -> None:
    """Import these programs, and let this process and its forks start them by forking, if the kernel can name forks."""
    if _set_command_line(Path("/proc/self/cmdline").read_bytes()):
        for module in modules:
            _programs[python(module)] = _programs[worker(module)] = import_module(module).main


async def start(
    argv: tuple[str, ...], prepare: Callable[[], None], descriptors: Collection[int] = (), stderr: int | None = None
) -> Process:
    """Start a child that first calls `prepare`, and inherits only the standard descriptors and `descriptors`.

    `prepare` cannot redirect `stderr`, because uvloop sets the standard descriptors after it.
    """

    def prepare_fork() -> None:
        if stderr is not None:
            os.dup2(stderr, 2)
        prepare()

    for command, main in _programs.items():
        # In a fork, the locks that other threads hold would never be released.
        if argv[: len(command)] == command and len(os.listdir("/proc/self/task")) == 1:
            return Fork(lambda pipe: _run(main, argv, len(command), prepare_fork, {pipe, *descriptors}))  # noqa: B023
    return await asyncio.create_subprocess_exec(*argv, pass_fds=descriptors, preexec_fn=prepare, stderr=stderr)


class Fork:
    """A forked child, with the interface of asyncio's processes."""

    def __init__(self, run: Callable[[int], NoReturn]) -> None:
        """The child calls `run` with a pipe that it must keep open, because the end of that pipe reports its exit."""
        self.returncode: int | None = None
        loop = asyncio.get_running_loop()
        self._exit: asyncio.Future[int] = loop.create_future()
        task = asyncio.current_task()
        assert task is not None
        sys.stdout.flush()
        reader, writer = os.pipe()
        gc.freeze()  # scanning an object writes to it, which would copy the shared pages
        # Until the child has reset the handlers, they would report its signals to the parent's event loop.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        asyncio._leave_task(loop, task)  # Python 3.14 records the running task for the thread, not for the loop
        try:
            self.pid = os.fork() or contextvars.Context().run(run, writer)
        finally:
            asyncio._enter_task(loop, task)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            os.close(writer)
        loop.add_reader(reader, self._reap, reader)

    def _reap(self, reader: int) -> None:
        self._exit.get_loop().remove_reader(reader)
        os.close(reader)
        try:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # SIGCHLD is ignored, so the kernel has kept no status
            self.returncode = UNKNOWN_EXIT
        self._exit.set_result(self.returncode)

    async def wait(self) -> int:
        """Wait until the child has exited, and return its exit code."""
        return await asyncio.shield(self._exit)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.kill(signal.SIGTERM)

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal, unless the child has exited."""
        if self.returncode is None:
            os.kill(self.pid, number)


Process = asyncio.subprocess.Process | Fork


def _run(
    main: Callable[[], None], argv: Sequence[str], first_argument: int, prepare: Callable[[], None], kept: set[int]
) -> NoReturn:
    """Run a program in a fork as a new interpreter would, and never return into the parent's code."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        prepare()
        # Inherited objects may still close their descriptors, so those numbers must stay taken.
        with open(os.devnull, "rb") as placeholder:
            for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, placeholder.fileno(), *kept}:
                os.dup2(placeholder.fileno(), descriptor, inheritable=False)
        _set_command_line(os.fsencode("\0".join([*argv, ""])))
        with suppress(OSError):
            Path("/proc/self/comm").write_text(Path(argv[0]).name)
        sys.argv = list(argv[first_argument - 1 :])
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
        try:
            main()
            code = 0
        except SystemExit as stop:
            code = int(stop.code or 0)
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(code)


def _set_command_line(text: bytes) -> bool:
    """Change the command line that `ps` shows. Returns False in a kernel without CONFIG_CHECKPOINT_RESTORE."""
    _command_lines.append(buffer := ctypes.create_string_buffer(text))
    address = ctypes.addressof(buffer)
    libc = ctypes.CDLL(None)
    libc.sbrk.restype = ctypes.c_void_p
    libc.prctl.argtypes = (ctypes.c_int, ctypes.c_ulong, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_ulong)
    # Without privileges, all of `struct prctl_mm_map` must be set at once. The fields are numbered as in proc(5).
    fields = dict(enumerate(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split(), 3))
    *segments, stack, env_start, env_end = (int(fields[number]) for number in (26, 27, 45, 46, 47, 28, 50, 51))
    pack = struct.Struct("11QPIi").pack
    heap_end = libc.sbrk(ctypes.c_long(0))  # read last, because an allocation can move it
    layout = pack(*segments, heap_end, stack, address, address + len(text), env_start, env_end, 0, 0, -1)
    return not libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, layout, len(layout), 0)
