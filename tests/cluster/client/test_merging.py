"""Concurrent requests are merged into one operation, and each gets the result that it would have got alone."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.cluster.client.fake_shard import RulesShard, connected
from tests.cluster.routing import routed
from tests.waiting import eventually
from trimaran.cluster.client.client import ShardClient, _Call
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.merging import (
    MERGED_BYTES_MAX,
    MERGED_MESSAGES_MAX,
    REQUEST_BYTES_MAX,
    Request,
)
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.wire import OUTCOMES
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import BACKLOG_MESSAGES, CHUNK_MESSAGES_MAX
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.entry import (
    ITEM_HEADER,
    Item,
    Keyed,
    Operation,
    Outcome,
    block_of,
    encode_item,
    encode_outcome,
)
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.publish import Publish, Published
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import BODY_TOO_LARGE, IDEMPOTENCY_MISMATCH, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.operations.settle import SPANS_MAX, Ack, Claim, Nack, Settled
from trimaran.storage.operations.topics import PutSubscription, PutTopic
from trimaran.storage.options import Options, Run
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import Placed, Routed
from trimaran.storage.settings import QueueSettings

IN_FLIGHT_MAX = 2


@pytest.fixture(autouse=True)
def _fix_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The expected message ids depend on the number of operations that are sent without waiting."""
    monkeypatch.setattr("trimaran.cluster.client.merging.IN_FLIGHT_MAX", IN_FLIGHT_MAX)


@pytest.fixture
async def shard(tmp_path: Path) -> AsyncIterator[RulesShard]:
    shard = RulesShard()
    shard.level = LEVEL_MAX
    await shard.start(tmp_path / "s")
    yield shard
    shard.server.close()


@pytest.fixture
async def client(shard: RulesShard, tmp_path: Path) -> AsyncIterator[ShardClient]:
    client = await connected(tmp_path / "s")
    await client.submit(PutQueue("q", QueueSettings()), timeout_ms=5000)
    shard.asked.clear()
    yield client
    await client.close()


def send(client: ShardClient, *bodies: bytes, timeout_ms: int = 5000) -> asyncio.Task[Reply]:
    block = encode_block([(body, b"") for body in bodies])
    return asyncio.create_task(client.submit(Send("q", len(bodies)), block, timeout_ms=timeout_ms))


def ask(client: ShardClient, operation: Operation, timeout_ms: int = 5000) -> asyncio.Task[Reply]:
    return asyncio.create_task(client.submit(operation, timeout_ms=timeout_ms))


async def fill(shard: RulesShard, client: ShardClient) -> list[asyncio.Task[Reply]]:
    """Put the maximum number of sends in flight, so that further ones wait and are merged."""
    shard.is_holding = True
    sends = []
    for number in range(IN_FLIGHT_MAX):
        sends.append(send(client, b"first %d" % number))
        await eventually(lambda: len(shard.held) == len(sends), poll_s=0)
    return sends


async def outcomes(tasks: list[asyncio.Task[Reply]]) -> list[Outcome]:
    return [reply.outcome for reply in await asyncio.gather(*tasks)]


async def received(client: ShardClient, count: int) -> dict[int, bytes]:
    """Return the body of each message by its id."""
    reply = await client.submit(Receive("q", count, 0, 99), timeout_ms=5000)
    assert isinstance(reply.outcome, Received)
    ids = [each.message_id + position for each in reply.outcome.deliveries for position in range(each.count)]
    bodies = [bytes(part.body) for part in messages_in(reply.block, len(ids))]
    return dict(zip(ids, bodies, strict=True))


async def test_merged_sends_each_get_their_own_ids(shard: RulesShard, client: ShardClient) -> None:
    first = await fill(shard, client)
    sent = [send(client, b"a"), send(client, b"b", b"c"), send(client, b"d")]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)
    shard.release()
    expected = await outcomes(sent)
    assert shard.asked[IN_FLIGHT_MAX:] == [Send("q", 4)]
    assert [(each.message_id, each.count) for each in expected if isinstance(each, Sent)] == [(3, 1), (4, 2), (6, 1)]
    await asyncio.gather(*first)
    bodies = await received(client, 10)
    assert [bodies[number] for number in range(3, 7)] == [b"a", b"b", b"c", b"d"]


async def test_refusal_of_one_merged_send_does_not_affect_the_others(shard: RulesShard, client: ShardClient) -> None:
    await client.submit(PutQueue("q", QueueSettings(body_bytes_max=10)), timeout_ms=5000)
    first = await fill(shard, client)
    sent = [send(client, b"a"), send(client, b"b" * 11), send(client, b"c", b"d" * 11), send(client, b"e")]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)
    shard.release()
    a, b, c, e = await outcomes(sent)
    assert b == Refused(BODY_TOO_LARGE, 10, 0)
    assert c == Refused(BODY_TOO_LARGE, 10, 1)
    assert isinstance(a, Sent)
    assert isinstance(e, Sent)
    await asyncio.gather(*first)
    bodies = await received(client, 10)
    assert bodies == {1: b"first 0", 2: b"first 1", a.message_id: b"a", e.message_id: b"e"}


@pytest.mark.parametrize("was_done", [True, False])
async def test_merged_operation_takes_effect_once_across_a_failover(
    shard: RulesShard, client: ShardClient, was_done: bool
) -> None:
    first = await fill(shard, client)
    sent = [send(client, b"%d" % number) for number in range(5)]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)

    def lose(connection: Connection, item: Item) -> None:
        """Kill the leader before it responds. Its followers may or may not have the entry."""
        if was_done:
            shard.apply(item)
        shard.on_operation = shard.take
        connection.close()

    shard.on_operation = lose
    shard.release()
    expected = await outcomes(sent)
    assert shard.seen[-1] == shard.seen[-2], "it is asked again under its id"
    assert [each.message_id for each in expected if isinstance(each, Sent)] == [3, 4, 5, 6, 7]
    await asyncio.gather(*first)
    assert len(await received(client, 100)) == len(first) + len(sent)


async def test_cancelled_request_is_not_sent_and_does_not_block_others(shard: RulesShard, client: ShardClient) -> None:
    first = await fill(shard, client)
    early, late, other = sent = [send(client, b"early"), send(client, b"late"), send(client, b"other")]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)
    early.cancel()
    shard.on_operation = lambda connection, item: shard.held.append((connection, item))
    shard.release()
    await eventually(lambda: shard.held, poll_s=0)
    late.cancel()
    shard.on_operation = shard.take
    shard.release()
    assert (await other).outcome == Sent(4, 1, shard.now_ms)
    await asyncio.gather(*first)
    assert list((await received(client, 10)).values()) == [b"first 0", b"first 1", b"late", b"other"]


async def test_timeout_reports_the_outcome_and_later_requests_are_served(
    shard: RulesShard, client: ShardClient
) -> None:
    first = await fill(shard, client)
    waiting = send(client, b"never", timeout_ms=20)
    with pytest.raises(ClusterError) as raised:
        await waiting
    assert raised.value.outcome == "not_done"
    for each in first:
        each.cancel()  # it was the last waiter, so the operation in flight is abandoned
    await asyncio.wait(first)
    sent = [send(client, b"%d" % number, timeout_ms=200) for number in range(3)]
    with pytest.raises(ClusterError) as raised:
        await sent[0]
    assert raised.value.outcome == "unknown"
    await asyncio.gather(*sent, return_exceptions=True)
    shard.release()
    assert isinstance((await send(client, b"last")).outcome, Sent)
    assert client.in_flight == 0
    assert b"never" not in (await received(client, 100)).values()


async def test_unsent_requests_are_not_done_when_the_majority_is_lost(shard: RulesShard, client: ShardClient) -> None:
    first = await fill(shard, client)
    waiting = send(client, b"never")
    await eventually(lambda: client.in_flight == len(first) + 1, poll_s=0)
    client._on_isolated()
    expected = await asyncio.gather(*first, waiting, return_exceptions=True)
    assert [each.outcome for each in expected if isinstance(each, ClusterError)] == ["unknown"] * len(first) + [
        "not_done"
    ]
    shard.release()
    assert isinstance((await send(client, b"last")).outcome, Sent)


async def test_merged_sends_each_get_their_own_duplicates(shard: RulesShard, client: ShardClient) -> None:
    settings = QueueSettings(dedup_by="content", dedup_window_ms=60_000)
    await client.submit(PutQueue("q", settings), timeout_ms=5000)
    first = await fill(shard, client)
    sent = [send(client, b"a"), send(client, b"b", b"a", b"first 0"), send(client, b"c")]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)
    shard.release()
    now_ms = shard.now_ms
    runs = [SentRun(4, 1, False, now_ms), SentRun(3, 1, True, now_ms), SentRun(1, 1, True, now_ms)]
    assert await outcomes(sent) == [Sent(3, 1, now_ms), Sent(4, 1, now_ms, runs), Sent(5, 1, now_ms)]
    await asyncio.gather(*first)


async def merged(shard: RulesShard, client: ShardClient, sends: list[Send | Keyed]) -> list[Outcome]:
    """Submit sends that wait together behind two others, and return their outcomes."""
    first = await fill(shard, client)
    blocks = [encode_block([(b"x", b"")] * each.inner.count) for each in sends]
    sent = [asyncio.create_task(client.submit(*each, timeout_ms=5000)) for each in zip(sends, blocks, strict=True)]
    await eventually(lambda: client.in_flight == len(first) + len(sent), poll_s=0)
    shard.asked.clear()
    shard.release()
    await asyncio.gather(*first)
    return await outcomes(sent)


def with_key(number: int, count: int = 1) -> Keyed:
    return Keyed(bytes([number]) * 16, bytes(16), Send("q", count))


async def retried(client: ShardClient, number: int) -> Outcome:
    return (await client.submit(with_key(number), encode_block([(b"x", b"")]), timeout_ms=5000)).outcome


async def test_merged_sends_each_keep_their_options(shard: RulesShard, client: ShardClient) -> None:
    plain, later, urgent = Options(), Options(delay_ms=1000), Options(priority=9)
    sends = [Send("q", 2), Send("q", 1, [Run(1, later)]), Send("q", 3, [Run(2, later), Run(1, urgent)]), Send("q", 1)]
    await merged(shard, client, sends)
    assert shard.asked == [Send("q", 7, [Run(2, plain), Run(3, later), Run(1, urgent), Run(1, plain)])]
    assert list(await received(client, 10)) == [8, 1, 2, 3, 4, 9]


@pytest.mark.parametrize("options", [Options(dedup_id="d"), Options(key="k", unique=True)], ids=["dedup_id", "unique"])
async def test_merged_send_is_a_duplicate_of_its_neighbour(
    shard: RulesShard, client: ShardClient, options: Options
) -> None:
    await client.submit(PutQueue("q", QueueSettings(dedup_window_ms=60_000)), timeout_ms=5000)
    same, now_ms = Send("q", 1, [Run(1, options)]), shard.now_ms
    found = await merged(shard, client, [same, same, Send("q", 1)])
    assert found == [Sent(3, 1, now_ms), Sent(4, 0, now_ms, [SentRun(3, 1, True, now_ms)]), Sent(4, 1, now_ms)]
    assert len(shard.asked) == 1


async def test_sends_are_merged_only_with_the_same_dedup_window(shard: RulesShard, client: ShardClient) -> None:
    runs = [Run(1, Options(dedup_id="d"))]
    shard.is_holding = True
    block = encode_block([(b"x", b"")])
    sends = [client.submit(Send("q", 1, runs, [], window_ms), block, timeout_ms=5000) for window_ms in (0, 1000) * 2]
    sent = list(map(asyncio.create_task, sends))
    await eventually(lambda: len(shard.held) == 2, poll_s=0)
    assert [(item.operation.dedup_window_ms, item.operation.count) for _, item in shard.held] == [(0, 2), (1000, 2)]
    shard.release()
    assert [each.count for each in await outcomes(sent)] == [1, 0, 0, 0]


async def test_merged_sends_each_keep_their_sender(shard: RulesShard, client: ShardClient) -> None:
    shard.is_holding = True
    block = encode_block([(b"x", b"")])
    sends = [client.submit(Send("q", 1, sender=sender), block, timeout_ms=5000) for sender in "ABAB"]
    sent = list(map(asyncio.create_task, sends))
    await eventually(lambda: len(shard.held) == 2, poll_s=0)
    shard.release()
    ids = [each.message_id for each in await outcomes(sent)]
    await ask(client, Receive("q", 4, 1000, 7))
    await ask(client, Ack("q", [Claim(7, 1, 4)], notes=dict.fromkeys(ids, "done")))
    found = [answer(shard.store, AwaitCompletion("q", each, sender="A"))[0] for each in ids]
    assert [isinstance(each, Refused) for each in found] == [False, True, False, True]


async def test_merged_sends_each_keep_their_keys(shard: RulesShard, client: ShardClient) -> None:
    first, _, last = await merged(shard, client, [with_key(1), Send("q", 2), with_key(2, count=2)])
    assert len(shard.asked) == 1
    assert [await retried(client, 1), await retried(client, 2)] == [first, last]
    assert last == Sent(6, 2, shard.now_ms)


async def test_merged_send_with_a_used_key_is_the_only_one_refused(shard: RulesShard, client: ShardClient) -> None:
    first = await retried(client, 1)
    reused = replace(with_key(1), fingerprint=b"x" * 16)
    found = await merged(shard, client, [with_key(2), with_key(1), reused, with_key(2), Send("q", 1)])
    second = Sent(4, 1, shard.now_ms)
    assert found == [second, first, Refused(IDEMPOTENCY_MISMATCH), second, Sent(5, 1, shard.now_ms)]


async def test_merged_acks_each_get_their_own_stale_claims(shard: RulesShard, client: ShardClient) -> None:
    await send(client, *[b"%d" % number for number in range(8)])
    assert len(await received(client, 8)) == 8
    shard.is_holding = True
    first = [ask(client, Ack("q", [Claim(99, 1, 1)])) for _ in range(IN_FLIGHT_MAX)]
    await eventually(lambda: shard.held, poll_s=0)
    claims = [
        [Claim(99, 2, 1)],
        [Claim(99, 2, 2)],
        [Claim(7, 4, 1), Claim(99, 5, 1), Claim(99, 1, 1)],
        [Claim(99, 6, 1)],
    ]
    acks = [ask(client, Ack("q", each)) for each in claims]
    await eventually(lambda: client.in_flight == len(first) + len(acks), poll_s=0)
    shard.release()
    assert await outcomes(acks) == [Settled([]), Settled([2]), Settled([4, 1], [1, 0, 1]), Settled([])]
    await asyncio.gather(*first)


ALONE = {
    "under a key": (Keyed(bytes(16), bytes(16), Ack("q", [Claim(1, 1, 1)])), b""),
    "large": (Send("q", 1), encode_block([(b"x" * REQUEST_BYTES_MAX, b"")])),
}


@pytest.mark.parametrize("kind", ALONE)
async def test_unmergeable_request_is_sent_alone_immediately(shard: RulesShard, client: ShardClient, kind: str) -> None:
    operation, block = ALONE[kind]
    first = await fill(shard, client)
    alone = asyncio.create_task(client.submit(operation, block, timeout_ms=5000))
    await eventually(lambda: len(shard.held) == len(first) + 1, poll_s=0)
    assert shard.asked[-1] == operation
    shard.release()
    await asyncio.gather(alone, *first)


async def test_ack_with_notes_keeps_them_next_to_merged_acks(shard: RulesShard, client: ShardClient) -> None:
    shard.is_holding = True
    requested = [Ack("q", [Claim(1, each, 1)], notes={each: f"result {each}"}) for each in range(1, 6)]
    acks = [ask(client, each) for each in requested]
    await eventually(lambda: len(shard.held) == len(requested), poll_s=0)
    assert shard.asked == requested
    shard.release()
    await asyncio.gather(*acks)


@pytest.mark.parametrize(("requests", "size"), [(3 * MERGED_MESSAGES_MAX, 10), (60, REQUEST_BYTES_MAX - 100)])
async def test_merged_operation_is_bounded_and_keeps_arrival_order(
    shard: RulesShard, client: ShardClient, requests: int, size: int
) -> None:
    first = await fill(shard, client)
    sent = [send(client, b"x" * size) for _ in range(requests)]
    await eventually(lambda: client.in_flight == len(first) + requests, poll_s=0)
    shard.release()
    expected = await outcomes(sent)
    assert [each.message_id for each in expected if isinstance(each, Sent)] == list(range(3, 3 + requests))
    counts = [each.count for each in shard.asked if isinstance(each, Send)]
    assert max(counts) <= MERGED_MESSAGES_MAX
    assert max(counts) * size <= MERGED_BYTES_MAX
    assert len(counts) <= requests / 10
    await asyncio.gather(*first)


async def test_large_send_does_not_overtake_small_ones_that_could_be_sent(shard, client) -> None:
    sent = await outcomes([send(client, b"x" * size) for size in (1, 1, REQUEST_BYTES_MAX + 1, 1)])
    assert [each.message_id for each in sent] == [1, 2, 3, 4]


async def test_finished_and_cancelled_requests_leave_no_state_behind(shard: RulesShard, client: ShardClient) -> None:
    for number in range(20):
        assert (await client.submit(Ack(f"none-{number}", [Claim(1, 1, 1)]), timeout_ms=5000)).outcome == Refused(
            QUEUE_NOT_FOUND
        )
    first = await fill(shard, client)
    gone = [send(client, b"gone") for _ in range(3)]
    await eventually(lambda: client.in_flight == len(first) + len(gone), poll_s=0)
    for each in gone:
        each.cancel()
    await asyncio.wait(gone)
    shard.release()
    await asyncio.gather(*first)
    await eventually(lambda: not (client._merging._waiting or client._merging._in_flight), poll_s=0)
    assert not client.in_flight


# --- receives ---------------------------------------------------------------------------------------------------------


async def backlog(client: ShardClient, count: int) -> None:
    """Create a backlog, and let the client learn of it."""
    await client.submit(
        Send("q", count), encode_block([(b"%d" % number, b"") for number in range(count)]), timeout_ms=5000
    )
    assert (await client.submit(Receive("q", 1, 0, 1), timeout_ms=5000)).outcome != Received(1, 0, [])


async def fill_receives(shard: RulesShard, client: ShardClient) -> list[asyncio.Task[Reply]]:
    """Put the maximum number of receives in flight."""
    shard.is_holding, first = True, []
    for number in range(IN_FLIGHT_MAX):
        first.append(ask(client, Receive("q", 1, 0, 10 + number)))
        await eventually(lambda: len(shard.held) == len(first), poll_s=0)
    return first


def expected(reply: Reply) -> tuple[int, int, bytes]:
    """Return the token, id and body of the single message that was received."""
    assert isinstance(reply.outcome, Received)
    (delivery,) = reply.outcome.deliveries
    (message,) = messages_in(reply.block, 1)
    return reply.outcome.token, delivery.message_id, bytes(message.body)


async def test_receives_from_a_backlog_are_merged_with_separate_tokens(shard: RulesShard, client: ShardClient) -> None:
    await backlog(client, BACKLOG_MESSAGES + 20)
    first = await fill_receives(shard, client)
    receives = [ask(client, Receive("q", 1, 0, 100 + number, 20_000)) for number in range(5)]
    await eventually(lambda: client.in_flight == len(first) + len(receives), poll_s=0)
    shard.release()
    assert [expected(each) for each in await asyncio.gather(*receives)] == [
        (100 + number, 4 + number, b"%d" % (3 + number)) for number in range(5)
    ]
    assert shard.asked[-1] == Receive("q", 5, 0, 100, others=[101, 102, 103, 104])
    await asyncio.gather(*first)
    stale = await client.submit(Ack("q", [Claim(100, 5, 1), Claim(101, 5, 1)]), timeout_ms=5000)
    assert stale.outcome == Settled([5], [1, 0]), "no receipt is good for a neighbour's message"


async def test_merged_receive_that_gets_nothing_waits_alone(shard: RulesShard, client: ShardClient) -> None:
    await backlog(client, BACKLOG_MESSAGES + 1)
    first = await fill_receives(shard, client)
    receives = [ask(client, Receive("q", 1, 0, 100 + number, 20_000)) for number in range(5)]
    await eventually(lambda: client.in_flight == len(first) + len(receives), poll_s=0)
    rest = BACKLOG_MESSAGES - len(first) - 2
    shard.apply(Item(99, 1, Receive("q", rest, 0, 99), memoryview(b""), 0))
    shard.release()
    await asyncio.wait(receives[:2])
    assert [expected(each.result())[0] for each in receives[:2]] == [100, 101]
    await asyncio.gather(*first, *receives)
    assert shard.asked[-3:] == [Receive("q", 1, 0, 102 + number, 20_000) for number in range(3)]


@pytest.mark.parametrize("when", ["before the answer", "with the answer"])
async def test_cancelled_merged_receive_releases_only_its_own_message(
    shard: RulesShard, client: ShardClient, when: str
) -> None:
    await backlog(client, BACKLOG_MESSAGES + 20)
    first = await fill_receives(shard, client)
    receives = [ask(client, Receive("q", 1, 0, 100 + number)) for number in range(3)]
    await eventually(lambda: client.in_flight == len(first) + len(receives), poll_s=0)
    if when == "before the answer":
        shard.on_operation = lambda connection, item: shard.held.append((connection, item))
        shard.release()
        await eventually(lambda: shard.held, poll_s=0)
        receives[1].cancel()
        shard.on_operation = shard.take
        shard.release()
    else:
        shard.release()
        await eventually(lambda: not client.in_flight, poll_s=0)
        assert receives[1].cancel(), "it has not gone on yet"
    await eventually(lambda: isinstance(shard.asked[-1], Nack), poll_s=0)
    nack = shard.asked[-1]
    assert isinstance(nack, Nack)
    assert nack.claims == [Claim(101, 5, 1)]
    assert [expected(await receives[number])[:2] for number in (0, 2)] == [(100, 4), (102, 6)]
    await asyncio.gather(*first)


@pytest.mark.parametrize("has_committed", [False, True])
@pytest.mark.parametrize("count", [1, BACKLOG_MESSAGES + 20], ids=["alone", "merged"])
async def test_timed_out_receive_is_followed_up_until_its_messages_are_released(
    shard: RulesShard, client: ShardClient, monkeypatch: pytest.MonkeyPatch, count: int, has_committed: bool
) -> None:
    monkeypatch.setattr("trimaran.cluster.client.client.NACK_TIMEOUT_MS", 10)
    await client.submit(Send("q", count + 1), encode_block([(b"x", b"")] * (count + 1)), timeout_ms=5000)
    await client.submit(Receive("q", 1, 0, 6), timeout_ms=5000)
    lost = list[Nack]()

    def respond_late(connection, item) -> None:
        if isinstance(item.operation, Receive):
            if has_committed:
                shard.apply(item)
        elif item.operation not in lost:
            lost.append(item.operation)
        else:
            encoded = encode_outcome(shard.apply(item)[0])
            connection.send(OUTCOMES, ITEM_HEADER.pack(item.session, item.seq, len(encoded), 0), encoded)

    shard.on_operation = respond_late
    receives = [client.submit(Receive("q", 1, 0, token), timeout_ms=50) for token in (7, 8, 9)]
    assert all(isinstance(each, ClusterError) for each in await asyncio.gather(*receives, return_exceptions=True))
    await eventually(lambda: not client.in_flight and find_queue(shard.store, "q").leased == 1, timeout_s=10)


async def test_cancelling_all_merged_receives_releases_all_messages(shard: RulesShard, client: ShardClient) -> None:
    await backlog(client, BACKLOG_MESSAGES + 20)
    first = await fill_receives(shard, client)
    receives = [ask(client, Receive("q", 1, 0, 100 + number)) for number in range(3)]
    await eventually(lambda: client.in_flight == len(first) + len(receives), poll_s=0)
    shard.on_operation = lambda connection, item: shard.held.append((connection, item))
    shard.release()
    await eventually(lambda: shard.held, poll_s=0)
    for each in receives:
        each.cancel()
    await asyncio.wait(receives)
    shard.on_operation = shard.take
    shard.release()
    await eventually(lambda: len([each for each in shard.asked if isinstance(each, Nack)]) == 3, poll_s=0)
    await asyncio.gather(*first)
    await eventually(lambda: not client.in_flight, poll_s=0)


@pytest.mark.parametrize("is_keyed", [False, True])
async def test_receive_cancelled_as_its_message_arrives_releases_it_unless_keyed(
    shard: RulesShard, client: ShardClient, monkeypatch: pytest.MonkeyPatch, is_keyed: bool
) -> None:
    await send(client, b"a")
    receive = Receive("q", 1, 0, 7)
    task = ask(client, Keyed(bytes(16), bytes(16), receive) if is_keyed else receive)
    monkeypatch.setattr(client.links, "_on_outcomes", lambda *frame: (task.cancel(), client._on_outcomes(*frame)))
    await asyncio.wait([task])
    await asyncio.gather(*client._release_tasks)
    assert await received(client, 9) == ({} if is_keyed else {1: b"a"})


@pytest.mark.parametrize("size", [1, REQUEST_BYTES_MAX + 1], ids=["merged", "alone"])
@pytest.mark.parametrize("end", ["answered", "cancelled", "timed out"])
async def test_finished_request_is_freed_without_the_garbage_collector(
    shard: RulesShard, client: ShardClient, end: str, size: int
) -> None:
    """A request holds its body and a reply its whole frame, but a busy gateway collects cycles only once an hour."""

    def kept() -> int:
        return sum(type(each) in (Request, _Call) for each in gc.get_objects())

    async def request() -> str:
        block = encode_block([(bytes(size), b"")])
        try:
            await client.submit(Send("q", 1), block, timeout_ms=3_600_000)
        except ClusterError:
            return "timed out"
        except asyncio.CancelledError:
            return "cancelled"
        return "answered"

    # Hide the objects of earlier tests. Scanning them blocks the event loop for seconds on a busy machine.
    gc.freeze()
    gc.disable()
    try:
        before, shard.is_holding = kept(), True
        sent = asyncio.create_task(request())
        await eventually(lambda: shard.held, poll_s=0)
        assert kept() > before
        if end == "answered":
            shard.release()
        elif end == "cancelled":
            sent.cancel()
        else:
            client._deadlines._expire_bucket(max(client._deadlines._buckets))
        assert await sent == end
        assert kept() == before
    finally:
        gc.enable()


async def test_merged_acks_of_consecutive_messages_share_a_claim(shard: RulesShard, client: ShardClient) -> None:
    await send(client, *[b"x"] * 5)
    await received(client, 5)
    await ask(client, Ack("q", [Claim(99, 2, 1)]))
    found = await outcomes([ask(client, Ack("q", [Claim(99, each, 1)])) for each in (3, 1, 5, 2, 5)])
    assert shard.asked[-1].claims == [Claim(99, 1, 3), Claim(99, 5, 1), Claim(99, 5, 1)]
    assert [each.stale for each in found] == [[], [], [], [2], [5]]


async def test_merged_acks_touch_a_bounded_number_of_chunks(shard: RulesShard, client: ShardClient) -> None:
    acks = [Ack("q", [Claim(1, 1 + number * CHUNK_MESSAGES_MAX, 1)]) for number in range(3 * SPANS_MAX)]
    expected = await outcomes([ask(client, ack) for ack in acks])
    assert expected == [Settled([ack.claims[0].message_id]) for ack in acks]
    assert max(len(each.claims) for each in shard.asked if isinstance(each, Ack)) == SPANS_MAX


@pytest.mark.parametrize("enveloped", [False, True])
async def test_merged_publishes_each_get_their_own_ids_and_keys(
    shard: RulesShard, client: ShardClient, enveloped: bool
) -> None:
    def publish(number: int, *bodies: bytes) -> Awaitable[Reply]:
        operation = with_key(number).with_inner(Publish("t", len(bodies), enveloped=enveloped))
        forms = [*bodies, *(body.upper() for body in bodies if enveloped)]
        return client.submit(operation, encode_block([(body, b"") for body in forms]), timeout_ms=5000)

    def route(connection: Connection, item: Item) -> None:
        raw = encode_item(item.session, item.seq, item.operation, item.block)
        found = routed(shard.store, GatewayRequest("gateway", item.session, item.seq, item.operation, raw, 0.0, 0))
        shard.take(connection, replace(item, operation=found.operation, block=block_of(found.raw)))

    await ask(client, PutTopic("t"))
    await ask(client, PutSubscription("t", "s", "q", enveloped=enveloped))
    shard.on_operation = route
    await publish(1, b"a")
    shard.asked.clear()
    replies = await asyncio.gather(publish(2, b"b", b"c"), publish(3, b"d"))
    assert [(each.count, len(each.keys)) for each in shard.asked] == [(3, 2)]
    assert [reply.outcome for reply in replies] == [
        Published(first, count, shard.now_ms, [Routed("s", "q", [Placed(0, count, first)])])
        for first, count in ((2, 2), (4, 1))
    ]
    assert await retried(client, 3) == replies[1].outcome
    assert b"".join((await received(client, 10)).values()) == (b"ABCD" if enveloped else b"abcd")
