"""Which access keys a gateway trusts, with and without a leader, and how it gets the first one."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.access.fakes import ADMIN, DOWN, NEW, NOW_S, SECRET, SHOP, TIMEOUT_MS, A, B
from trimaran.api.access import first_key
from trimaran.api.access.key_cache import NO_KEYS, REFETCH_INTERVAL_S, KeySet, UnknownKeysError
from trimaran.api.access.key_usage import FLUSH_INTERVAL_S, RESOLUTION_S
from trimaran.api.access.rights import AccessKey, Grant
from trimaran.api.access.sealing import SealFile
from trimaran.api.access.temporary_keys import derive, holder_of
from trimaran.api.input.admin_key import AdminKey
from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.base.seal_file import id_of
from trimaran.storage.operations.access_keys import ListAccessKeys, RevokeAccessKey
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.quotas import PutQuota
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.workflows.queries import GetWorkflow
from trimaran.storage.records import KeyGrant, Quota, Trust

RECEIVE = Receive("q", 1, 1000, 1)
KEYED = Keyed(b"", b"", RECEIVE)
REVOKED = Grant(AccessKey(SHOP, SECRET, ()))


async def test_key_cache_shares_one_fetch_for_each_change(node):
    assert (await node.cache.current(), node.asked) == (NO_KEYS, [])
    node.add_key(ADMIN)
    first, second = await asyncio.gather(node.cache.current(local=True), node.cache.current())
    assert first is second is await node.cache.current()
    assert (first, len(node.asked), node.seal.stored_ids) == (KeySet(node.stored_keys(), 1), 1, {id_of(A)})
    node.add_key(SHOP)
    node.after[2] = lambda: node.change(RevokeAccessKey(ADMIN))
    assert [*(await node.cache.current()).keys] == [SHOP], "a revocation during the fetch counts"
    assert (node.cache.note_of(SHOP), node.cache.note_of(ADMIN)) == ("admin", "")


async def test_key_cache_fetches_for_every_request_without_a_leader(node):
    node.has_leader = False
    assert [await node.cache.current(), await node.cache.current(), len(node.asked)] == [NO_KEYS, NO_KEYS, 2]


async def test_key_cache_falls_back_to_the_replica_only_for_local_requests(node):
    node.add_key(ADMIN)
    node.fails_with = DOWN
    assert (await node.cache.current(local=True))[:3] == (node.stored_keys(), 1, DOWN)
    with pytest.raises(ClusterError):
        await node.cache.current()


@pytest.mark.parametrize(
    ("is_cached", "has_own_data", "reported", "error"),
    [
        (False, True, [1], ClusterError),
        (True, False, [], ClusterError),
        (False, False, [], UnknownKeysError),
        (True, True, [1, 2], UnknownKeysError),
    ],
    ids=["own data", "confirmed earlier", "empty replica", "a peer has newer keys"],
)
async def test_key_cache_trusts_local_keys_unless_they_may_be_outdated(node, is_cached, has_own_data, reported, error):
    node.add_key(ADMIN)
    if is_cached:
        await node.cache.current()
    node.has_leader, node.has_own_data = False, has_own_data
    node.reports = lambda: {f"n{index}": SimpleNamespace(access_index=index) for index in reported}
    found = await node.cache.current(local=True)
    assert ([*found.keys], type(found.error), found.error.outcome) == ([ADMIN], error, "not_done")


@pytest.mark.parametrize("nodes", [1, 3])
async def test_key_cache_divides_rate_quotas_among_the_nodes_and_keeps_their_counts(node, nodes):
    node.status = lambda: SimpleNamespace(nodes=range(nodes))
    node.change(PutQuota(Quota("q*", queues=1)))
    node.change(PutQuota(quota := Quota("q", requests_per_s=2 * nodes)))
    throttle = (await node.cache.current()).throttle
    throttle._monotonic = lambda: 0
    assert [throttle.excess("", {"q"}) for _ in range(3)] == [None, None, (quota, 1)]
    node.has_leader = False
    assert [(await node.cache.current(local=local)).throttle for local in (False, True)] == [throttle, throttle]


async def test_key_cache_refetches_for_unknown_ids_at_a_limited_rate(node, clock):
    node.add_key(ADMIN)
    key = AccessKey(ADMIN, SECRET, (KeyGrant(("admin",), ("*",)),))
    assert await asyncio.gather(node.cache.find(ADMIN, NO_KEYS), node.cache.find(NEW, NO_KEYS)) == [key, None]
    known = await node.cache.current()
    untrusted = known._replace(error=UnknownKeysError(DOWN))
    assert await node.cache.find(ADMIN, known) == await node.cache.find(ADMIN, untrusted) == key
    assert await node.cache.find(NEW, known._replace(error=DOWN)) is None
    with pytest.raises(UnknownKeysError):
        await node.cache.find(NEW, untrusted)
    assert (len(node.asked), clock.pauses) == (1, [])
    assert (await node.cache.find(NEW, known), len(node.asked), clock.pauses) == (None, 2, [REFETCH_INTERVAL_S])


async def test_key_cache_keeps_a_decrypted_secret_only_while_its_key_exists(node):
    node.add_key(ADMIN)
    node.add_key(SHOP)
    opened = [(key, node.cache.open(key)) for key in node.stored_keys().values()]
    node.change(RevokeAccessKey(SHOP))
    node.add_key(SHOP, seal=B)
    with pytest.raises(ClusterError, match="cannot verify access keys"):
        await node.cache.find(SHOP, await node.cache.current())
    assert [node.cache.open(key) is before for key, before in opened] == [True, False]


async def test_key_cache_finds_temporary_keys_only_of_a_key_with_a_trust(node):
    node.add_key(ADMIN)
    node.add_key(SHOP, trusts=[Trust("k8s", "sub", "a")])
    keys = [derive(node.cache.open(key), holder_of("k8s", "a", "a"), NOW_S) for key in node.stored_keys().values()]
    assert [await node.cache.find(key.presented_id, NO_KEYS) for key in keys] == [None, keys[1]]


@pytest.mark.parametrize("step", ["fetch", "refetch", "first key"])
@pytest.mark.parametrize("error", [OSError, asyncio.CancelledError])
async def test_key_cache_leaves_no_error_for_asyncio_to_log_if_its_caller_is_gone(node, first, caplog, step, error):
    async def fail(*_, **__):
        shared.append(asyncio.current_task())
        caller.cancel()
        await asyncio.wait([caller])
        raise error

    node.submit, node.has_leader, shared = fail, step != "fetch", []
    caller = asyncio.create_task(first.refetch() if step == "refetch" else first.current())
    await asyncio.wait([caller])
    await asyncio.wait(shared)
    shared[0].__del__()  # logs an unretrieved error, without the cost of a garbage collection
    assert "never retrieved" not in caplog.text
    assert "Exception in callback" not in caplog.text


@pytest.mark.parametrize(
    ("grant", "operation", "state", "expected"),
    [
        pytest.param(REVOKED, RECEIVE, {}, (True, [RECEIVE]), id="receive"),
        pytest.param(REVOKED, KEYED, {}, (True, [RECEIVE]), id="idempotent receive"),
        pytest.param(REVOKED, GetWorkflow("q", "w"), {}, (True, []), id="other long poll"),
        pytest.param(REVOKED, Send("q", 1), {}, (False, []), id="no wait"),
        pytest.param(REVOKED, RECEIVE, {"has_leader": False}, (False, []), id="no leader"),
        pytest.param(REVOKED, RECEIVE, {"fails_with": DOWN}, (False, []), id="failed fetch"),
        pytest.param(Grant(None), RECEIVE, {}, (False, []), id="no key"),
        pytest.param(Grant(AccessKey(ADMIN, SECRET, ())), RECEIVE, {}, (False, []), id="valid key"),
    ],
)
async def test_revocation_withholds_the_response_of_a_long_poll(node, grant, operation, state, expected):
    node.add_key(ADMIN)
    vars(node).update(state)
    assert (await node.cache.withhold_if_revoked(grant, operation, None), node.released) == expected


@pytest.mark.parametrize(("operation", "released"), [(RECEIVE, [RECEIVE]), (KEYED, [])], ids=["plain", "idempotent"])
async def test_revocation_check_that_is_cancelled_releases_messages_that_no_retry_gets(node, operation, released):
    node.add_key(ADMIN)
    check = asyncio.create_task(node.cache.withhold_if_revoked(REVOKED, operation, None))
    node.after[1] = check.cancel
    await asyncio.wait([check])
    assert (check.cancelled(), node.released) == (True, released)


async def test_key_usage_is_reported_in_batches_once_a_minute(node, clock):
    uses, reports = node.cache.uses, []
    node.report_key_uses = reports.append
    uses.note(ADMIN)
    assert len(clock.timers) == 2
    uses.note(SHOP)
    assert len(clock.timers) == 2
    for pause_s in (FLUSH_INTERVAL_S, RESOLUTION_S - FLUSH_INTERVAL_S, FLUSH_INTERVAL_S):
        clock.advance(pause_s)
        uses.note(ADMIN)
    assert reports == [{ADMIN: NOW_S * 1000, SHOP: NOW_S * 1000}, {ADMIN: (NOW_S + RESOLUTION_S) * 1000}]
    uses.note(NEW)
    await uses.close()
    await uses.close()
    assert ([[*each] for each in reports[2:]], len(clock.timers)) == ([[NEW]], 1)


@pytest.fixture
def first(node):
    return first_key.FirstKeyCache(node, node.seal, TIMEOUT_MS, AdminKey(NEW, "first"))


async def test_first_key_is_created_once_whenever_the_cluster_has_no_keys(node, first):
    for count in (1, 2):
        node.asked.clear()
        found, same = await asyncio.gather(first.current(), first.current())
        assert found is same is await first.current()
        assert (found.keys, found.is_stored, first.open(found.keys[NEW]).secret) == (node.stored_keys(), True, "first")
        assert sum(each != ListAccessKeys() for each in node.asked) == 1
        record = ChangeRecord(NOW_S * 1000, "", "", "node settings", "create first admin key", NEW, 201)
        assert node.audited == [record] * count
        node.change(RevokeAccessKey(NEW))


@pytest.mark.parametrize("reported", [0, 1, None], ids=["outdated report", "current report", "no leader"])
async def test_first_key_is_unused_in_a_cluster_with_other_keys(node, first, reported):
    node.add_key(ADMIN)
    node.access_index = lambda: reported
    assert [*(await first.current(local=True)).keys] == [*node.stored_keys()] == [ADMIN]
    attempts = (NEW, b"first"), (NEW, b"wrong"), (ADMIN, b"first")
    assert [first.explain_refusal(*each) == first_key.UNUSED for each in attempts] == [True, False, False]


async def test_first_key_may_be_created_by_another_gateway_at_the_same_time(node, first):
    node.after[1] = lambda: node.add_key(NEW)
    assert ((await first.current()).keys, node.audited) == (node.stored_keys(), [])


async def test_first_key_keeps_the_cluster_closed_if_it_is_revoked_at_once(node, first):
    node.after[2] = lambda: node.change(RevokeAccessKey(NEW))
    assert [*(await first.current()).keys] == [NEW]


async def test_first_key_reports_why_it_cannot_be_created(node, first):
    with pytest.raises(ClusterError, match="no seal key"):
        await first_key.FirstKeyCache(node, SealFile(None), TIMEOUT_MS, AdminKey(NEW, "first")).current()
    node.after[2] = lambda: setattr(node, "refuses_with", Refused("full"))
    with pytest.raises(ClusterError, match="refused the first admin key: full"):
        await first.current()


@pytest.mark.parametrize("has_leader", [True, False])
async def test_first_key_serves_local_requests_before_it_is_stored(node, first, has_leader):
    node.has_leader, node.fails_with = has_leader, DOWN
    found = await first.current(local=True)
    key = found.keys[NEW]
    assert (str(found.error), found.is_stored, first.open(key).secret, key.created_ms) == (str(DOWN), False, "first", 0)


async def test_first_key_does_not_bring_back_revoked_keys_without_a_leader(node, first):
    node.add_key(ADMIN)
    await first.current()
    node.change(RevokeAccessKey(ADMIN))
    node.has_leader = False
    assert [*(await first.current(local=True)).keys] == [NEW]


@pytest.mark.parametrize("inside", [True, False])
def test_first_key_advice_fits_a_container(monkeypatch, inside):
    monkeypatch.setattr(first_key, "in_container", lambda: inside)
    assert ["container" in text for text in (first_key.keyless_callers(), first_key.keyless_remedy())] == [inside] * 2
