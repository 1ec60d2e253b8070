"""Each node's next step in an adoption or a rotation of the storage key."""

from types import SimpleNamespace

import pytest

from trimaran.cluster.diagnosis.encryption import Encryption
from trimaran.cluster.network.wire import NodeKeys, SelfChecks
from trimaran.storage.records.key_record import NO_RECORD, KeyHistory, KeyRecord, RecordedKey

PLAIN, OLD, NEW = NodeKeys([], {"s": ""}), NodeKeys(["old"], {"s": "old"}), NodeKeys(["new", "old"], {"s": "new"})


def judged(*nodes, is_reachable=True, record=NO_RECORD):
    checks = {f"n{number}": SelfChecks(storage_keys=keys) for number, keys in enumerate(nodes, 1)}
    listed = [SimpleNamespace(name=name, reachable=is_reachable or name == "n1", trouble="a key") for name in checks]
    return Encryption(SimpleNamespace(nodes=listed), checks, record)


@pytest.mark.parametrize(
    ("keys", "code", "said"),
    [
        (PLAIN, "encryption-behind", "has no storage key"),
        (OLD, "encryption-behind", "the current one is new"),
        (OLD, "encryption-behind", "the key file of n1"),
        (NodeKeys(["new", "old"], {"s": "new", "t": "old"}), "encryption-behind", "under the old key old"),
        (NodeKeys(["new"], {"s": ""}, conversion_error="no space"), "encryption-behind", "last start, no space"),
        (NodeKeys(["new"], {"s": "new"}, {"s/damaged": ""}), "encryption-behind", "delete s/damaged"),
        (NodeKeys(["new"], {"s": "old"}), "storage-key-missing", "lacks old"),
        (NodeKeys(["new"], {"s": "old"}), "storage-key-missing", "Do not stop it"),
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
    assert [found.code for each in cases for found in each.findings()] == []


def test_refused_node_is_shown_with_the_refusal():
    assert judged(NEW, NEW, is_reachable=False).next_step("n2").endswith("failed: a key.")


def test_replacement_for_a_lost_key_is_current_from_its_first_node_on():
    lost = NodeKeys([], {"s": "old"}, file_error="no such file")
    assert judged(lost, lost, NodeKeys(["new"], {"s": "new"})).verdicts["n3"].state == "current"
    assert judged(lost).state == "incomplete"


def test_node_that_could_not_start_again_is_critical():
    assert next(judged(NodeKeys(["new"], {"s": "old"})).findings()).severity == "critical"


@pytest.mark.parametrize(
    ("keys", "is_required", "codes"),
    [
        (NEW, None, []),
        (NEW, False, []),
        (NEW, True, []),
        (PLAIN, None, []),
        (PLAIN, True, ["encryption-behind"]),
    ],
)
def test_only_a_node_that_lacks_required_encryption_is_reported(keys, is_required, codes):
    found = judged(keys, record=KeyRecord(requires_encryption=is_required))
    assert [each.code for each in found.findings()] == codes


def test_retired_storage_key_is_behind_even_as_a_majority():
    history = KeyHistory([RecordedKey("new", "current", 0), RecordedKey("old", "retired", 0)])
    found = judged(NodeKeys(["new"], {"s": "new"}), OLD, OLD, record=KeyRecord(history))
    assert [each.state for each in found.verdicts.values()] == ["current", "behind", "behind"]


def test_single_node_is_not_told_to_wait_for_may_stop():
    assert judged(NodeKeys(["new"], {"s": ""})).next_step("n1").endswith(". Restart the node.")
