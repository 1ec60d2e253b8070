"""A forked program differs from a new interpreter only in its imports."""

import json
import os
import subprocess
import sys

import pytest

from tests.forking.requests import stop_intercepting

pytestmark = pytest.mark.processes


def probe(ending="", variables=(), **options):
    argv = [sys.executable, "-m", "tests.forking.probe", "two words", "ü"]
    environment = os.environ | {"PROBED": "a=b"} | dict(variables)
    done = subprocess.run(argv, input=ending, env=environment, capture_output=True, text=True, **options)
    return json.loads(done.stdout) | {"code": done.returncode, "error": done.stderr.splitlines()[-1:]}


@pytest.mark.parametrize(
    ("ending", "options"),
    [
        ("", {}),
        ("sys.exit(3)", {"start_new_session": True}),
        ("sys.exit('text')", {"process_group": 0}),
        ("1 / 0", {"umask": 0o77}),
        ("sys.stdout.flush(); os.kill(os.getpid(), signal.SIGTERM)", {}),
        ("import atexit; atexit.register(sys.stderr.write, 'at exit')", {}),
    ],
)
def test_forked_program_inherits_and_ends_like_a_new_interpreter(ending, options, pytestconfig):
    with open(os.devnull) as file:
        forked = probe(ending, pass_fds=[file.fileno()], **options)
        stop_intercepting()
        new = probe(ending, pass_fds=[file.fileno()], **options)
    assert (forked.pop("is_forked"), new.pop("is_forked")) == (not pytestconfig.getoption("no_fork"), False)
    assert forked == new


def test_forking_leaves_out_a_program_that_configures_its_interpreter():
    assert not probe(variables={"PYTHONHASHSEED": "7"})["is_forked"]


@pytest.mark.no_fork
def test_forking_leaves_out_a_marked_test():
    assert not probe()["is_forked"]
