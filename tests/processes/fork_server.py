"""Starts nodes by forking a process that has already imported their code, which is most of their start-up time.

A forked node is a real one: a child of the test process, with the usual child processes, command lines and exit codes.
`ForkServers` runs in the test process, and runs this file as each server's program.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import traceback
import warnings
from asyncio import unix_events
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

SUPERVISOR = "trimaran.cli.main"
LAUNCHER = "trimaran.cluster.runtime.launcher"
CHILDREN = ("trimaran.cluster.shard", "trimaran.node.gateway", "trimaran.node.pusher")
SERVERS = 3
"""Forks inherit the seed of `hash`. With several servers, replicas still differ in the order of their sets."""
COMMAND_LINE_BYTES = 32_768
"""The server's command line is padded to this size, because a fork overwrites it with its own."""
REQUEST_BYTES_MAX = 128 * 1024
PR_SET_CHILD_SUBREAPER = 36
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class ForkedProcess(subprocess.Popen):
    """A `Popen` for the child whose PID `fork` returns."""

    def __init__(self, argv: Sequence[str], fork: Callable[[], int]) -> None:
        self._fork = fork
        super().__init__(argv)

    def _execute_child(self, *_: Any) -> None:
        self.pid, self._child_created = self._fork(), True


class ForkServers:
    """The fork servers of a test process. They start on first use, and exit with that process."""

    def __init__(self) -> None:
        self._environment = dict(os.environ)
        self._servers: list[tuple[subprocess.Popen[bytes], socket.socket]] = []
        self._lock = threading.Lock()

    def can_start(self, argv: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Whether this is a plain node. Variables such as PYTHONPATH and LD_PRELOAD need a new interpreter."""
        changed = {name for name, _ in self._environment.items() ^ environment.items()}
        is_plain = all(name.startswith(("TRIMARAN_", "PYTEST_")) for name in changed)
        return is_plain and list(argv[:4]) == [sys.executable, "-m", SUPERVISOR, "serve"]

    def start(self, name: str, argv: Sequence[str], environment: Mapping[str, str], log: Path) -> ForkedProcess:
        """Start a node in a new session. Nodes with consecutive names, such as n1 to n3, get different servers."""
        request = {"argv": [*map(os.fspath, argv)], "environment": environment, "cwd": os.getcwd(), "log": str(log)}
        with self._lock:
            if not self._servers:
                self._servers = [self._start_server() for _ in range(SERVERS)]
                for _, connection in self._servers:
                    assert connection.recv(32), "a fork server did not start: see the captured stderr"
            _, connection = self._servers[ord(name[-1]) % SERVERS]
            return ForkedProcess(argv, lambda: _adopt(connection, request))

    def close(self) -> None:
        for process, connection in self._servers:
            connection.close()
            process.kill()
            process.wait()

    def _start_server(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        argv = (sys.executable, "-P", __file__, " " * COMMAND_LINE_BYTES)
        with theirs:
            return subprocess.Popen(argv, stdin=theirs, env=self._environment, start_new_session=True), ours


def _adopt(connection: socket.socket, request: dict[str, Any]) -> int:
    """Request a node and return its PID. The server orphans it, which makes it a child of this process."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        connection.send(json.dumps(request).encode())
        response = connection.recv(32)
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
    assert response, "the fork server has exited"
    return int(response)


# --- in the server and its forks --------------------------------------------------------------------------------------


def _import_everything() -> None:
    sys.modules["rich"] = None  # as in a node, structlog must not find it
    for module in CHILDREN:
        importlib.import_module(module)
    del sys.modules["rich"]
    for module in (SUPERVISOR, "trimaran.cli.serve", "trimaran.node.certificates"):
        importlib.import_module(module)
    gc.freeze()


def _serve() -> dict[str, Any]:
    """Fork for each request. This returns only in a new node's supervisor."""
    with socket.socket(fileno=0) as connection:
        connection.send(b"ready")
        while request := connection.recv(REQUEST_BYTES_MAX):
            reader, writer = os.pipe()
            if (intermediate := os.fork()) == 0:
                if os.fork():
                    os._exit(0)
                os.setsid()
                os.write(writer, b"%d" % os.getpid())
                os.close(reader)
                os.close(writer)
                return json.loads(request)
            os.close(writer)
            os.waitpid(intermediate, 0)
            connection.send(os.read(reader, 32))
            os.close(reader)
    sys.exit()


def _set_command_line(argv: Sequence[str]) -> None:
    """Replace the text of /proc/PID/cmdline, by which tests tell a node's processes apart."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    text = b"\0".join(map(os.fsencode, argv))
    assert len(text) < end - start, "raise COMMAND_LINE_BYTES"
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def _run_supervisor(request: dict[str, Any]) -> None:
    os.set_inheritable(os.open(os.devnull, os.O_RDONLY), True)  # becomes stdin, which `_serve` has closed
    os.chdir(request["cwd"])
    with open(request["log"], "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.clear()
    os.environ.update(request["environment"])
    _set_command_line(request["argv"])
    sys.argv = request["argv"][2:]
    unix_events.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": _popen_or_fork})
    sys.modules[SUPERVISOR].main()


def _popen_or_fork(argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Take the place of asyncio's `Popen` in the supervisor."""
    if LAUNCHER not in argv[3:4] or argv[4] not in CHILDREN:
        return subprocess.Popen(argv, **options)
    # Until the child has reset its handlers, they would report its signals to the supervisor's event loop.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        return ForkedProcess(argv, lambda: os.fork() or _run_child(argv, options))
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _run_child(argv: Sequence[str], options: dict[str, Any]) -> NoReturn:
    """Undo the supervisor's state as `exec` would, and run a child module. This must not return."""
    code = 1
    try:
        gc.freeze()  # the finalizers of inherited garbage would close descriptors whose numbers have been reused
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        options["preexec_fn"]()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *options["pass_fds"]}:
            os.closerange(descriptor, descriptor + 1)
        _set_command_line(argv)
        sys.argv = list(argv[4:])
        sys.modules[argv[4]].main()
        threading._shutdown()
        atexit._run_exitfuncs()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
    _import_everything()
    _run_supervisor(_serve())
