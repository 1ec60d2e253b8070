"""A command that existing scripts run without an answer leaves time for Ctrl-C, and never waits for input."""

import os
import select
import subprocess
import sys
from contextlib import contextmanager

import pytest

LOGIN = "import os, sys; os.login_tty(0); os.execvp('sh', ['sh', '-c', *sys.argv[1:]])"
COMMAND = """
import signal, sys
from trimaran.cli.terminal import prompt
signal.signal(signal.SIGINT, signal.default_int_handler)
prompt.CANCEL_WAIT_S = float(sys.argv[1])
prompt.wait_for_cancel("This drops 3 messages.", yes=False)
print("dropped")
"""
CTRL_C = b"\x03"
pytestmark = pytest.mark.no_fork


@contextmanager
def script_in_terminal(wait_s):
    """Run the command from a shell script. Yield the process, a function that reads until a text, and the keyboard."""
    screen, terminal = os.openpty()
    argv = [sys.executable, "-c", LOGIN, '"$@"; exit $?', "sh", sys.executable, "-c", COMMAND, str(wait_s)]

    def read_until(text):
        shown = b""
        while text not in shown:
            assert select.select([screen], [], [], 60)[0], shown
            shown += os.read(screen, 1000)
        return shown

    with os.fdopen(screen), os.fdopen(terminal), subprocess.Popen(argv, stdin=terminal) as process:
        try:
            yield process, read_until, screen
        finally:
            process.kill()


def test_script_in_a_terminal_continues_without_input():
    with script_in_terminal(0.01) as (process, read_until, _):
        assert b"This drops 3 messages. Continuing in 0.01 seconds. Ctrl-C cancels" in read_until(b"dropped")
        assert process.wait(60) == 0


def test_ctrl_c_cancels_during_the_wait():
    with script_in_terminal(600) as (process, read_until, keyboard):
        read_until(b"Ctrl-C cancels")
        os.write(keyboard, CTRL_C)
        assert b"dropped\r" not in read_until(b"KeyboardInterrupt")
        assert process.wait(60) != 0


def test_script_without_a_terminal_does_not_wait():
    done = subprocess.run([sys.executable, "-c", COMMAND, "600"], capture_output=True, timeout=60, check=True)
    assert (done.stdout, done.stderr) == (b"dropped\n", b"")
