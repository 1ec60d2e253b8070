"""The conditions under which an access reset changes keys, and its reports."""

import pytest
from structlog.testing import capture_logs

from tests.access.fakes import ADMIN, DOWN, NEW, NOW_S, SECRET, SHOP, TIMEOUT_MS, A, B, C
from trimaran.api.access import reset as module
from trimaran.api.access.reset_files import (
    ReplacedKeys,
    ResetRequest,
    read_replaced,
    read_request,
    write_replaced,
    write_request,
)
from trimaran.api.access.sealing import Sealer
from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.diagnosis.status import NodeStatus, Status
from trimaran.cluster.network.wire import NodeKeys, SelfChecks
from trimaran.storage.base.seal_file import fingerprint, id_of
from trimaran.storage.operations.access_keys import RevokeAccessKey
from trimaran.storage.operations.key_record import RecordKeys
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records import KeyGrant, Trust


@pytest.fixture
def reset(node):
    """Request and attempt a reset, and return the text of its notices."""
    watcher = module.AccessReset(node, node.seal, node.data, TIMEOUT_MS)

    async def attempt(**options):
        write_request(node.data, ResetRequest(NEW, "new", NOW_S, **options))
        await watcher.attempt()
        return " ".join(notice.what for notice in watcher.notices("n1"))

    return attempt


def secrets(node, seal=A):
    return {key.id: Sealer(seal).open(key.id, key.sealed) for key in node.stored_keys().values()}


async def test_access_reset_does_nothing_without_a_valid_request(node, reset, clock):
    watcher = module.AccessReset(node, node.seal, node.data, TIMEOUT_MS)
    assert (watcher.notices("n1"), await watcher.attempt(), watcher.notices("n1")) == ([], None, [])
    clock.advance(1)
    assert (await reset(), node.asked, read_request(node.data)) == ("", [], None)


@pytest.mark.parametrize("lost", [False, True])
async def test_access_reset_creates_its_admin_key_only_once(node, reset, lost):
    with capture_logs() as logs:
        assert (await reset(seal_key_lost=lost), secrets(node), read_request(node.data)) == ("", {NEW: "new"}, None)
    assert (logs[-1]["replaced_keys"], node.seal.history().keys) == (0, [])
    assert node.audited == [
        ChangeRecord(NOW_S * 1000, "", "", "data directory", "reset access: create admin key", NEW, 200)
    ]
    node.change(RevokeAccessKey(NEW))
    assert (await reset(), secrets(node)) == ("", {})


async def test_access_reset_keeps_a_newer_request_and_all_other_keys(node, reset):
    node.add_key(ADMIN)
    node.add_key(SHOP, seal=B)
    node.write_seal(C)
    node.seal.stored_ids, newer = {id_of(A)}, ResetRequest(SHOP, "newer", NOW_S)
    node.after[1] = lambda: write_request(node.data, newer)
    assert (await reset(revoke=SHOP), read_request(node.data), len(node.asked)) == ("", newer, 2)


async def test_access_reset_reports_each_obstacle_until_it_succeeds(node, reset):
    node.after[1] = lambda: setattr(node, "refuses_with", Refused("full"))
    with capture_logs() as logs:
        assert f"refused to change the key {NEW}: full" in await reset()
        node.refuses_with, node.fails_with = None, DOWN
        assert await reset() == await reset() == f"An access reset is pending on n1: {DOWN}"
    node.fails_with = None
    assert (len(logs), await reset()) == (2, "")


@pytest.mark.parametrize(("revoke", "left"), [("", [ADMIN, SHOP]), (ADMIN, [ADMIN, SHOP]), (SHOP, [ADMIN, NEW])])
async def test_access_reset_at_the_limit_revokes_any_key_but_the_last_admin(node, reset, monkeypatch, revoke, left):
    monkeypatch.setattr(module, "ACCESS_KEYS_MAX", 2)
    node.add_key(ADMIN)
    node.add_key(SHOP, "producer", seal=B)
    notices = await reset(revoke=revoke, seal_key_lost=True)
    assert "at its limit" in notices if SHOP in left else not notices
    assert ([*node.stored_keys()], [each.on for each in node.audited]) == (left, [] if SHOP in left else [SHOP, NEW])


@pytest.mark.parametrize(
    ("peers", "obstacle"),
    [
        ([SelfChecks()], "waiting for a majority"),
        ([SelfChecks(), SelfChecks(), None], "waiting for a majority"),
        ([SelfChecks(fingerprint(A)), SelfChecks(b"other", seal_keys=NodeKeys([id_of(A)]))], ""),
        ([SelfChecks(b"other", seal_keys=NodeKeys([id_of(key)])) for key in (A, B)], "n3 has a different seal key"),
    ],
)
async def test_access_reset_replaces_secrets_only_if_the_nodes_agree(node, reset, peers, obstacle):
    node.status = lambda: Status("n1", [NodeStatus(f"n{number}", "", True) for number in range(1, 5)], [])
    node.checks |= {f"n{number}": each for number, each in enumerate(peers, 2)}
    assert obstacle in await reset(seal_key_lost=True)
    assert secrets(node) == ({} if obstacle else {NEW: "new"})


@pytest.mark.parametrize(("current", "chosen"), [(A, B), (C, C)], ids=["oldest in the file", "current"])
async def test_access_reset_replaces_lost_secrets_under_a_seal_key_in_the_file(node, reset, current, chosen):
    node.add_key(ADMIN, seal=chosen)
    node.add_key(SHOP, "producer", "q", more_grants=[KeyGrant(("consumer",), ("c",))])
    node.change(RecordKeys("seal", id_of(current)))
    node.write_seal(C, B)
    grants = node.stored_keys()[SHOP].grants
    assert "has replaced the secrets" in await reset(seal_key_lost=True)
    (replaced,) = read_replaced(node.data).keys
    assert secrets(node, chosen) == {ADMIN: SECRET, NEW: "new", SHOP: replaced.secret}
    assert (node.stored_keys()[SHOP].grants, node.seal.history().current) == (grants, id_of(chosen))
    assert [each.on for each in node.audited] == [NEW, SHOP]


@pytest.mark.parametrize("step", range(2, 7))
async def test_access_reset_resumes_and_never_writes_the_secret_of_a_key_with_a_trust(node, reset, step):
    def interrupt():
        raise DOWN

    node.add_key(ADMIN, seal=B)
    node.add_key(SHOP, seal=B, trusts=(trusts := [Trust("k8s", "sub", "a")]))
    node.after[step] = interrupt
    assert ["pending" in await reset(seal_key_lost=True) for _ in range(2)] == [True, False]
    assert [key.secret for key in read_replaced(node.data).keys] == [secrets(node)[ADMIN], ""]
    assert (len(secrets(node)[SHOP]), node.stored_keys()[SHOP].trusts) == (40, trusts)


async def test_access_reset_is_blocked_by_a_wrong_or_retired_seal_key_and_by_earlier_secrets(node, reset):
    node.add_key(ADMIN, seal=B)
    assert "--seal-key-lost" in await reset()
    write_replaced(node.data, ReplacedKeys(SHOP, []))
    assert "from an earlier reset" in await reset(seal_key_lost=True)
    for retires in (False, True):
        node.change(RecordKeys("seal", id_of(B), [id_of(A)], retires))
    assert "was retired" in await reset(seal_key_lost=True)
