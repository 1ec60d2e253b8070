"""Streams with temporary keys: expiry, renewal, and the batches and pools that holders share."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.api.keys import basic, make_key
from tests.identity.trusting_node import ADMIN, AS_ADMIN, KEY, OTHER_KEY, OTHER_SUBJECT, TrustingNode, trusting_node
from tests.stream.peer import Peer, bodies, connect, counts, receipts, streams_of
from tests.waiting import eventually
from trimaran.api.stream import streams
from trimaran.storage.operations.access_keys import RevokeAccessKey

EXPIRED = "urn:trimaran:key-expired"


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TrustingNode]:
    monkeypatch.setattr(streams, "CHECK_S", 3600)  # each test decides how an expiry is noticed
    async with trusting_node(monkeypatch, connections_max=8, connections_per_address_max=99) as opened:
        yield opened


@asynccontextmanager
async def stream(site: TrustingNode, lifetime_s: int, **identity: str) -> AsyncIterator[Peer]:
    header = basic(*(await site.credentials(lifetime_s, **identity)).values())
    async with connect(site.node, headers={"Authorization": header}) as peer:
        yield peer


async def is_open(site: TrustingNode, peer: Peer) -> bool:
    streams_of(site.node).check_callers()
    await peer.call("credit", 99, 0)
    return True


@pytest.mark.slow
@pytest.mark.parametrize("noticed_by", ["send", "ack", "auth", "delivery", "check"])
async def test_expired_stream_closes_and_gets_nothing_more(site: TrustingNode, noticed_by: str) -> None:
    await site.send("a")
    later = await site.credentials(600)
    async with stream(site, 60) as peer:
        await peer.subscribe(1, "jobs", credit=5)
        held = await peer.messages(1, 1)
        site.now_s += 59.999
        assert await is_open(site, peer)
        await site.node.client.waiting.wait()
        site.now_s = round(site.now_s)
        if noticed_by == "check":
            streams_of(site.node).check_callers()
        elif noticed_by == "delivery":
            await site.send("b")
        else:
            arguments = {"send": ["jobs", {"body": "c"}], "ack": ["jobs", receipts(held)], "auth": [later]}
            await peer.write([noticed_by, 2, *arguments[noticed_by]])
        code, problem = await peer.closed()
        assert (code, problem["type"], [frame[0] for frame in peer.frames]) == (4401, EXPIRED, ["closing"])
    assert await counts(site.node) == (noticed_by == "delivery", 1)
    async with stream(site, 60) as peer:
        assert (await peer.call("ack", "jobs", receipts(held)))["results"][0]["status"] == "acked"


async def test_first_auth_frame_sets_the_expiry_and_refuses_an_expired_key(site: TrustingNode) -> None:
    credentials = await site.credentials(60)
    async with connect(site.node) as peer:
        await peer.call("auth", credentials)
        site.now_s += 60
        streams_of(site.node).check_callers()
        assert (await peer.closed())[0] == 4401
    async with connect(site.node) as peer:
        assert (await peer.refusal("auth", credentials))["type"] == EXPIRED
        assert (await peer.closed())[0] == 4401


async def test_renewal_keeps_subscriptions_and_leases_until_the_latest_expiry(site: TrustingNode) -> None:
    await site.send("a")
    async with stream(site, 60) as peer:
        assert "renew" in peer.hello["features"]
        await peer.subscribe(1, "jobs", credit=2, return_after_ms=0, consumer="pod")
        held = await peer.messages(1, 1)
        for lifetime_s in (120, 70):
            assert await peer.call("auth", await site.credentials(lifetime_s)) == {}
        site.now_s += 119
        make_key(site.node, "TRINEWNEWNEWNEWNEW22", "secret", "admin")  # the stream's grant is checked again
        await site.send("b")
        assert bodies(await peer.messages(1, 1)) == ["b"]
        assert (await peer.call("ack", "jobs", receipts(held)))["results"][0]["status"] == "acked"
        site.now_s += 1
        streams_of(site.node).check_callers()
        assert (await peer.closed())[1]["type"] == EXPIRED


async def test_refused_renewal_leaves_the_stream_and_its_expiry(site: TrustingNode) -> None:
    async with stream(site, 60) as peer:
        refused = [
            (await site.credentials(600, subject=OTHER_SUBJECT), 403, OTHER_SUBJECT),
            (await site.credentials(600, key=OTHER_KEY), 403, KEY),
            ({"key_id": ADMIN, "secret": "secret"}, 403, KEY),
            (await site.credentials(600) | {"secret": "wrong"}, 401, "secret is wrong"),
        ]
        for credentials, status, cause in refused:
            problem = await peer.refusal("auth", credentials)
            assert (problem["status"], cause in problem["detail"]) == (status, True)
        await peer.call("send", "jobs", {"body": "a"})
        site.now_s += 60
        streams_of(site.node).check_callers()
        assert (await peer.closed())[1]["type"] == EXPIRED


async def test_auth_changes_nothing_on_a_stream_with_a_permanent_key(site: TrustingNode) -> None:
    async with connect(site.node, headers=AS_ADMIN) as peer:
        await peer.call("auth", await site.credentials(60))
        site.now_s += 60
        assert await is_open(site, peer)


@pytest.mark.parametrize("lifetimes_s", [(60, 600), (600, 60)])
async def test_streams_of_one_holder_share_a_pool_but_not_an_expiry(site: TrustingNode, lifetimes_s: tuple) -> None:
    async with stream(site, lifetimes_s[0]) as first, stream(site, lifetimes_s[1]) as second:
        older, newer = (first, second) if lifetimes_s[0] == 60 else (second, first)
        for peer in (older, newer):
            await peer.subscribe(1, "jobs", credit=5)
        [shared] = streams_of(site.node)._callers.values()
        assert len(shared.pools.by_key) == 1
        site.now_s += 60
        for body in "ab":
            await site.send(body)
        assert bodies(await newer.messages(1, 2)) == ["a", "b"]
        assert (await older.closed())[0] == 4401
        assert [frame[0] for frame in older.frames] == ["closing"]


async def test_idempotency_keys_on_streams_belong_to_the_holder(site: TrustingNode) -> None:
    ids = []
    async with stream(site, 60) as one, stream(site, 70) as same, stream(site, 60, subject=OTHER_SUBJECT) as other:
        for peer in (one, same, other):
            sent = await peer.call("send", "jobs", {"body": "a"}, {"idempotency_key": "k"})
            ids.append(sent["messages"][0]["message_id"])
    assert ids == [1, 1, 2]


async def test_limit_on_subscriptions_counts_all_holders_of_a_key(site: TrustingNode) -> None:
    async with stream(site, 60) as one, stream(site, 60, subject=OTHER_SUBJECT) as other:
        for number in range(1, 9):
            await one.subscribe(number, "jobs", credit=0)
        assert (await other.refusal("subscribe", "jobs", {}))["status"] == 429
        await one.call("unsubscribe", 1)
        await other.subscribe(1, "jobs", credit=0)


async def test_revoking_a_key_closes_the_streams_of_its_temporary_keys(site: TrustingNode) -> None:
    async with stream(site, 60) as peer:
        site.node.client._apply(RevokeAccessKey(KEY))
        streams_of(site.node).check_callers()
        code, problem = await peer.closed()
        assert (code, problem["detail"]) == (4401, "The access key was revoked.")


async def test_consumer_whose_stream_expires_counts_as_lost(site: TrustingNode) -> None:
    await site.send("a")
    async with stream(site, 60) as peer:
        await peer.subscribe(1, "jobs", consumer="pod", return_after_ms=0)
        await peer.messages(1, 1)
        site.now_s += 60
        streams_of(site.node).check_callers()
        assert ("jobs", "pod") not in site.node.client.announcer
        await eventually(lambda: not streams_of(site.node).departures._pending)
    site.node.client.pass_time(1)
    assert (await counts(site.node))[1] == 0
