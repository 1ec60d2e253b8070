"""No tick is long, whatever is asked for at once: what is too much for one entry waits for the next."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from tests.cluster.raft.harness import EngineHarness
from trimaran.cluster.leader import reads
from trimaran.cluster.leader.dispatcher import Dispatcher, GatewayRequest
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage import machine
from trimaran.storage.block import encode_block
from trimaran.storage.limits import (
    BATCH_MESSAGES_MAX,
    CHUNK_MESSAGES_MAX,
    ENTRY_COST_MAX,
    EVICTION_OWN_CHUNKS,
    EVICTION_STEPS_MAX,
    NOTE_BYTES_MAX,
    TIMER_STEPS_MAX,
)
from trimaran.storage.operations.checks import SPANS_MAX
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import DAMAGED, Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, Nack, Settled
from trimaran.storage.operations.timers import TimersRun
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.options import Options, Run
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work.unit_of_work import UnitOfWork

WAIT_MS = 20_000


@pytest.fixture
def trio() -> MemoryCluster:
    trio = MemoryCluster("a")
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings(lease_ms=1000)))
    return trio


@pytest.fixture
def entries(monkeypatch: pytest.MonkeyPatch) -> list[machine.Result]:
    """What came of each entry that was applied."""
    applied: list[machine.Result] = []
    real = machine.apply

    def apply(*arguments: object) -> machine.Result:
        applied.append(real(*arguments))  # type: ignore[arg-type]
        return applied[-1]

    monkeypatch.setattr(machine, "apply", apply)
    return applied


def batch(count: int) -> bytes:
    return encode_block([(b"x", b"")] * count)


def test_a_crowd_that_is_woken_by_one_batch_is_served_over_several_entries(
    trio: MemoryCluster, entries: list[machine.Result]
) -> None:
    crowd = [trio.ask(Receive("q", 1, 60_000, token, WAIT_MS)) for token in range(1, BATCH_MESSAGES_MAX + 1)]
    trio.run(STEP_S)
    trio.do(Send("q", BATCH_MESSAGES_MAX), batch(BATCH_MESSAGES_MAX))
    trio.run(1.0)
    outcomes = [trio.answer(seq) for seq in crowd]
    assert all(isinstance(outcome, Received) and outcome.deliveries for outcome in outcomes)
    assert max(len(entry.applied) for entry in entries) <= ENTRY_COST_MAX


def test_dear_operations_fill_an_entry_sooner(trio: MemoryCluster, entries: list[machine.Result]) -> None:
    keyed = [Run(1, Options(key=str(number))) for number in range(100)]
    asked = [trio.ask(Send("q", 100, keyed), batch(100)) for _ in range(5)]
    trio.run(1.0)
    assert all(trio.answer(seq) is not None for seq in asked)
    assert max(len(entry.applied) for entry in entries) == ENTRY_COST_MAX // 100


@pytest.mark.parametrize(("settle", "key", "together"), [(Ack, "", 5), (Ack, "k", 2), (Nack, "", 1)])
def test_a_claim_costs_as_much_as_the_records_that_it_changes(
    trio: MemoryCluster, entries: list[machine.Result], settle: type[Ack | Nack], key: str, together: int
) -> None:
    trio.do(Send("q", 500, [Run(500, Options(key=key))]), batch(500))
    trio.do(Receive("q", 500, 60_000, 1))
    asked = [trio.ask(settle("q", [Claim(1, first, 100)])) for first in range(1, 500, 100)]
    trio.run(1.0)
    assert [trio.answer(seq) for seq in asked] == [Settled([])] * 5
    assert max(len(entry.applied) for entry in entries) == together


def scattered_claims(count: int) -> list[Claim]:
    """Claims on single messages that all lie in different chunks."""
    return [Claim(1, 1 + number * CHUNK_MESSAGES_MAX, 1) for number in range(count)]


def test_scattered_acks_cost_more_than_neighbouring_ones(trio: MemoryCluster, entries: list[machine.Result]) -> None:
    for claims, together in (([Claim(1, 1 + 2 * n, 1) for n in range(32)], 6), (scattered_claims(32), 2)):
        entries.clear()
        asked = [trio.ask(Ack("q", claims)) for _ in range(6)]
        trio.run(0.2)
        assert None not in [trio.answer(seq) for seq in asked]
        assert max(len(entry.applied) for entry in entries) == together


@pytest.mark.parametrize("claims", [1, 40], ids=["cheap neighbour", "costly neighbour"])
def test_costly_requests_to_one_queue_delay_another_queue_by_three_entries_at_most(claims: int) -> None:
    trio = MemoryCluster()
    trio.start()
    trio.run(2.0)
    for name in ("q", "other"):
        trio.do(PutQueue(name, QueueSettings()))
    leader = trio.replicas[trio.leader]
    burst = [trio.ask(Ack("q", scattered_claims(SPANS_MAX))) for _ in range(20)]
    for _ in range(10):  # the leader ticks much faster than the followers apply and answer
        trio.now_s += 0.025
        leader.tick()
    neighbour = trio.ask(Ack("other", scattered_claims(claims)))
    trio.run(1.0)
    order = [seq for seq in trio._answers if seq in (*burst, neighbour)]
    assert order.index(neighbour) <= 3
    assert [seq for seq in order if seq != neighbour] == burst


def test_cheap_send_does_not_overtake_a_costly_send_to_the_same_queue(trio: MemoryCluster) -> None:
    keyed = [Run(1, Options(key=str(number))) for number in range(200)]
    asked = [*(trio.ask(Send("q", 200, keyed), batch(200)) for _ in range(3)), trio.ask(Send("q", 1), batch(1))]
    trio.run(0.2)
    assert [trio.answer(seq).message_id for seq in asked] == [1, 201, 401, 601]


def test_cancelled_costly_request_is_never_proposed(trio: MemoryCluster) -> None:
    asked = [trio.ask(Ack("q", scattered_claims(SPANS_MAX))) for _ in range(3)]
    trio.replicas["a"].tick()
    trio.replicas["a"].cancel(7, asked[-1])
    trio.run(0.2)
    assert [trio.answer(seq) is not None for seq in asked] == [True, True, False]


def test_large_notes_are_told_over_several_ticks(trio: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "TICK_S", 60.0)
    trio.do(Send("q", 1), batch(1))
    trio.do(Receive("q", 1, 60_000, 1))
    asked = [trio.ask(AwaitCompletion("q", 1, "", WAIT_MS)) for _ in range(100)]
    trio.run(STEP_S)
    outbox = trio.replicas["a"]._outbox
    with patch.object(outbox, "_answer", wraps=outbox._answer) as frames:
        trio.do(Ack("q", [Claim(1, 1, 1)], notes={1: "n" * NOTE_BYTES_MAX}))
        trio.run(1.0)
    assert None not in [trio.answer(seq) for seq in asked]
    assert max(sum(map(len, call.args[1])) for call in frames.call_args_list) < 1.1 * reads.TICK_BYTES_MAX


def test_leases_that_end_together_end_bit_by_bit(trio: MemoryCluster, entries: list[machine.Result]) -> None:
    trio.do(Send("q", BATCH_MESSAGES_MAX), batch(BATCH_MESSAGES_MAX))
    for token in range(1, BATCH_MESSAGES_MAX + 1):
        trio.ask(Receive("q", 1, 1000, token))
    trio.run(3.0)
    info = trio.do(GetQueue("q"))
    assert isinstance(info, QueueInfo)
    assert (info.ready, info.leased) == (BATCH_MESSAGES_MAX, 0)
    steps = [each.outcome.steps for entry in entries for each in entry.applied if isinstance(each.outcome, TimersRun)]
    assert CHUNK_MESSAGES_MAX <= max(steps) <= TIMER_STEPS_MAX


def test_queries_beyond_a_ticks_time_wait_for_the_next(trio: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = [trio.ask(GetQueue("q")) for _ in range(5)]
    monkeypatch.setattr(reads, "TICK_S", -1.0)
    trio.run(1.0)
    assert [trio.answer(seq) for seq in asked] == [None] * 5
    monkeypatch.undo()
    trio.run(STEP_S)
    assert None not in [trio.answer(seq) for seq in asked]


def test_who_waits_holds_on_to_nothing_but_its_own_bytes() -> None:
    frame = bytes(1 << 20)
    waiting = GatewayRequest("g", 7, 1, Receive("q", 1, 0, 1, 1000), memoryview(frame)[10:20], 0.0, 0)
    Dispatcher().park("q", waiting, 10.0)
    assert waiting.raw == frame[10:20]
    assert not isinstance(waiting.raw, memoryview)


def test_a_message_that_was_damaged_on_its_way_is_refused_and_harms_nobody(trio: MemoryCluster) -> None:
    whole, damaged = batch(2), bytearray(batch(2))
    damaged[-1] ^= 1
    assert trio.do(Send("q", 2), bytes(damaged)) == Refused(DAMAGED)
    steps = Transaction([Send("q", 2), Ack("q", [Claim(1, 1, 1)]), Send("q", 2)], [len(whole), len(damaged)])
    assert trio.do(steps, whole + damaged) == Refused(DAMAGED)
    for publish in (Publish("t", 2), Publish("t", 1, enveloped=True)):
        assert trio.do(publish, bytes(damaged)) == Refused(DAMAGED)
    info = trio.do(GetQueue("q"))
    assert isinstance(info, QueueInfo)
    assert info.ready == 0


def test_who_is_not_waited_for_any_more_is_never_proposed(trio: MemoryCluster) -> None:
    trio.do(Send("q", 1), batch(1))
    leader = trio.replicas["a"]
    leader.request("gateway", memoryview(encode_item(8, 1, Receive("q", 1, 0, 1))))
    leader.cancel(8, 1)
    trio.run(1.0)
    info = trio.do(GetQueue("q"))
    assert isinstance(info, QueueInfo)
    assert (info.ready, info.leased) == (1, 0)


def fill_ring(trio: MemoryCluster, name: str, count: int, delay_ms: int = 0) -> None:
    """Fill a queue that drops its oldest messages, with a chunk for each."""
    trio.do(PutQueue(name, QueueSettings(messages_max=count, overflow="drop_oldest")))
    runs = [Run(1, Options(key=str(number), delay_ms=delay_ms)) for number in range(count)]
    assert isinstance(trio.do(Send(name, count, runs), batch(count)), Sent)


def test_the_sends_of_an_entry_share_one_budget_for_making_room(trio: MemoryCluster) -> None:
    fill_ring(trio, "stuck", 1000, delay_ms=600_000)
    fill_ring(trio, "ordinary", 10)
    with patch.object(UnitOfWork, "chunk", autospec=True, side_effect=UnitOfWork.chunk) as opened:
        seqs = [trio.ask(Send(name, 1), batch(1)) for name in ["stuck"] * 20 + ["ordinary"]]
        trio.run(STEP_S)
    assert [type(trio.answer(seq)) for seq in seqs] == [Refused] * 20 + [Sent]
    assert opened.call_count <= EVICTION_STEPS_MAX + len(seqs) * EVICTION_OWN_CHUNKS


def test_large_sends_that_make_room_have_an_entry_each(trio: MemoryCluster) -> None:
    for name in "ab":
        fill_ring(trio, name, 1000)
    seqs = [trio.ask(Send(name, 1000), batch(1000)) for name in "ab"]
    trio.run(5 * STEP_S)
    assert [type(trio.answer(seq)) for seq in seqs] == [Sent, Sent]


def test_a_tick_whose_time_is_over_before_it_has_applied_anything_applies_one_entry() -> None:
    """A busy machine may keep a process waiting between any two looks at the clock."""
    harness = EngineHarness(tuning=Tuning(apply_s=-1.0))
    harness.connect("b", "c")
    harness.tick(("b", harness.append((1, 0), (1, "x"), (1, "y"), term=1, commit=3)))
    assert harness.applied == [(2, 1, "x")]
    harness.tick()
    assert harness.applied == [(2, 1, "x"), (3, 1, "y")]
