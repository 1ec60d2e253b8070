"""The test cluster under freezegun."""

import subprocess
import sys
from pathlib import Path


def test_cluster_runs_tasks_and_keeps_its_messages_while_time_is_frozen():
    program = Path(__file__).with_name("frozen_clock.py")
    done = subprocess.run([sys.executable, "-P", program], capture_output=True, text=True, timeout=120, check=False)
    expected = [*["frozen 2020", "thawed True 1"] * 4, "ticked 2021 1", "async 2022"]
    assert (done.stdout.splitlines(), done.returncode) == (expected, 0), done.stderr
