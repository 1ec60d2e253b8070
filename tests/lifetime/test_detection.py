"""The lifetime run detects faults that release 0.2.0 is known to have."""

import os
import subprocess
import sys

import pytest

from tests.chaos.__main__ import SKIPPED
from tests.chaos.tools import need_sandbox

pytestmark = [pytest.mark.processes, pytest.mark.extended]


def test_lifetime_run_detects_that_release_0_2_0_takes_an_empty_message_for_damage(tmp_path):
    need_sandbox()
    flags = ("--release", "f8d3623c", "--first-release", "", "--no-shards", "--procedures", *["restart_nodes"] * 12)
    command = [sys.executable, "-m", "tests.lifetime", *flags]
    done = subprocess.run(command, env=os.environ | {"TMPDIR": str(tmp_path)}, capture_output=True, text=True)
    if done.returncode == SKIPPED:
        pytest.skip(done.stderr)
    assert done.returncode == 1
    assert "reports damage, but none was injected" in done.stderr
