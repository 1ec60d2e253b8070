"""A restore uses the default name only if the settings can be those of no other node."""

from contextlib import nullcontext

import pytest

from trimaran.cli.backup import node_name
from trimaran.cli.backup.options import load_config
from trimaran.cli.terminal.output import UsageError

MACHINES = 'peers = "n1=a:7800,n2=b:7800"\n'
PORTS = 'peers = "n1=a:7800,n2=a:7900"\n'


@pytest.mark.parametrize(
    ("settings", "variables", "here", "is_accepted"),
    [
        ("", {}, "", True),
        (MACHINES, {}, "a", True),
        (MACHINES, {}, "b", False),
        (MACHINES, {}, "", False),
        (MACHINES + 'node = "n1"', {}, "", True),
        (MACHINES, {"TRIMARAN_NODE": "n1"}, "", True),
        (MACHINES + 'raft = "a:7800"', {}, "", True),
        (MACHINES, {"TRIMARAN_RAFT": "0.0.0.0:7800"}, "", False),
        (MACHINES + 'tls = {ca = "ca.crt", cert = "node.crt", key = "node.key"}', {}, "", True),
        (PORTS, {}, "a", False),
        (PORTS, {"TRIMARAN_RAFT": "0.0.0.0:7800"}, "", True),
    ],
)
def test_restore_refuses_to_guess_the_name(tmp_path, monkeypatch, settings, variables, here, is_accepted):
    file = tmp_path / "node.toml"
    file.write_text(settings)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(node_name, "_is_local", lambda host: host == here)
    config = load_config(file, None, None)
    with nullcontext() if is_accepted else pytest.raises(UsageError, match="add --node NAME"):
        node_name.check_node_name(config, file, None, None)


def test_restore_recognizes_an_address_of_this_machine():
    """Binding sends no packet."""
    assert node_name._is_local("127.0.0.1")
    assert not node_name._is_local("192.0.2.1")
