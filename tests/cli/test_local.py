"""`trimaran local`: it starts a cluster, keeps it running, and leaves nothing behind."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.processes.nodes import FIRST_PORT, PORTS
from tests.waiting import eventually
from trimaran.cli.local_cluster import RAFT_PORT_OFFSET, SHARD_PORT_OFFSET, SHARD_PORTS
from trimaran.cluster.runtime.process import python

pytestmark = pytest.mark.processes


def first_port(nodes: int) -> int:
    """Return the first of `nodes` consecutive free ports whose corresponding Raft and shard ports are also free."""
    for port in range(FIRST_PORT, FIRST_PORT + PORTS - 400, 10):  # other workers have their own ranges
        offsets = [number + offset for number in range(nodes) for offset in (0, RAFT_PORT_OFFSET)]
        offsets += range(SHARD_PORT_OFFSET, SHARD_PORT_OFFSET + nodes * SHARD_PORTS)
        if all(is_free(port + offset) for offset in offsets):
            return port
    raise AssertionError("no ports are free")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


class Local:
    def __init__(self, directory: Path, nodes: int, *flags: str) -> None:
        self.port, self.output = first_port(nodes), directory / "output"
        argv = python("trimaran.cli.main", "local", "--nodes", str(nodes), "--data", str(directory / "data"))
        self.argv = [*argv, "--http-port", str(self.port), *flags]
        self.folder = directory / "hostile"
        self.folder.mkdir()
        for module in ("trimaran", "api", "cluster", "signal", "msgspec", "uvloop"):
            (self.folder / f"{module}.py").write_text("open('ran', 'w').close()\nraise SystemExit('not yours')\n")
        self.start()

    def start(self, *flags: str) -> None:
        behind_proxy = os.environ | {"http_proxy": "http://127.0.0.1:9", "no_proxy": ""}  # as in many companies
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [*self.argv, *flags],
                stdout=output,
                stderr=output,
                start_new_session=True,
                cwd=self.folder,
                env=behind_proxy,
            )

    def ask(self, method: str, path: str, content: bytes | None = None) -> bytes:
        """Send a request to the first node."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}{path}", content, {"Content-Type": "application/json"}, method=method
        )
        with urllib.request.urlopen(request, timeout=20) as answer:
            return bytes(answer.read())

    def groups(self) -> list[int]:
        """Return the process groups of the nodes that the command reported."""
        return [int(found) for found in re.findall(r"process group (\d+)", self.output.read_text())]

    async def started(self) -> list[int]:
        async def told() -> bool:
            return "Ctrl-C stops the cluster" in self.output.read_text()

        await eventually(told, "the cluster is ready")
        return self.groups()

    def ready(self, number: int) -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port + number}/readyz", timeout=2) as answer:
                return bool(answer.status == 200)
        except OSError, urllib.error.URLError:
            return False


def members(group: int) -> list[str]:
    """Return the PIDs of the running processes in a group."""
    shown = subprocess.run(["pgrep", "-g", str(group), "-r", "S,R,D"], capture_output=True, text=True, check=False)
    return shown.stdout.split()


@pytest.fixture
def local(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Local]:
    local = Local(tmp_path, request.param)
    try:
        yield local
    finally:
        if local.process.poll() is None:
            local.process.terminate()
        local.process.wait()


async def all_gone(groups: list[int]) -> None:
    async def gone() -> bool:
        return not any(members(group) for group in groups)

    await eventually(gone, "no process is left")


@pytest.mark.extended
@pytest.mark.parametrize("local", [3], indirect=True)
async def test_local_restarts_a_killed_node_and_stops_all_on_sigterm(local: Local) -> None:
    groups = await local.started()
    assert len(groups) == 3
    assert all(members(group) for group in groups)
    os.killpg(groups[0], signal.SIGKILL)

    async def restarted() -> bool:
        return "n1 exited with code -9: restarting it" in local.output.read_text() and local.ready(0)

    await eventually(restarted, "n1 is back")
    (new_group,) = re.findall(r"n1 now runs as process group (\d+)", local.output.read_text())
    assert members(int(new_group))
    local.process.send_signal(signal.SIGTERM)
    assert await asyncio.to_thread(local.process.wait, 20) == 0
    await all_gone(groups)
    assert not local.ready(0)


def processes(group: int) -> dict[str, int]:
    """Return a node's processes by the module that their command line names."""
    arguments = {int(pid): Path(f"/proc/{pid}/cmdline").read_text().split("\0") for pid in members(group)}
    return {words[4] if words[3].endswith("launcher") else words[3]: pid for pid, words in arguments.items()}


def stack_address(pid: int) -> str:
    """A fork keeps this address, and a new program gets a random one."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[25]


@pytest.mark.parametrize("local", [1], indirect=True)
async def test_local_forks_processes_that_have_their_own_names_logs_and_signals(local: Local, tmp_path: Path) -> None:
    (group,) = await local.started()
    first = processes(group)
    assert set(first) == {
        "trimaran.cli.main",
        "trimaran.cluster.replica_process.main",
        "trimaran.node.gateway",
        "trimaran.node.pusher",
    }
    assert set(map(stack_address, first.values())) == {stack_address(local.process.pid)}
    log = tmp_path / "data/n1/log.json"

    async def pusher_starts(count: int) -> bool:
        return log.read_text().count("pusher started") == count

    await eventually(lambda: pusher_starts(1), "the pusher runs")
    os.kill(first["trimaran.node.pusher"], signal.SIGKILL)
    await eventually(lambda: pusher_starts(2), "the pusher is back")
    os.killpg(local.process.pid, signal.SIGINT)
    assert await asyncio.to_thread(local.process.wait, 20) == 0
    assert not members(group)
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert {line["process"] for line in lines} == {"supervisor", "shard-0", "gateway", "pusher"}
    assert {"gateway stopped", "pusher stopped"} <= {line["event"] for line in lines}
    assert [(line["process"], line["code"]) for line in lines if "exited" in line["event"]] == [("pusher", -9)]


@pytest.mark.extended
@pytest.mark.parametrize("local", [1], indirect=True)
async def test_local_imports_nothing_from_the_current_directory(local: Local) -> None:
    await local.started()
    assert not (local.folder / "ran").exists()


@pytest.mark.extended
@pytest.mark.parametrize("local", [1], indirect=True)
async def test_local_leaves_no_node_running_when_killed(local: Local) -> None:
    groups = await local.started()
    local.process.kill()
    local.process.wait()
    await all_gone(groups)


@pytest.mark.extended
@pytest.mark.parametrize("local", [1], indirect=True)
async def test_local_exits_with_an_error_if_a_port_is_in_use(local: Local, tmp_path: Path) -> None:
    await local.started()
    argv = (sys.executable, "-m", "trimaran.cli.main", "local", "--nodes", "1", "--data", str(tmp_path / "other"))
    second = await asyncio.create_subprocess_exec(
        *argv, "--http-port", str(local.port), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(20):
            output, complained = await second.communicate()
    finally:
        if second.returncode is None:
            second.terminate()
    assert second.returncode == 1
    assert output == b""
    assert f"port {local.port} is in use".encode() in complained


@pytest.mark.extended
@pytest.mark.parametrize("local", [3], indirect=True)
async def test_local_suggests_a_remedy_for_the_data_of_another_number_of_nodes(local: Local) -> None:
    await local.started()
    local.process.terminate()
    await asyncio.to_thread(local.process.wait, 20)
    local.argv[local.argv.index("--nodes") + 1] = "1"
    local.start()
    assert await asyncio.to_thread(local.process.wait, 90) == 1
    assert "choose another --data, or add --fresh" in local.output.read_text()


@pytest.mark.extended
@pytest.mark.parametrize("local", [1], indirect=True)
async def test_local_keeps_data_between_runs_unless_started_fresh(local: Local) -> None:
    def queues() -> object:
        return [queue["queue"] for queue in json.loads(local.ask("GET", "/v1/queues"))["queues"]]

    async def again(*flags: str) -> None:
        local.process.terminate()
        assert await asyncio.to_thread(local.process.wait, 20) == 0
        local.start(*flags)
        await local.started()

    await local.started()
    local.ask("PUT", "/v1/queues/orders", b"{}")
    await again()
    assert queues() == ["orders"]
    await again("--fresh")
    assert queues() == []
