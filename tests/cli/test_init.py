"""`trimaran init`: its files are complete and private, and it overwrites nothing. Other tests start nodes from them."""

import shlex
import stat
from pathlib import Path

import pytest

from tests.cli.test_certs import contents, trimaran  # noqa: F401
from tests.manual.test_command_lines import parse
from trimaran.node.certificates import describe
from trimaran.node.config import ConfigError, shard_ports
from trimaran.node.config_loading import load
from trimaran.storage.base.key_file import read_keys

pytestmark = pytest.mark.slow

NODES = ("n1=A.example.", "n2=10.0.0.2", "n3=[2001:DB8:0::3]")
PEERS = {"n1": "a.example:7800", "n2": "10.0.0.2:7800", "n3": "[2001:db8::3]:7800"}
OUT = Path("trimaran-certs")


@pytest.fixture
def run(request):
    return request.getfixturevalue("trimaran")


def config_of(node):
    return load({}, {}, OUT / node / "trimaran.toml")


def test_init_writes_a_configuration_and_a_certificate_for_names_ipv4_and_ipv6(run):
    assert run("init", *NODES, "--host", "queues.example")[::2] == (0, "")
    for node, host in (("n1", "a.example"), ("n2", "10.0.0.2"), ("n3", "2001:db8::3")):
        config = config_of(node)
        assert (config.node, config.peers, config.http, config.raft) == (node, PEERS, "*:7700", "*:7800")
        named = {config.tls_ca, config.tls_cert, config.tls_key, config.https_cert, config.https_key, config.seal_key}
        written = {Path("/etc/trimaran", path.name) for path in (OUT / node).iterdir()}
        assert written == {*named, config.storage_key, Path("/etc/trimaran/trimaran.toml")}
        assert describe([OUT / node / "node.crt"])[0].hosts == [node, host, "queues.example", "localhost"]


def test_init_keeps_secrets_private_and_the_ca_key_off_the_nodes(run):
    run("init", *NODES)
    files = contents(OUT)
    assert [path for path, content in files.items() if files[OUT / "ca.key"] in content] == [OUT / "ca.key"]
    assert len({content for path, content in files.items() if path.name == "seal.key"}) == 1
    assert len({content for path, content in files.items() if path.name == "node.key"}) == 3
    for path in (OUT, *OUT.rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) == (
            0o700 if path.is_dir() else 0o644 if path.suffix == ".crt" else 0o600
        )


def test_init_options_reach_the_configuration(run):
    run("keys", "seal-key", "old.key")
    data = '/srv/"Jörg\'s" \\ 🚤'
    options = ("--http-port", "443", "--raft-port", "9", "--data", data, "--config-dir", "/c", "--seal-key", "old.key")
    code, _, warning = run("init", "n1=127.0.0.1,n2=::1", *options)
    assert (code, "three nodes tolerate one failure" in warning) == (0, True)
    config = config_of("n2")
    assert (config.http, config.raft, config.data, config.tls_key) == (
        "[::1]:443",
        "[::1]:9",
        Path(data),
        Path("/c/node.key"),
    )
    assert (OUT / "n2/seal.key").read_bytes() == Path("old.key").read_bytes()


def test_init_with_a_seal_key_says_to_restore_before_the_nodes_start(run):
    run("keys", "seal-key", "old.key")
    output = run("init", *NODES, "--seal-key", "old.key")[1]
    assert "Do not start the nodes yet" in output
    assert "docs/operate/backup.md" in output
    assert "scp trimaran-certs/n1/*" in output
    assert "systemctl" not in output
    assert "keys create" not in output


def test_init_prints_commands_that_parse(run):
    output = run("init", *NODES)[1] + run("init", *NODES, "n4=::4", "--add", "n4")[1]
    lines = [shlex.split(line) for line in output.splitlines() if line.startswith("     ")]
    assert ["scp", "trimaran-certs/n3/*", "root@[2001:db8::3]:/etc/trimaran/"] in lines
    assert ["trimaran", "cluster", "add", "n4", "[::4]:7800"] in lines
    commands = [line[1:] for line in lines if line[0] == "trimaran"]
    assert commands[0][:4] == ["keys", "create", "--role", "admin"]
    for command in commands:
        parse(command)


def test_init_prints_steps_for_containers_if_the_data_is_in_their_volume(run):
    output = run("init", *NODES, "--data", "/data")[1]
    lines = [line.strip() for line in output.splitlines()]
    assert "systemd" not in output
    assert "systemctl" not in output
    assert "docs/operate/containers.md" in output
    assert "chown -R 7700 /etc/trimaran/" in lines
    first_key = "keys create --role admin --url https://localhost:7700 --ca /etc/trimaran/ca.crt"
    assert f"docker exec trimaran trimaran {first_key}" in lines


def test_init_names_the_shard_ports_and_they_cannot_collide_on_one_machine(run):
    output = run("init", "n1=127.0.0.1", "n2=127.0.0.2", "--http-port", "7805")[1]
    assert "7800 to 7816 to the nodes" in output
    addresses = []
    for config in map(config_of, ("n1", "n2")):
        host = config.raft.rpartition(":")[0]
        addresses += [config.http, config.raft, *(f"{host}:{port}" for port in shard_ports(config))]
    assert len(set(addresses)) == len(addresses) == 2 * 17


def test_init_adds_a_ninth_node(run):
    run("init", *NODES)
    assert run("init", *(f"n{number}=h{number}" for number in range(1, 10)), "--add", "n9")[0] == 0


def test_init_adds_a_node_with_the_same_ca_and_seal_key(run):
    run("init", *NODES)
    before = contents(OUT)
    assert run("init", *NODES[1:], "n4=10.0.0.4", "--add", "n4")[0] == 0
    after = contents(OUT)
    assert {path.name for path in before if before[path] != after[path]} == {"hosts.json"}
    assert list(config_of("n4").peers) == ["n2", "n3", "n4"]
    assert [after[OUT / "n4" / name] for name in ("ca.crt", "seal.key")] == [
        before[OUT / name] for name in ("ca.crt", "seal.key")
    ]


def test_added_node_inherits_the_shared_names_ports_and_paths(run):
    options = "--host", "queues.example", "--http-port", "8443", "--raft-port", "9000", "--config-dir", "/conf"
    run("init", *NODES, *options, "--data", "/srv/queues")
    assert run("init", *NODES, "n4=10.0.0.4", "--add", "n4")[0] == 0
    config = config_of("n4")
    assert (config.http, config.raft, str(config.data), str(config.tls_ca)) == (
        *("*:8443", "*:9000"),
        *("/srv/queues", "/conf/ca.crt"),
    )
    assert config.peers == config_of("n1").peers | {"n4": "10.0.0.4:9000"}
    assert describe([OUT / "n4" / "node.crt"])[0].hosts == ["n4", "10.0.0.4", "queues.example", "localhost"]


def test_added_node_with_its_own_port_keeps_those_of_the_members(run):
    run("init", NODES[1], "--raft-port", "9000")
    assert run("init", NODES[1], "n4=10.0.0.4", "--add", "n4", "--raft-port", "7800", "--host", "more.example")[0] == 0
    assert config_of("n4").peers == {"n2": "10.0.0.2:9000", "n4": "10.0.0.4:7800"}
    assert describe([OUT / "n4" / "node.crt"])[0].hosts == ["n4", "10.0.0.4", "more.example", "localhost"]


def test_init_never_overwrites(run):
    run("init", *NODES)
    (OUT / "n2").rename("moved-to-its-node")
    before = contents(Path())
    for arguments, said in [
        (NODES, "is not empty"),
        ((*NODES, "--dir", "trimaran-certs/ca.key"), "Not a directory"),
        ((*NODES, "--add", "n1"), "already has a node n1"),
        ((*NODES, "--add", "n2"), "already has a node n2"),
    ]:
        code, _, error = run("init", *arguments)
        assert (code, said in error) == (1, True), error
    assert contents(Path()) == before


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("", "name 1 to 8 nodes"),
        (" ".join(f"n{n}=h{n}" for n in range(9)), "name 1 to 8 nodes"),
        ("10.0.0.1", "is not NAME=HOST"),
        ("../n1=a", "a node's name has"),
        ("n1=a N1=b", "N1 is given twice"),
        ("n1=::1 n2=0::1", "::1 is given twice"),
        ("n1=a n2=b:7800", "Set ports with"),
        ("n1=[::1]:7800", "Set ports with"),
        ("n1=10.0.0.256", "neither an IP address"),
        ("n1=bücher.example", "neither an IP address"),
        ("n1=", "neither an IP address"),
        ("n1=a --host https://b", "neither an IP address"),
        ("n1=0.0.0.0", "does not identify a machine"),
        ("n1=fe80::1%eth0", "does not identify a machine"),
        ("n1=localhost n2=b", "cannot reach a loopback address"),
        ("n1=a --http-port 7800", "give each its own"),
        ("n1=a --data data", "absolute path"),
        ("n1=a --seal-key missing", "missing cannot be read"),
        ("n1=a n2=b --add n3", "list the current members"),
        ("n1=a --add n1", "list the current members"),
        ("n1=a n2=b --add n2", "set --dir to"),
        ("n1=a n2=b --add n2 --seal-key k", "cannot be used with --add"),
    ],
)
def test_init_rejects_bad_input_before_it_writes(run, arguments, said):
    code, _, error = run("init", *arguments.split())
    assert (code in (1, 2), said in error) == (True, True), error
    assert not list(Path().iterdir())


def test_init_encrypts_by_default_and_later_nodes_get_the_rotated_key_also_from_a_new_ca(run):
    assert "If you lose every copy" in run("init", *NODES)[1]
    (first,) = {read_keys(path)[0] for path in OUT.rglob("storage.key")}
    run("encryption", "new-key", str(OUT / "storage.key"))
    run("certs", "init", "--dir", "new", "--from", str(OUT))
    assert run("init", *NODES, "n4=10.0.0.4", "--add", "n4", "--dir", "new")[0] == 0
    assert read_keys(Path("new/n4/storage.key")) == read_keys(OUT / "n1/storage.key")
    assert read_keys(OUT / "n1/storage.key")[1:] == [first]
    (OUT / "storage.key").unlink()
    assert "cannot read the storage key" in run("init", *NODES, "n5=10.0.0.5", "--add", "n5")[2]


@pytest.mark.parametrize("flags", [("--unencrypted",), ("--data", "/srv", "--config-dir", "/srv/etc")])
def test_init_leaves_an_unencrypted_cluster_as_it_is(run, flags):
    run("init", *NODES, *flags)
    assert "will not be encrypted" in run("init", *NODES, "n4=10.0.0.4", "--add", "n4")[1]
    assert config_of("n1").storage_key is config_of("n4").storage_key is None


def test_storage_key_inside_the_data_directory_is_refused_even_through_a_link(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "data/keys")
    with pytest.raises(ConfigError, match="every copy of the data"):
        load({"data": str(tmp_path / "data"), "storage_key": str(tmp_path / "link")})
