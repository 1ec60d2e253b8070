"""A running node notices that its current files would not let it start again."""

import socket
import time

import pytest
from msgspec.structs import asdict

from tests.cli.test_encryption import Cluster
from trimaran.cli import upgrade
from trimaran.cli.setup import encryption
from trimaran.cluster.replica.identity import claim_directory
from trimaran.node.config_loading import load
from trimaran.node.restart_check import RestartCheck
from trimaran.node.serve import Invocation

pytestmark = pytest.mark.slow


@pytest.fixture
def check(tmp_path, monkeypatch):
    """The check of a node whose storage key is a credential of systemd."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path / "run"))
    (tmp_path / "run").mkdir()
    encryption.new_key(tmp_path / "run/storage.key")
    (tmp_path / "storage.cred").write_text("encrypted")
    (tmp_path / "queues.toml").write_text("[queues.orders]\n")
    (tmp_path / "node.toml").write_text('node = "n1"\napply = "queues.toml"\n')
    began_ns = time.time_ns()
    claim_directory(tmp_path / "data", "n1", {"n1": ""})
    flags = {"data": "data", "storage_key": str(tmp_path / "run/storage.key"), "plain_http": True}
    return RestartCheck(load(flags, {}, tmp_path / "node.toml"), Invocation(flags, "node.toml", True, began_ns))


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("node.toml", "gateway = 2", "gateway in node.toml"),
        ("node.toml", 'node = "n2"', "holds the data of node n1"),
        ("node.toml", 'https_cert = "new.crt"\nhttps_key = "new.key"', "new."),
        ("queues.toml", "[queues.payroll]\nlease = -1", "definitions file"),
        ("storage.cred", None, "storage.cred"),
    ],
)
def test_may_stop_refuses_until_a_broken_file_is_corrected(check, tmp_path, name, text, cause):
    file = tmp_path / name
    good = file.read_text()
    assert check.notices() == []
    file.unlink() if text is None else file.write_text(text)
    cluster = Cluster()
    cluster.problems = [asdict(each) for each in check.notices()]
    (reason,) = upgrade._reasons_against_restart(cluster, "n1", ignores_keys=True)
    assert cause in reason
    assert "payroll" not in reason
    assert not upgrade._reasons_against_restart(cluster, "n2")
    file.write_text(good)
    assert check.notices() == []


def test_failure_ends_as_soon_as_a_key_file_is_corrected(check, tmp_path):
    key = tmp_path / "run/storage.key"
    good = key.read_text()
    key.write_text("broken")
    (tmp_path / "node.toml").write_text('node = "n1"')
    assert check.notices()
    key.write_text(good)
    assert check.notices() == []


def test_restart_check_needs_a_new_port_to_be_free(check, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = f'http = "127.0.0.1:{taken.getsockname()[1]}"'
        (tmp_path / "node.toml").write_text(settings)
        assert "cannot listen" in check.notices()[0].what
    (tmp_path / "node.toml").write_text(settings + "\ngateways = 2")
    assert check.notices() == []


def test_restart_check_starts_no_process_while_no_file_changes(check, monkeypatch):
    monkeypatch.setattr("subprocess.run", lambda *_, **__: pytest.fail("the start has already checked these files"))
    assert check.notices() == []
