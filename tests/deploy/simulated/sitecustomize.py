"""Makes a Python on Linux look like the system in SIMULATED_PLATFORM, "darwin" or "win32", by removing what that lacks.

Python imports this file at start when its folder is on PYTHONPATH, so child processes are simulated too.
"""

import asyncio
import importlib
import os
import signal
import socket
import sys
import time

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise pidfd_open sched_getaffinity O_DIRECT",
    socket: "TCP_USER_TIMEOUT TCP_QUICKACK TCP_KEEPIDLE",
    time: "CLOCK_BOOTTIME",
}
POSIX_ONLY = {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW fork geteuid getuid killpg pread pwrite register_at_fork statvfs sysconf",
    signal: "SIGHUP SIGKILL SIGTSTP SIGUSR1",
    socket: "SO_REUSEPORT",
    time: "clock_gettime CLOCK_MONOTONIC",
}
POSIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios", "tty", "uvloop")
# These choose real system calls by `sys.platform` when they are imported, so they must see Linux.
IMPORTED_FIRST = (
    "concurrent.futures.thread",
    "multiprocessing.connection",
    "multiprocessing.popen_spawn_posix",
    "multiprocessing.resource_tracker",
    "multiprocessing.sharedctypes",
    "rich.console",
    "ssl",
    "urllib.request",
    "uuid",
    "zoneinfo",
)


def remove(names_by_module):
    for module, names in names_by_module.items():
        for name in names.split():
            vars(module).pop(name, None)


def refuse_linux_calls(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(arguments[0])
    if event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("prctl")


def not_implemented(*_):
    raise NotImplementedError


class RealSys:
    """`sys` for the parts of the standard library that start processes: they still run on Linux."""

    platform = "linux"

    def __getattr__(self, name):
        return getattr(sys, name)

    def __setattr__(self, name, value):
        setattr(sys, name, value)


for name in IMPORTED_FIRST:
    importlib.import_module(name)
for name, module in sys.modules.items():
    if name.startswith(("multiprocessing", "ssl")) and hasattr(module, "sys"):
        module.sys = RealSys()
asyncio.get_event_loop_policy()

sys.platform = os.environ["SIMULATED_PLATFORM"]
sys.addaudithook(refuse_linux_calls)
remove(LINUX_ONLY)
os.process_cpu_count = os.cpu_count  # as `os` defines it where `sched_getaffinity` is missing
if sys.platform == "win32":
    remove(POSIX_ONLY)
    sys.modules["multiprocessing.heap"].Arena._dir_candidates = []  # Choosing among them needs `os.statvfs`.
    sys.modules.update(dict.fromkeys(POSIX_MODULES))
    asyncio.SelectorEventLoop.add_signal_handler = not_implemented
    asyncio.SelectorEventLoop.add_reader = not_implemented
