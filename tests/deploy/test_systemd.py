"""The systemd units are valid, and a node notifies systemd of its state. `make test-containers` runs them."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest

from tests.processes.nodes import Cluster
from tests.waiting import WAIT_TIMEOUT_S
from trimaran.cluster.runtime.process import EXIT_DISK_FAILED
from trimaran.node.config import Config
from trimaran.node.notify import Notifier
from trimaran.node.serve import STOP_MARGIN_S
from trimaran.supervision.supervisor import EXIT_TIMEOUT_S
from trimaran.tasks.worker import GRACE_S

pytestmark = pytest.mark.slow

needs_systemd = pytest.mark.needs("systemd-analyze")
UNITS = Path(__file__).parents[2] / "deploy" / "systemd"
NAMES = sorted(path.name for path in UNITS.iterdir())
WORKER = "trimaran-worker@.service"


def settings(unit: str) -> dict[str, list[str]]:
    """Return every value of each setting, in order."""
    found = defaultdict(list)
    for name, value in re.findall(r"^(\w+)=(.*)$", (UNITS / unit).read_text().replace("\\\n", " "), re.MULTILINE):
        found[name].append(value)
    return found


class ServiceManager:
    """Receives notifications as systemd does, and accepts them only from the main process."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address.replace("@", "\0"))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.settimeout(WAIT_TIMEOUT_S)
        self.lines: list[str] = []

    async def until(self, beginning: str, main_pid: int) -> None:
        """Receive notifications until one has a line with this beginning."""
        while True:
            data, ((_, _, credentials),), _, _ = await asyncio.to_thread(self._socket.recvmsg, 4096, 64)
            assert int.from_bytes(credentials[:4], sys.byteorder) == main_pid
            self.lines += (lines := data.decode().splitlines())
            if any(line.startswith(beginning) for line in lines):
                return

    def close(self) -> None:
        self._socket.close()


@needs_systemd
def test_units_pass_systemd_analyze_verify(tmp_path):
    for name in NAMES:
        text = re.sub(r"/opt/\S+/bin", str(Path(sys.executable).parent), (UNITS / name).read_text())
        (tmp_path / name).write_text(text)
    done = subprocess.run(["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "trimaran" not in done.stderr, "unknown keys and invalid values are only warnings"


@needs_systemd
@pytest.mark.parametrize("name", [name for name in NAMES if name != WORKER])  # tasks can be any code
def test_units_have_a_low_exposure(name):
    argv = ["systemd-analyze", "security", "--offline=true", "--threshold=20", UNITS / name]
    done = subprocess.run(argv, capture_output=True, text=True)
    if "unrecognized option" in done.stderr:
        pytest.skip("needs systemd 250 or newer")
    assert done.returncode == 0, done.stdout + done.stderr


def test_node_unit_agrees_with_the_node_on_stopping_and_exit_codes():
    unit = settings("trimaran.service")
    assert (
        int(unit["TimeoutStopSec"][0]) > max(Config().request_timeout_ms, Config().push_drain_ms) / 1000 + STOP_MARGIN_S
    )
    assert str(EXIT_DISK_FAILED) in unit["RestartPreventExitStatus"][0].split()
    assert unit["OOMPolicy"] == ["continue"], "the node restarts a killed data shard by itself"


def test_worker_unit_leaves_stopping_and_replacing_processes_to_the_supervisor():
    unit = settings(WORKER)
    assert int(unit["TimeoutStopSec"][0]) >= GRACE_S + EXIT_TIMEOUT_S
    assert (unit["KillMode"], unit["OOMPolicy"]) == (["mixed"], ["continue"])


@pytest.mark.parametrize("name", NAMES)
def test_units_start_after_the_clock_is_set(name):
    unit = settings(name)
    assert "time-sync.target" in " ".join(unit["After"]).split()


async def test_notify_waits_for_every_gateway_and_keeps_the_status_on_one_line():
    with closing(ServiceManager(f"@trimaran-test-{os.getpid()}")) as manager:
        notifier = Notifier(manager.address, gateways=2)
        notifier.start()
        for report in (b"0 first", b"0 second", b"1 two\nMAINPID=1", b"0 last"):
            os.write(notifier.descriptor, report)
        await manager.until("STATUS=last", os.getpid())
        assert manager.lines[1:] == ["READY=1", "STATUS=two MAINPID=1", "STATUS=last"]


@pytest.mark.extended
@pytest.mark.processes
async def test_notify_reports_a_node_without_a_quorum_as_started_but_not_ready(tmp_path):
    cluster = Cluster(tmp_path, 2)
    first, second = cluster.nodes.values()
    port = int(first.url.rpartition(":")[2])
    first.argv[first.argv.index("--http") + 1] = f"*:{port}"
    first.argv.append("--plain-http")
    with closing(ServiceManager(f"@trimaran-test-{os.getpid()}")) as manager:
        first.environment["NOTIFY_SOCKET"] = manager.address
        try:
            first.start()
            await manager.until("READY=1", first.process.pid)
            assert manager.lines[-1].startswith("STATUS=not ready: ")
            socket.create_connection(("127.0.0.1", port)).close()
            second.start()
            await manager.until("STATUS=ready: ", first.process.pid)
            first.process.send_signal(signal.SIGTERM)
            await manager.until("STOPPING=1", first.process.pid)
            assert await asyncio.to_thread(first.process.wait, WAIT_TIMEOUT_S) == 0
        finally:
            first.kill()
            second.kill()
    assert manager.lines.count("READY=1") == 1
