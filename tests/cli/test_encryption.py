"""The commands that edit key files, and those that heed the nodes' keys. The cluster's responses are canned."""

import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict

from trimaran.api.access.sealing import SealError, read_all
from trimaran.cli import upgrade
from trimaran.cli.main import run
from trimaran.cli.setup import encryption
from trimaran.cli.setup.init import init
from trimaran.cli.setup.key_files import KeyFile
from trimaran.cli.terminal.client import Client, Refused
from trimaran.cli.terminal.output import CommandError
from trimaran.cluster.diagnosis.encryption import find_exposed_files
from trimaran.cluster.network.wire import SelfChecks
from trimaran.node.config import Config
from trimaran.node.exposed_files import is_exposed
from trimaran.node.tls_check import TlsFileCheck


class Cluster:
    """A client whose cluster uses the first key of `file` on its only node."""

    def __init__(self, file=None, state="current", refusal=0):
        node = {"node": "n1", "state": state, "key_ids": [], "stores": {"s": "key"}, "next_step": "n1 lacks a key."}
        self.use = {"state": "complete", "key_id": file and KeyFile.read(file).ids[0], "nodes": [node]}
        self.refusal, self.changes, self.problems = refusal, [], []

    def request(self, method, path, content=None, *, returns=None):
        if self.refusal and method != "GET":
            raise Refused(self.refusal, {})
        if method != "GET":
            self.changes.append(content)
        return self.use | {"seal": self.use | {"keys": []}, "problems": self.problems}


@pytest.fixture
def certs(tmp_path):
    init("n1=10.0.0.1", "n2=10.0.0.2", directory=tmp_path / "certs", config_dir="/etc/qüeues", unencrypted=True)
    return tmp_path / "certs"


@pytest.mark.parametrize("kind", ["storage", "seal"])
def test_rotation_updates_the_nodes_copies_and_sets_old_keys_aside(certs, monkeypatch, kind):
    file = certs / f"{kind}.key"
    encryption.new_key(certs / "storage.key")
    retired = []
    for _ in range(2):
        retired = [*KeyFile.read(file).keys, *retired]
        encryption.new_key(file)
        assert len(KeyFile.read(certs / "n2" / file.name).keys) == 2
        cluster = Cluster(file)
        monkeypatch.setattr(Client, "request", cluster.request)
        encryption.remove_old_keys(file)
        assert cluster.changes == [{"kind": kind, "key_id": key_id} for key_id in KeyFile.read(file).ids]
    assert {path.read_bytes() for path in certs.glob(f"*/{file.name}")} == {file.read_bytes()}
    assert tomllib.loads((certs / "n1/trimaran.toml").read_text())["storage_key"] == "/etc/qüeues/storage.key"
    assert run(["certs", "init", "--dir", str(certs / "new"), "--from", str(certs)]) == 0
    file.write_bytes(file.read_bytes() + (certs / f"new/{kind}.key.retired").read_bytes())
    assert list(KeyFile.read(file).keys[1:]) == retired


@pytest.mark.parametrize("kind", ["storage", "seal"])
def test_new_key_never_overwrites_the_last_copy_of_a_key(certs, tmp_path, capsys, kind):
    file, copy = certs / f"{kind}.key", certs / f"n1/{kind}.key"
    encryption.new_key(certs / "storage.key")
    KeyFile(copy, kind).with_new_key().write()
    other = copy.read_bytes()
    encryption.new_key(file)
    assert f"{copy} has another key" in capsys.readouterr().err
    file.unlink()
    with pytest.raises(CommandError, match="does not exist"):
        encryption.new_key(file)
    assert (copy.read_bytes(), file.exists()) == (other, False)


def test_mistyped_seal_key_is_refused(certs):
    encryption.new_key(file := certs / "seal.key")
    heading, keys = file.read_text().split("\n", 1)
    file.write_text(f"{heading}\n{'AB'[keys[0] == 'A']}{keys[1:]}")
    with pytest.raises(SealError, match="is not a seal key"):
        read_all(file)


def test_old_seal_key_stays_in_its_file_unless_the_cluster_retires_it(certs, monkeypatch):
    for name in ("storage.key", "storage.key", "seal.key"):
        encryption.new_key(certs / name)
    for name, code in (("storage.key", 0), ("seal.key", 1)):
        monkeypatch.setattr(Client, "request", Cluster(certs / name, refusal=403).request)
        assert run(["encryption", "remove-old-keys", str(certs / name)]) == code
    assert [len(KeyFile.read(certs / name).keys) for name in ("storage.key", "seal.key")] == [1, 2]


def test_may_stop_refuses_only_the_node_that_lacks_a_key():
    lacking = Cluster(state="key-missing")
    storage, seal = upgrade._reasons_against_restart(lacking, "n1")
    assert "--ignore-missing-key" in storage
    assert ("keys reset" in seal, "empty disk" in seal) == (True, False)
    for cluster, node in ((lacking, "n2"), (Cluster(state="behind"), "n1")):
        assert not upgrade._reasons_against_restart(cluster, node)


@pytest.mark.parametrize("setting", ["tls_ca", "tls_cert", "tls_key", "https_cert", "https_key"])
def test_may_stop_refuses_a_node_that_has_lost_a_tls_file(certs, setting):
    names = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
    files = {f"tls_{kind}": certs / "n1" / name for kind, name in names.items()}
    files |= {f"https_{kind}": certs / "n2" / names[kind] for kind in ("cert", "key")}
    check = TlsFileCheck(Config(node="n1", raft="127.0.0.1:7800", **files))
    assert not check.notices()
    away = files[setting].rename(certs / "away")
    cluster = Cluster()
    cluster.problems = [asdict(each) for each in check.notices()]
    (reason,) = upgrade._reasons_against_restart(cluster, "n1")
    assert (cluster.problems[0]["severity"], str(files[setting]) in reason) == ("critical", True)
    assert not upgrade._reasons_against_restart(cluster, "n2")
    away.rename(files[setting])
    assert not check.notices()


@pytest.mark.parametrize(
    ("mode", "folder_mode", "expected"),
    [(0o600, 0o755, False), (0o440, 0o755, False), (0o604, 0o711, True), (0o602, 0o755, True), (0o666, 0o750, False)],
)
def test_key_file_is_exposed_if_every_user_can_reach_and_use_it(monkeypatch, mode, folder_mode, expected):
    path = Path("/keys/storage.key")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", lambda self, **_: SimpleNamespace(st_mode=mode if self == path else folder_mode))
        exposed = [str(path)] * is_exposed(path)
    found = find_exposed_files({"n1": SelfChecks(exposed_files=exposed), "n2": None})
    assert [each.code for each in found] == ["key-file-exposed"] * expected
