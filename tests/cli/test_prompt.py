"""A question that earlier releases did not ask must not stop a script that runs in a terminal."""

import os
import subprocess
import sys

import pytest

LOGIN = "import os, sys; os.login_tty(0); os.execvp('sh', ['sh', '-c', *sys.argv[1:]])"
PROBE = "from trimaran.cli.terminal.prompt import is_typed; raise SystemExit(10 + is_typed())"


@pytest.mark.no_fork
@pytest.mark.parametrize(("job_control", "is_typed"), [("set -m", True), ("set +m", False)])
def test_command_counts_as_typed_only_as_a_job_of_its_own(job_control, is_typed):
    screen, terminal = os.openpty()
    command = [sys.executable, "-c", LOGIN, f'{job_control}; "$@"; exit $?', "sh", sys.executable, "-c", PROBE]
    with os.fdopen(screen), os.fdopen(terminal):
        assert subprocess.run(command, stdin=terminal, timeout=60, check=False).returncode == 10 + is_typed
