"""A sandbox leaves nothing on the machine, even if the tests are killed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.containers import trees
from tests.containers.sandbox import wait_until
from tests.manual.pages import ROOT

OWNER = """
import signal
from tests.containers import sandbox, trees

with sandbox.sandbox(trees.SYSTEMD.path) as box:
    box.start(f"ip link add leftover type bridge; mkdir /sys/fs/cgroup/child; tail -f /dev/null & >{box.state}/done")
    box.wait_until((box.state / "done").exists, "the commands have run")
    print(box.state, box.pid, box.log.name, flush=True)
    signal.pause()
"""
LIST_CGROUPS = "mount -t tmpfs tmpfs /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup; ls /sys/fs/cgroup"


def cgroups() -> list[str]:
    return subprocess.check_output(["unshare", "--mount", "--cgroup", "sh", "-ec", LIST_CGROUPS], text=True).split()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_sandbox_is_removed_when_its_owner_ends(number):
    trees.SYSTEMD.need()
    argv = [sys.executable, "-c", OWNER]
    with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as owner:
        try:
            state, pid, log = map(Path, owner.stdout.readline().split())
            assert state.name in cgroups()
            assert not Path("/sys/class/net/leftover").exists()
        finally:
            os.killpg(owner.pid, number)
    log.unlink(missing_ok=True)
    wait_until(lambda: not state.exists(), "the sandbox's files are removed", 60)
    assert not ("/proc" / pid).exists()
    assert state.name not in cgroups()
