"""Which seal keys a node uses, and what it reports about them."""

import pytest

from tests.access.fakes import ADMIN, SECRET, SHOP, A, B, C
from trimaran.api.access import sealing
from trimaran.api.access.seal_check import MISMATCH, OUTVOTED, UNREADABLE, check_seal_key, describe_seal_keys
from trimaran.api.access.sealing import Sealer, SealError, SealFile, sealed_with
from trimaran.cluster.diagnosis.status import NodeStatus, Status
from trimaran.cluster.network.tls import UNKNOWN_AUTHORITY
from trimaran.cluster.network.wire import NodeKeys, SelfChecks
from trimaran.storage.base.seal_file import fingerprint, id_of
from trimaran.storage.operations.key_record import RecordKeys
from trimaran.storage.records import AccessKey

SAME, OTHER, THIRD = (SelfChecks(fingerprint(key)) for key in (A, B, C))
WRONG, DIFFER = ("wrong-seal-key", "n1"), ("seal-keys-differ", "")


def sealed(key):
    return Sealer(key).seal(ADMIN, SECRET)


def record(current, *others, retires=False):
    return [RecordKeys("seal", id_of(current), [*map(id_of, others)], each) for each in (False, retires)]


def test_sealed_secret_opens_only_unchanged_with_its_seal_key_and_id():
    assert Sealer(B, A).open(ADMIN, sealed(A)) == SECRET
    assert sealed(A) != sealed(A)
    for key_id, secret, text in (
        (SHOP, sealed(A), "damaged"),
        (ADMIN, sealed(A)[:9], "damaged"),
        (ADMIN, sealed(B), "another seal key"),
    ):
        with pytest.raises(SealError, match=text):
            Sealer(A).open(key_id, secret)
    moved, *others = (Sealer(B, A).reseal(ADMIN, sealed(key)) for key in (A, B, C))
    assert (Sealer(B).open(ADMIN, moved), others) == (SECRET, [None, None])


def test_seal_key_file_is_created_once_and_may_appear_later(tmp_path):
    seal = SealFile(path := tmp_path / "seal.key")
    for _ in range(2):
        with pytest.raises(SealError, match="has no seal key"):
            seal.file_keys()
    assert sealing.make(path)
    assert (seal.file_keys(), sealing.make(path)) == ([sealing.read(path)], False)
    assert seal.file_keys() is seal.file_keys(), "an unchanged file is not read again"
    assert seal.sealer() is seal.sealer()


@pytest.mark.parametrize(
    ("file", "recorded", "stored", "seals", "opens"),
    [
        pytest.param([B, A], [], [], A, [A, B], id="oldest without a record"),
        pytest.param([B, A], [], [B], B, [A, B], id="that of the stored keys"),
        pytest.param([B, A], record(B, A), [A], B, [A, B], id="current"),
        pytest.param([B, A], record(B, A, retires=True), [A], B, [B], id="retired"),
        pytest.param([B], [], [], B, [B], id="dropped and unused"),
        pytest.param([B], [], [A], A, [A, B], id="dropped but used"),
        pytest.param([B], record(A), [], A, [A, B], id="dropped but current"),
        pytest.param([B], record(B, A), [], B, [A, B], id="dropped and replaced"),
        pytest.param([B], record(C), [], None, [B], id="current is missing"),
    ],
)
def test_seal_key_is_chosen_by_the_record_and_the_stored_keys(node, file, recorded, stored, seals, opens):
    node.write_seal(*file)
    node.seal.sealer()
    for operation in recorded:
        node.change(operation)
    node.seal.stored_ids = frozenset(map(id_of, stored))
    sealer = node.seal.sealer()
    assert [key for key in (A, B, C) if sealer.has_sealed(sealed(key))] == opens
    assert (node.seal.held_keys(), node.seal.needed_keys()) == ([B, A], [B, A] if seals == A else file)
    if seals:
        assert sealed_with(sealer.seal(ADMIN, SECRET)) == id_of(seals)
    else:
        with pytest.raises(SealError, match=f"lacks the cluster's key {id_of(C)}"):
            sealer.seal(ADMIN, SECRET)


def check(seal, stored=(), peers=(), derives_certificates=True):
    """Check the node n1. Each peer is given as its report, or as the reason why it is unreachable."""
    named = {f"n{number}": each for number, each in enumerate((SAME, *peers), 1)}
    nodes = [
        NodeStatus(name, "", True, trouble=each if isinstance(each, str) else None) for name, each in named.items()
    ]
    reports = {name: None if isinstance(each, str) else each for name, each in named.items()}
    keys = [AccessKey(ADMIN, sealed(key), [], []) for key in stored]
    return check_seal_key(seal, keys, Status("n1", nodes, []), reports, derives_certificates=derives_certificates)


def test_seal_key_that_is_only_in_memory_is_reported(node):
    path = node.seal.path
    node.change(RecordKeys("seal", id_of(A)))
    path.write_text("damaged")
    assert "is not a seal key" in node.seal.find_loss()
    path.unlink()
    assert describe_seal_keys(node.seal) == NodeKeys([id_of(A)], file_error=f"{path} is gone")
    node.write_seal(B)
    (notice,) = check(node.seal).notices
    assert notice.what == f"n1 has its seal key only in memory: {path} lacks the key {id_of(A)}"
    node.write_seal(B, A)
    assert (describe_seal_keys(node.seal), sealing.read(path)) == (NodeKeys([id_of(B), id_of(A)]), B)


@pytest.mark.parametrize(
    ("stored", "peers", "trouble", "notices"),
    [
        pytest.param([], [SAME, OTHER], None, [], id="majority"),
        pytest.param([], [OTHER, OTHER], OUTVOTED, [WRONG], id="minority"),
        pytest.param([], [OTHER], None, [DIFFER], id="tie"),
        pytest.param([], [OTHER, THIRD], None, [DIFFER], id="all differ"),
        pytest.param([], [SelfChecks(), "down"], None, [], id="peers without keys"),
        pytest.param([], [SelfChecks(b"new", seal_keys=NodeKeys([id_of(A)]))], None, [], id="rotation"),
        pytest.param([], [SelfChecks(b"new", seal_keys=NodeKeys([id_of(B)]))], None, [DIFFER], id="no rotation"),
        pytest.param([], [UNKNOWN_AUTHORITY] * 2, OUTVOTED, [WRONG], id="rejected by most"),
        pytest.param([], [SAME, UNKNOWN_AUTHORITY], None, [("wrong-seal-key", "n3")], id="rejected by one"),
        pytest.param([A], [OTHER, OTHER], None, [], id="opens all"),
        pytest.param([A, B], [], None, [WRONG], id="opens some"),
        pytest.param([B], [SAME, SAME], MISMATCH, [WRONG], id="opens none"),
    ],
)
def test_seal_key_is_judged_by_the_access_keys_or_else_by_the_majority(node, stored, peers, trouble, notices):
    found = check(node.seal, stored, peers)
    assert (found.seal_fingerprint, found.trouble) == (fingerprint(A), trouble)
    assert [(each.code, each.node) for each in found.notices] == notices


def test_seal_key_is_not_blamed_for_certificates_that_are_not_derived_from_it(node):
    assert check(node.seal, peers=[UNKNOWN_AUTHORITY] * 2, derives_certificates=False) == SAME


def test_seal_key_must_be_present_and_current_once_access_keys_exist(node):
    missing = SealFile(None)
    assert (check(missing, peers=[OTHER, OTHER]), describe_seal_keys(missing)) == (SelfChecks(), NodeKeys())
    assert "replace its seal key file" in check(missing, [A]).notices[0].remedy
    for operation, trouble in zip(record(B, A, retires=True), (MISMATCH, UNREADABLE), strict=True):
        node.change(operation)
        found = check(node.seal, [A])
        assert (found.trouble, str(node.seal.path) in found.notices[0].remedy) == (trouble, True)
