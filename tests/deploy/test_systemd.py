"""The systemd units are valid and allow what a node does, and a node notifies systemd of its state."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import boto3
import pytest
from moto.server import ThreadedMotoServer

from tests.deploy.units import UNITS, command, settings, traced, violations
from tests.manual.test_command_lines import parse
from tests.processes.nodes import WAIT_TIMEOUT_S, Cluster, Node, eventually
from trimaran.cli.main import run
from trimaran.cluster.runtime.process import EXIT_DISK_FAILED
from trimaran.node.config import Config
from trimaran.node.notify import Notifier
from trimaran.node.serve import STOP_MARGIN_S

needs_systemd = pytest.mark.needs("systemd-analyze")
needs_strace = pytest.mark.needs("strace")
NAMES = sorted(path.name for path in UNITS.iterdir())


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
        (tmp_path / name).write_text(
            (UNITS / name).read_text().replace("/opt/trimaran/bin", str(Path(sys.executable).parent))
        )
    done = subprocess.run(["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "trimaran" not in done.stderr, "unknown keys and invalid values are only warnings"


@needs_systemd
@pytest.mark.parametrize("name", NAMES)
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


@needs_systemd
@needs_strace
@pytest.mark.extended
@pytest.mark.processes
async def test_node_unit_allows_everything_that_a_node_does(tmp_path):
    cluster = Cluster(tmp_path, 2)
    cluster.start_timeout_s = 180
    node, trace = cluster.nodes["n1"], tmp_path / "trace"
    node.prefix = traced(trace)
    for each in cluster.nodes.values():  # so that the resolver runs
        each.argv = [argument.replace("127.0.0.1", "localhost") for argument in each.argv]
    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        # A request of this size is decoded by a child process.
        await cluster.ok("n1", "POST", "/v1/queues/q/messages", {"messages": [{"body": "x" * 200_000}] * 25})
        await cluster.ok("n1", "POST", "/v1/queues/q/receive", {})
        for path in ("/metrics", "/console", "/v1/problems"):
            async with cluster.http.get(node.url + path) as response:
                assert response.status == 200
        await cluster.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]})
        (supervisor,) = node.children()
        os.kill(supervisor, signal.SIGTERM)

        async def has_exited():
            return node.process.poll() is not None

        await eventually(has_exited, "the node has stopped")
    # SQLite calls fchown only when it runs as root.
    assert violations("trimaran.service", trace.read_text(), node.directory) <= (
        {"fchown"} if os.geteuid() == 0 else set()
    )
    refused = '1 socket(AF_PACKET)\n1 mount()\n1 execve()\n1 openat(AT_FDCWD, "/etc/x", O_RDWR)'
    assert violations("trimaran.service", refused, node.directory) == {"AF_PACKET", "mount", "/etc/x"}


def test_backup_unit_command_parses():
    program, *arguments = command("trimaran-backup.service", {"DESTINATION": "/mnt/my backups"})
    assert (Path(program).name, arguments[2], arguments[-2:]) == ("trimaran", "/mnt/my backups", ["--keep", "7d"])
    parse(arguments)


@pytest.fixture(params=["directory", "s3"])
def backup_environment(request, tmp_path):
    """The content of backup.env."""
    if request.param == "directory":
        (tmp_path / "backups").mkdir()
        yield {"DESTINATION": str(tmp_path / "backups")}
        return
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        url, keys = (
            f"http://localhost:{server.get_host_and_port()[1]}",
            {"aws_access_key_id": "a", "aws_secret_access_key": "b"},
        )
        boto3.client("s3", endpoint_url=url, region_name="us-east-1", **keys).create_bucket(Bucket="bucket")
        variables = {"DESTINATION": "s3://bucket/prod", "OPTIONS": "--every 1h --keep 30d --follow"}
        yield variables | {"AWS_ENDPOINT_URL": url, "AWS_REGION": "us-east-1"} | {k.upper(): v for k, v in keys.items()}
    finally:
        server.stop()


@needs_systemd
@needs_strace
@pytest.mark.extended
@pytest.mark.processes
async def test_backup_unit_takes_a_backup_within_its_sandbox(tmp_path, backup_environment):
    cluster, trace, spool = Cluster(tmp_path, 1), tmp_path / "trace", tmp_path / "tmp"
    node, backup = cluster.nodes["n1"], Node("backup", spool, tmp_path / "backup.log", http="", raft="")
    spool.mkdir()
    assert run(["backup", "key", str(tmp_path / "backup.key")]) == 0
    (tmp_path / "trimaran.toml").write_text(f'data = "{node.directory}"')
    backup.argv = [
        word.replace("/opt/trimaran/bin", str(Path(sys.executable).parent)).replace("/etc/trimaran", str(tmp_path))
        for word in command("trimaran-backup.service", backup_environment)
    ]
    backup.prefix, backup.environment = traced(trace), backup_environment | {"TMPDIR": str(spool)}

    async def has_a_point():
        assert backup.process.poll() is None, backup.log.read_text()
        return "1 messages in 1 queues" in backup.log.read_text()

    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        await cluster.ok("n1", "POST", "/v1/queues/q/messages", {"body": "x"})
        try:
            backup.start()
            await eventually(has_a_point, "the first backup is complete", 180)
            os.kill(backup.children()[0], signal.SIGTERM)
            assert await asyncio.to_thread(backup.process.wait, WAIT_TIMEOUT_S) == 0
        finally:
            backup.kill()
    assert violations("trimaran-backup.service", trace.read_text(), spool, tmp_path / "backups") == set()
