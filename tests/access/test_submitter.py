"""The steps between an authenticated client and the cluster."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.access.fakes import ADMIN, DOWN, NOW_S, SHOP, Request
from tests.api.keys import key_with
from trimaran.api.access.audit import CHANGE, Change
from trimaran.api.access.authentication import ACCESS_PROBLEMS
from trimaran.api.access.key_cache import UnknownKeysError
from trimaran.api.access.request_rates import Throttle
from trimaran.api.access.rights import Grant, Holder, Temporary
from trimaran.api.gateway import submitter as module
from trimaran.api.http.late_deliveries import LEASE_S_MIN
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.problem import Problem
from trimaran.cluster.audit import Detail
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.storage.operations.access_keys import CreateAccessKey, RevokeAccessKey
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import IDEMPOTENCY_MISMATCH, IDEMPOTENCY_WINDOW_FULL, Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.topics import PutTopic
from trimaran.storage.records import Quota
from trimaran.storage.rights import Need, Right

SEND, RECEIVE, CREATE = Send("q", 3), Receive("q", 1, 1000, 1), CreateAccessKey(SHOP, b"sealed", ["admin"], ["*"])
KEY = key_with("admin:*")._replace(id=ADMIN)
TEMPORARY = KEY._replace(temporary=Temporary("id", Holder("ann", b"\x07"), NOW_S + 20))
PRINCIPAL = f"{ADMIN}/07".encode()


def idempotency_key(is_optional=False, old=None):
    return SimpleNamespace(
        is_optional=is_optional, digests=lambda _, owner: (owner.encode(), b"new"), format_2_digests=lambda: old
    )


def submitter(node, key=None, **more):
    return module.Submitter(node.app, Grant(key, **more), ACCESS_PROBLEMS)


@pytest.fixture
def node(node):
    """A node that responds to everything with `Done`, and has no leader to ask about revocations."""
    node.refuses_with, node.has_leader = Done(), False
    return node


async def test_submitter_checks_rights_then_rates_and_restricts_to_the_key(node):
    throttle = Throttle([Quota("q", requests_per_s=1)], lambda: 1, lambda: 0)
    producer = submitter(node, key_with("producer:q"), throttle=throttle)
    producer.require(Need(Right.SEND, "q"))
    with pytest.raises(Problem, match="role producer on the queue other"):
        producer.require(Need(Right.SEND, "other"))
    for each in (producer, producer.already_counted()):
        with pytest.raises(Problem, match="role consumer on the queue q"):
            await each.submit(None, RECEIVE, b"", None)
        await each.submit(None, SEND, b"", None)
    with pytest.raises(Problem, match="quota of q"):
        await producer.submit(None, SEND, b"", None)
    await producer.submit(None, ListQueues(), b"", None)
    assert node.asked == [*[replace(SEND, sender="ID")] * 2, ListQueues(patterns=["q"])]
    assert await node.cache.uses.last_used() == ({"ID": NOW_S * 1000}, [])


def test_submitter_allows_unconfirmed_keys_only_local_reads_and_unknown_keys_nothing(node):
    assert submitter(node, error=DOWN).authorize(ListQueues(), local=True) == ListQueues()
    for error, options in ((DOWN, {}), (UnknownKeysError(DOWN), {"local": True})):
        with pytest.raises(ClusterError):
            submitter(node, error=error).authorize(ListQueues(), **options)


async def test_submitter_withholds_a_response_if_the_key_was_revoked_during_the_wait(node):
    node.refuses_with, node.has_leader = None, True
    node.add_key(ADMIN)
    node.after[1] = lambda: node.change(RevokeAccessKey(ADMIN))
    with pytest.raises(Problem, match="was revoked"):
        await submitter(node, KEY).submit(None, RECEIVE, b"", None)


@pytest.mark.parametrize(("left_s", "waits_ms"), [(20, [-1, 0, 9000]), (2, [0, 0, 2000]), (-1, [0, 0, 0])])
async def test_submitter_ends_a_long_poll_when_its_temporary_key_expires(node, clock, left_s, waits_ms):
    clock.advance(20 - left_s)
    for operation in (SEND, *(replace(RECEIVE, wait_ms=each) for each in (-1, 0, 9000))):
        await submitter(node, TEMPORARY).submit(None, operation, b"", None)
    assert node.asked == [replace(SEND, sender=ADMIN), *(replace(RECEIVE, wait_ms=each) for each in waits_ms)]


async def test_idempotency_key_belongs_to_the_holder_except_when_it_creates_an_access_key(node):
    for operation in (SEND, CREATE):
        await submitter(node, TEMPORARY).submit(None, operation, b"", idempotency_key())
    assert node.asked == [Keyed(PRINCIPAL, b"new", replace(SEND, sender=ADMIN), ADMIN), Keyed(b"", b"new", CREATE, "")]


async def test_idempotency_key_gives_a_receive_the_same_lease_token_in_every_release(node):
    for key in (None, KEY, TEMPORARY):
        await submitter(node, key).submit(None, RECEIVE, b"", idempotency_key())
    assert [each.inner.token for each in node.asked] == [8886572637087715857, 8180089423580960821, 72486311431649219]


def test_part_gets_its_idempotency_key_unless_keys_of_format_2_may_exist(node):
    def begun(has_old_keys):
        node.has_old_idempotency_keys = has_old_keys
        return submitter(node, TEMPORARY).begin(module.Part("q", SEND, b"", idempotency_key()), None)

    node.begin, node.cache.uses.note = lambda operation, *_: operation, len
    assert begun(False) == Keyed(PRINCIPAL, b"new", replace(SEND, sender=ADMIN), ADMIN)
    assert begun(True) is None


def test_submitter_remembers_a_right_only_for_its_operation_and_name(node):
    producer = submitter(node, key_with("producer:q"))
    for forbidden in (Send("other", 1), RECEIVE) * 2:
        producer.authorize(SEND)
        with pytest.raises(Problem, match="role"):
            producer.authorize(forbidden)


async def test_idempotency_key_of_format_2_is_considered_only_while_such_keys_exist(node, monkeypatch):
    async def choose_old(client, new, old, timeout_ms):
        return old

    monkeypatch.setattr(module, "choose_digests", choose_old)
    for has_old_keys, old in ((True, (b"", b"old")), (True, None), (False, (b"", b"old"))):
        node.has_old_idempotency_keys = has_old_keys
        await submitter(node).submit(None, SEND, b"", idempotency_key(old=old))
    assert [each.fingerprint for each in node.asked] == [b"old", b"new", b"new"]


@pytest.mark.parametrize(
    ("is_optional", "code", "as_error", "repeated"),
    [
        (True, IDEMPOTENCY_WINDOW_FULL, None, [SEND]),
        (True, IDEMPOTENCY_MISMATCH, KeyError, [SEND]),
        (True, "other", KeyError, []),
        (False, IDEMPOTENCY_MISMATCH, None, []),
    ],
)
async def test_idempotency_key_is_dropped_only_if_optional_and_not_stored(node, is_optional, code, as_error, repeated):
    node.refuses_with = Refused(code)
    with pytest.raises(as_error) if as_error else nullcontext():
        reply = await submitter(node).submit(None, SEND, b"", idempotency_key(is_optional), as_error)
        assert reply.outcome == Refused(code)
    assert node.asked[1:] == repeated


@pytest.mark.parametrize(
    ("operation", "late_s", "excess", "expected"),
    [(RECEIVE, 0, 1, (False, 0)), (SEND, 1, 1, (False, 0)), (RECEIVE, 1, 0, (True, 0)), (RECEIVE, 1, 1, (True, 1))],
)
async def test_submitter_replaces_a_late_delivery_and_reserves_its_memory(
    node, clock, monkeypatch, operation, late_s, excess, expected
):
    async def deliver_again(*_):
        return again

    again, sizes = Reply(Done(), bytes(UNCOUNTED_BYTES + excess)), []
    monkeypatch.setattr(module, "replace_if_expired", deliver_again)
    node.after[1] = lambda: clock.advance(LEASE_S_MIN + late_s)
    reservation = SimpleNamespace(size=0, resize=lambda size: sizes.append(size) or True)
    assert (await submitter(node).submit(reservation, operation, b"", None) is again, len(sizes)) == expected


@pytest.mark.parametrize(("outcome", "details"), [(Done(), (Detail("fifo", new="true"),)), (Refused("full"), ())])
async def test_submitter_audits_the_values_of_a_successful_change(node, outcome, details):
    request = Request(node)
    request[CHANGE], node.refuses_with = Change("", "", "", "put topic", "t"), outcome
    await submitter(node).submit(None, PutTopic("t", fifo=True), b"", None, audited=request)
    assert request[CHANGE].details == details
