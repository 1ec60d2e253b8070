"""What a service manager sees of a node: whether a restart can help, its log's priorities, and SIGHUP."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from tests.processes.nodes import Cluster, free_ports
from tests.waiting import WAIT_TIMEOUT_S
from trimaran.cli.main import run
from trimaran.cluster.replica.identity import STAGING, claim_directory

pytestmark = pytest.mark.processes

LOGGING = """
import sys, structlog
from trimaran.cli.terminal.output import print_stderr
from trimaran.cluster.runtime.process import configure_logging

configure_logging(sys.argv[1], "debug")
log = structlog.get_logger()
for report in (log.debug, log.info, log.warning, log.error, log.critical):
    report("event")
log.exception("event", exc_info=ValueError("first\\nsecond"))
for text in ("progress", "warning: text", "trimaran: text"):
    print_stderr(text)
"""


@pytest.fixture
def serve(tmp_path):
    """Starts n1 of a secured cluster in `tmp_path`, and returns its exit code and output."""
    http, raft = free_ports(2)
    flags = [f"--http-port={http}", f"--raft-port={raft}", f"--dir={tmp_path}/certs", f"--data={tmp_path}/data"]
    assert (
        run(["init", "n1=127.0.0.1", "n2=127.0.0.2", "n3=127.0.0.3", *flags, f"--config-dir={tmp_path}/certs/n1"]) == 0
    )

    def start(*flags: str, prefix=()) -> tuple[int, str]:
        argv = [*prefix, sys.executable, "-m", "trimaran.cli.main", "serve", "--config=certs/n1/trimaran.toml", *flags]
        done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
        return done.returncode, done.stderr

    return start


def assert_exit(result: tuple[int, str], code: int, text: str) -> None:
    assert (result[0], text in result[1]) == (code, True), result


@pytest.mark.parametrize("name", ["storage.key", "node.key", "node.crt", "ca.crt"])
def test_start_exits_with_2_for_an_invalid_key_or_certificate_and_with_1_for_a_late_one(serve, tmp_path, name):
    (tmp_path / "certs/n1" / name).write_text("nonsense")
    assert_exit(serve(), 2, name)
    (tmp_path / "certs/n1" / name).write_text("")
    assert_exit(serve(), 1, name)
    (tmp_path / "certs/n1" / name).unlink()
    assert_exit(serve(), 1, name)


def test_start_with_the_data_of_another_node_exits_with_2(serve, tmp_path):
    claim_directory(tmp_path / "data", "n2", {})
    assert_exit(serve(), 2, "holds the data of node n2")


@pytest.mark.extended
def test_start_without_the_address_space_for_the_store_exits_with_2(serve):
    assert_exit(serve(prefix=("prlimit", f"--as={16 * 2**30}")), 2, "--store-bytes-max")


@pytest.mark.extended
async def test_start_with_other_peers_exits_with_2_and_without_the_seal_key_with_1(tmp_path):
    async with Cluster(tmp_path, 2) as cluster:
        node = cluster.nodes["n1"]
    for flag, suffix, code, text in (
        ("--peers", ",n3=127.0.0.3:7800", 2, "change the members"),
        ("--seal-key", "x", 1, "no seal key"),
    ):
        node.argv[node.argv.index(flag) + 1] += suffix
        node.start()
        try:
            assert_exit((await asyncio.to_thread(node.process.wait, WAIT_TIMEOUT_S), node.log.read_text()), code, text)
        finally:
            node.kill()


@pytest.mark.extended
def test_start_exits_with_1_if_a_restart_may_help(serve, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert_exit(serve(f"--http=127.0.0.1:{taken.getsockname()[1]}"), 1, "in use")
    assert_exit(serve("--data=/proc/not-mounted"), 1, "cannot be used")
    (tmp_path / "restored" / STAGING).mkdir(parents=True)
    assert_exit(serve("--data=restored"), 1, "has not finished")


@pytest.mark.parametrize(("days", "text"), [(1, "not yet valid"), (-2, "expired")])
def test_start_exits_with_1_outside_the_validity_of_the_certificate(serve, tmp_path, days, text):
    path, start = tmp_path / "certs/n1/node.crt", datetime.now(UTC) + timedelta(days=days)
    old = x509.load_pem_x509_certificate(path.read_bytes())
    authority = serialization.load_pem_private_key((tmp_path / "certs/ca.key").read_bytes(), None)
    fields = (old.issuer, old.subject, old.public_key(), 1, start, start + timedelta(days=1), list(old.extensions))
    new = x509.CertificateBuilder(*fields).sign(authority, hashes.SHA256())
    path.write_bytes(new.public_bytes(serialization.Encoding.PEM))
    assert_exit(serve(), 1, text)


@pytest.mark.extended
async def test_sighup_ends_no_process_of_a_node(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes["n1"]
        node.signal(signal.SIGHUP)
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        node.process.terminate()
        assert await asyncio.to_thread(node.process.wait, WAIT_TIMEOUT_S) == 0


@pytest.mark.extended
@pytest.mark.parametrize("log_format", ["json", "console"])
def test_log_lines_have_a_priority_only_in_the_journal(log_format, tmp_path):
    def logged(inode_offset: int) -> list[str]:
        with (tmp_path / "log").open("w") as file:
            found = os.fstat(file.fileno())
            variables = os.environ | {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino + inode_offset}"}
            subprocess.run([sys.executable, "-c", LOGGING, log_format], stderr=file, env=variables, check=True)
        return (tmp_path / "log").read_text().splitlines()

    journal, redirected = logged(0), logged(1)
    traceback = "3" * (len(redirected) - 8)
    assert [line[:3] for line in journal] == [f"<{priority}>" for priority in f"76432{traceback}643"]
    assert not [line for line in redirected if line.startswith("<")]
    if log_format == "json":
        assert json.loads(journal[0][3:]).keys() == json.loads(redirected[0]).keys()
