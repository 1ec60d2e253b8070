"""Prints the state that a program inherits, and then ends as its standard input says."""

import json
import os
import signal
import sys
from pathlib import Path

if __name__ == "__main__":
    state = {
        "is_forked": "trimaran.cluster.replica_process.main" in sys.modules,
        "argv": sys.argv,
        "command_line": Path("/proc/self/cmdline").read_text().rstrip("\0"),
        "parent": os.getppid(),
        "group and session": ["own" if each == os.getpid() else each for each in (os.getpgrp(), os.getsid(0))],
        "directory": os.getcwd(),
        "path": sys.path,
        "variable": os.environ.get("PROBED"),
        "umask": os.umask(0),
        "descriptors": sorted(os.listdir("/proc/self/fd")),
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
        "handlers": [str(signal.getsignal(each)) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)],
    }
    json.dump(state, sys.stdout)
    exec(sys.stdin.read())
