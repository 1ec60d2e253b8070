"""Each node's next step in an adoption or a rotation of the storage key."""

from types import SimpleNamespace

import pytest

from trimaran.cluster.diagnosis.encryption import Encryption
from trimaran.cluster.network.wire import NodeKeys, SelfChecks

PLAIN, OLD, NEW = NodeKeys([], {"s": ""}), NodeKeys(["old"], {"s": "old"}), NodeKeys(["new", "old"], {"s": "new"})


def judged(*nodes, level=9, is_reachable=True):
    checks = {f"n{number}": SelfChecks(storage_keys=keys) for number, keys in enumerate(nodes, 1)}
    listed = [SimpleNamespace(name=name, reachable=is_reachable or name == "n1") for name in checks]
    return Encryption(SimpleNamespace(level=level, nodes=listed), checks)


@pytest.mark.parametrize(
    ("keys", "code", "said"),
    [
        (PLAIN, "encryption-behind", "has no storage key"),
        (OLD, "encryption-behind", "the current one is new"),
        (NodeKeys(["new", "old"], {"s": "new", "t": "old"}), "encryption-behind", "under the old key old"),
        (NodeKeys(["new"], {"s": ""}, conversion_error="no space"), "encryption-behind", "last start, no space"),
        (NodeKeys(["new"], {"s": "new"}, {"s/damaged": ""}), "encryption-behind", "delete s/damaged"),
        (NodeKeys(["new"], {"s": "old"}), "storage-key-missing", "lacks old"),
        (NodeKeys([], {"s": "new"}, file_error="no such file"), "storage-key-missing", "no such file"),
    ],
)
def test_nodes_that_lag_are_reported_even_as_a_majority(keys, code, said):
    found = judged(NEW, keys, keys)
    assert (found.state, found.key_id) == ("incomplete", "new")
    assert [(each.node, each.code) for each in found.findings()] == [("n2", code), ("n3", code)]
    assert all(said in each.what + each.remedy for each in found.findings())


def test_rotation_is_complete_only_if_every_node_is_known():
    cases = [judged(PLAIN, None), judged(NEW, NEW), judged(NEW, None), judged(NEW, NEW, is_reachable=False)]
    assert [each.state for each in cases] == ["off", "complete", "incomplete", "incomplete"]
    assert not [found for each in cases for found in each.findings()]


def test_unfinished_upgrade_is_the_first_step():
    assert "upgrade finish" in judged(NodeKeys(["new"], {"s": ""}), level=8).verdicts["n1"].remedy


def test_replacement_for_a_lost_key_is_current_from_its_first_node_on():
    lost = NodeKeys([], {"s": "old"}, file_error="no such file")
    assert judged(lost, lost, NodeKeys(["new"], {"s": "new"})).verdicts["n3"].state == "current"
    assert judged(lost).state == "incomplete"
