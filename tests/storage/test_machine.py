"""Scenarios for the basic rules, on one shard with a manually stepped clock."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from tests.storage.harness import at_level
from trimaran.storage import machine
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import FORGET_RUNS_MAX, KEY_WINDOW_MS, SESSION_GRACE_MS, SESSION_WINDOW_MS
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Forget, Keyed, Operation, Outcome, encode_entry, encode_item
from trimaran.storage.operations.messages import Browse, FindMessages, MessageList
from trimaran.storage.operations.queues import DeleteQueue, Purged, PurgeQueue, PutQueue, QueuePut
from trimaran.storage.operations.receive import Delivery, MessageMetadata, Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import PutRegistration
from trimaran.storage.operations.schedules import FireSchedule, PutSchedule
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack, Settled
from trimaran.storage.operations.timers import RunTimers, TimersRun
from trimaran.storage.options import Options, Plan, Run
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.deliveries import DeliveryReader
from trimaran.storage.queries.summary import digest_of
from trimaran.storage.settings import QueueSettings

SESSION = 7
START_MS = 1_000_000


class Shard:
    """A state, and the log that produced it."""

    def __init__(self, level: int = LEVEL_MAX) -> None:
        self.store = at_level(MemoryStore(), level)
        self.now_ms = START_MS
        self.seq = 0

    def entry(self, *items: bytes) -> list[Outcome]:
        index = self.store.last_index + 1
        payload = encode_entry(self.now_ms, items)
        self.store.begin()
        self.store.append(index, 1, payload)
        result = machine.apply(self.store, index, payload)
        self.store.commit()
        return [applied.outcome for applied in result.applied]

    def do(self, operation: Operation, block: bytes = b"", *, seq: int | None = None) -> Outcome:
        if seq is None:
            self.seq += 1
            seq = self.seq
        return self.entry(encode_item(SESSION, seq, operation, block))[0]

    def send(self, *bodies: str, queue: str = "q") -> Outcome:
        return self.do(Send(queue, len(bodies)), encode_block([(body.encode(), b"") for body in bodies]))

    def receive(self, count: int = 10, *, token: int = 1, lease_ms: int = 0) -> list[str]:
        outcome = self.do(Receive("q", count, lease_ms, token))
        assert isinstance(outcome, Received)
        held, block = DeliveryReader(self.store).received("q", outcome)
        return [bytes(part.body).decode() for part in messages_in(block, sum(d.count for d in held.deliveries))]

    def after(self, pause_ms: int) -> None:
        self.now_ms += pause_ms
        while self.entry(encode_item(0, 0, RunTimers(100)))[0] != TimersRun(0):
            pass

    def counts(self, queue: str = "q") -> tuple[int, int, int, int]:
        found = find_queue(self.store, queue)
        assert found is not None
        return found.ready, found.leased, found.delayed, found.bytes

    def browse(self) -> list[tuple[int, str]]:
        page, _ = answer(self.store, Browse("q", 0, 1000))
        assert isinstance(page, MessageList)
        return [(message.message_id, message.state) for message in page.messages]


@pytest.fixture
def shard() -> Shard:
    shard = Shard()
    assert shard.do(PutQueue("q", QueueSettings())) == QueuePut(created=True, changed=True)
    return shard


def claim(first: int, count: int = 1, token: int = 1) -> Claim:
    return Claim(token, first, count)


def test_send_receive_and_ack(shard: Shard) -> None:
    assert shard.send("a", "bb") == Sent(1, 2, START_MS)
    assert shard.counts() == (2, 0, 0, 3)
    assert shard.receive(1) == ["a"]
    assert shard.counts() == (1, 1, 0, 3)
    assert shard.do(Ack("q", [claim(1)])) == Settled([])
    assert shard.counts() == (1, 0, 0, 2)
    assert shard.browse() == [(2, "ready")]


def test_put_queue_honours_only_new_and_expected_settings(shard: Shard) -> None:
    first, second = QueueSettings(lease_ms=2000), QueueSettings(lease_ms=3000)
    assert shard.do(PutQueue("q", first, only_new=True)) == Refused(refusals.QUEUE_EXISTS)
    assert shard.do(PutQueue("q", QueueSettings(), only_new=True)) == Refused(refusals.QUEUE_EXISTS)
    assert shard.do(PutQueue("q", second, instead_of=first)) == Refused(refusals.SETTINGS_CHANGED)
    assert shard.do(PutQueue("q", first, instead_of=QueueSettings())) == QueuePut(created=False, changed=True)
    assert shard.do(PutQueue("q", second, instead_of=first)) == QueuePut(created=False, changed=True)
    assert shard.do(PutQueue("new", first, instead_of=first)) == Refused(refusals.QUEUE_NOT_FOUND)
    assert shard.do(PutQueue("new", first, only_new=True)) == QueuePut(created=True, changed=True)


def test_lowered_dedup_max_evicts_ids_gradually(shard: Shard) -> None:
    def known(dedup_id: str) -> bool:
        sent = shard.do(Send("q", 1, [Run(1, Options(dedup_id=dedup_id))]), encode_block([(b"x", b"")]))
        return isinstance(sent, Sent) and not sent.count

    settings = QueueSettings(dedup_window_ms=600_000, dedup_max=100)
    shard.do(PutQueue("q", settings))
    assert not any(known(str(number)) for number in range(10))
    shard.do(PutQueue("q", msgspec.structs.replace(settings, dedup_max=2)))
    shard.after(300_000)
    assert not known("new")
    assert [known(str(number)) for number in range(2, 10)] == [True] * 8


def test_dedup_id_can_be_required_and_duplicates_report_the_original_send_time(shard: Shard) -> None:
    shard.do(PutQueue("q", QueueSettings(dedup_window_ms=60_000, dedup_by="required_id")))
    block = encode_block([(b"a", b""), (b"b", b"")])
    plain, known = Run(1, Options()), Run(1, Options(dedup_id="1"))
    assert shard.do(Send("q", 2), block) == Refused(refusals.DEDUP_ID_REQUIRED)
    assert shard.do(Send("q", 2, [known, plain]), block) == Refused(refusals.DEDUP_ID_REQUIRED, 0, 1)
    assert shard.counts() == (0, 0, 0, 0)
    assert shard.do(Send("q", 2, [known, Run(1, Options(dedup_id="2"))]), block) == Sent(1, 2, START_MS)
    shard.after(1000)
    again = [known, Run(1, Options(dedup_id="3"))]
    runs = [SentRun(1, 1, True, START_MS), SentRun(3, 1, False, START_MS + 1000)]
    assert shard.do(Send("q", 2, again), block) == Sent(3, 1, START_MS + 1000, runs)


def test_delivery_order_is_send_order_also_after_a_release(shard: Shard) -> None:
    shard.send("a", "b", "c")
    shard.send("d")
    assert shard.receive(2) == ["a", "b"]
    assert shard.receive(1, token=2) == ["c"]
    shard.do(Nack("q", [claim(3, token=2)], 0))
    shard.do(Nack("q", [claim(1)], 0))
    assert shard.receive(token=3) == ["a", "c", "d"]


def test_lease_is_exclusive_until_it_expires(shard: Shard) -> None:
    shard.send("a")
    assert shard.receive(lease_ms=5000) == ["a"]
    shard.after(4999)
    assert shard.receive(token=2) == []
    shard.after(1)
    assert shard.receive(token=2) == ["a"]
    assert shard.do(Ack("q", [claim(1, token=1)])) == Settled([1])
    assert shard.counts() == (0, 1, 0, 1)
    assert shard.do(Ack("q", [claim(1, token=2)])) == Settled([])


def test_lease_can_be_extended(shard: Shard) -> None:
    shard.send("a")
    shard.receive(lease_ms=5000)
    shard.after(4000)
    assert shard.do(Extend("q", [claim(1)], 5000)) == Settled([])
    shard.after(4999)
    assert shard.counts() == (0, 1, 0, 1)
    shard.after(1)
    assert shard.counts() == (1, 0, 0, 1)


def test_nack_with_a_delay_hides_the_message_for_that_time(shard: Shard) -> None:
    shard.send("a")
    shard.receive()
    shard.do(Nack("q", [claim(1)], 2000))
    assert shard.counts() == (0, 0, 1, 1)
    shard.after(1999)
    assert shard.receive(token=2) == []
    shard.after(1)
    outcome = shard.do(Receive("q", 1, 0, 3))
    assert isinstance(outcome, Received)
    assert outcome.deliveries == [Delivery(1, 1, 2, START_MS, MessageMetadata(first_ms=START_MS))]


@pytest.mark.parametrize(
    "claims",
    [
        [claim(1, token=99)],  # forged
        [claim(50)],  # never sent
        [claim(2**62, 3)],  # far beyond
        [Claim(0, 1, 1)],  # no lease at all
    ],
)
def test_stale_claim_has_no_effect(shard: Shard, claims: list[Claim]) -> None:
    shard.send("a")
    shard.receive()
    before = shard.counts(), shard.browse()
    for operation in (Ack("q", claims), Nack("q", claims), Extend("q", claims, 1000)):
        outcome = shard.do(operation)
        assert isinstance(outcome, Settled)
        assert len(outcome.stale) == sum(c.count for c in claims)
    assert (shard.counts(), shard.browse()) == before


PLAN = Plan("q", b"", every_ms=1000)
BAD_PLANS = [
    replace(PLAN, **change)
    for change in (
        *({"queue": ""}, {"queue": "no name"}, {"topic": "t"}, {"routing_key": "k"}, {"body": bytes(64 * 1024 + 1)}),
        *({"every_ms": 0}, {"every_ms": 999}, {"cron": "@daily"}, {"every_ms": 0, "cron": "x" * 257}),
        *({"time_zone": "x" * 65}, {"options": Options(at_ms=1)}, {"options": Options(priority=10)}),
        *({"queue": "", "topic": "t", "overlap": "skip"}, {"queue": "", "topic": "t", "routing_key": "x" * 256}),
    )
]


@pytest.mark.parametrize(
    "operation",
    [
        *(
            PutQueue("n" * 81, QueueSettings()),
            PutQueue("", QueueSettings()),
            PutQueue("q", QueueSettings(lease_ms=-1)),
        ),
        *(Send("q", 0), Send("q", -1), Send("q", 2), Receive("q", -1, 0, 5), Receive("q", 1, -(10**15), 5)),
        *(Receive("q", 1, 0, 0), Receive("q", 1, 0, 2**63), Receive("q", 1, 10**17, 5)),
        *(Ack("q", [claim(-1)]), Ack("q", [claim(2**64 - 1)]), Ack("q", [claim(1, 2**40)]), Ack("q", [claim(1, 0)])),
        *(PutSchedule("s", plan) for plan in BAD_PLANS),
        *(PutSchedule("no name", PLAN), FireSchedule("s", 1, 2**63, 0), FireSchedule("s", 1, 0, -2)),
        *(PutRegistration("consumer", "", "", ""), PutRegistration("producer", "x" * 129, "", "")),
        PutRegistration("producer", "x", "x" * 257, ""),
        *(Nack("q", [claim(1)], -(10**15)), Extend("q", [claim(1)], 10**18), Keyed(b"k" * 500, b"", DeleteQueue("q"))),
    ],
)
def test_malformed_operation_is_refused_without_effect(shard: Shard, operation: Operation) -> None:
    shard.send("a")
    before = shard.counts(), shard.browse()
    block = encode_block([(b"a", b"")]) if isinstance(operation, Send) else b""
    assert shard.do(operation, block) == Refused(refusals.MALFORMED)
    assert (shard.counts(), shard.browse()) == before


def test_retried_operation_is_applied_once(shard: Shard) -> None:
    block = encode_block([(b"a", b"")])
    first = shard.do(Send("q", 1), block, seq=100)
    assert shard.do(Send("q", 1), block, seq=100) == first
    assert shard.counts() == (1, 0, 0, 1)
    received = shard.do(Receive("q", 1, 0, 5), seq=101)
    assert shard.do(Receive("q", 1, 0, 5), seq=101) == received
    item = encode_item(SESSION, 103, Send("q", 1), block)
    assert shard.entry(item, item) == [Sent(2, 1, START_MS)] * 2


def test_empty_receive_can_be_retried_under_its_id(shard: Shard) -> None:
    assert shard.do(Receive("q", 1, 0, 5), seq=50) == Received(5, START_MS + 30_000, [])
    shard.send("a")
    outcome = shard.do(Receive("q", 1, 0, 5), seq=50)
    assert isinstance(outcome, Received)
    assert len(outcome.deliveries) == 1


def test_forgotten_operation_is_never_applied_again(shard: Shard) -> None:
    block = encode_block([(b"a", b"")])
    shard.do(Send("q", 1), block, seq=100)
    assert shard.entry(encode_item(SESSION, 0, Forget(101))) == [Done()]
    assert shard.do(Send("q", 1), block, seq=100) == Refused(refusals.STALE_OPERATION)
    assert shard.counts() == (1, 0, 0, 1)
    assert not list(shard.store.scan(b"o"))


def remembered(shard: Shard) -> int:
    return len(list(shard.store.scan(b"o")))


def pile_up(shard: Shard, runs: int) -> None:
    """Store non-adjacent outcomes, as happens while one of the gateway's receives is waiting."""
    block = encode_block([(b"a", b"")])
    shard.entry(*(encode_item(SESSION, 100 + 2 * each, Send("q", 1), block) for each in range(runs)))


def test_accumulated_outcomes_are_deleted_in_bounded_steps(shard: Shard) -> None:
    pile_up(shard, 3 * FORGET_RUNS_MAX + 1)
    before, last_seq = remembered(shard), 100 + 6 * FORGET_RUNS_MAX
    shard.entry(encode_item(SESSION, 0, Forget(last_seq)))
    assert before - remembered(shard) == FORGET_RUNS_MAX
    assert shard.do(Send("q", 1), encode_block([(b"a", b"")]), seq=last_seq - 2) == Refused(refusals.STALE_OPERATION)
    while (before := remembered(shard)) > 1:
        shard.entry(encode_item(0, 0, RunTimers(50)))
        assert 0 < before - remembered(shard) <= 50
    shard.after(1)
    assert remembered(shard) == 1, "the gateway may still ask for the last one"


def test_idle_session_with_many_outcomes_is_deleted_in_bounded_steps(shard: Shard) -> None:
    pile_up(shard, 3 * FORGET_RUNS_MAX)
    shard.after(SESSION_WINDOW_MS)
    shard.now_ms += SESSION_GRACE_MS
    while before := remembered(shard):
        assert list(shard.store.scan(b"s"))
        shard.entry(encode_item(0, 0, RunTimers(50)))
        assert 0 < before - remembered(shard) <= FORGET_RUNS_MAX
    shard.after(1)
    assert not list(shard.store.scan(b"s"))


@pytest.mark.parametrize(
    ("level", "pauses_ms"), [(8, [SESSION_WINDOW_MS - 1]), (LEVEL_MAX, [SESSION_WINDOW_MS, SESSION_GRACE_MS - 1])]
)
def test_idle_session_is_deleted(level: int, pauses_ms: list[int]) -> None:
    shard = Shard(level)
    shard.do(PutQueue("q", QueueSettings()))
    for pause_ms in pauses_ms:
        shard.after(pause_ms)
    assert list(shard.store.scan(b"s"))
    shard.after(1)
    assert not list(shard.store.scan(b"s"))
    assert not list(shard.store.scan(b"o"))


@pytest.mark.parametrize("jump_ms", [SESSION_WINDOW_MS, SESSION_WINDOW_MS + SESSION_GRACE_MS, 24 * 3_600_000])
@pytest.mark.parametrize("idle_before_ms", [0, SESSION_WINDOW_MS - 1, SESSION_WINDOW_MS])
def test_operation_that_is_resent_after_a_jump_of_time_takes_effect_once(
    shard: Shard, idle_before_ms: int, jump_ms: int
) -> None:
    shard.after(idle_before_ms)
    sent = shard.send("a")
    shard.after(jump_ms)
    shard.after(SESSION_GRACE_MS - 1)
    assert shard.do(Send("q", 1), encode_block([(b"a", b"")]), seq=shard.seq) == sent
    assert shard.counts() == (1, 0, 0, 1)


def test_idempotency_key_is_bound_to_one_request(shard: Shard) -> None:
    block = encode_block([(b"a", b"")])
    send = Keyed(b"k" * 16, b"f" * 16, Send("q", 1))
    assert shard.do(send, block) == shard.do(send, block) == Sent(1, 1, START_MS)
    assert shard.counts() == (1, 0, 0, 1)
    other = Keyed(b"k" * 16, b"g" * 16, Send("q", 1))
    assert shard.do(other, block) == Refused(refusals.IDEMPOTENCY_MISMATCH)
    shard.after(KEY_WINDOW_MS)
    assert shard.do(other, block) == Sent(2, 1, shard.now_ms)


def test_message_lookup_refuses_an_oversized_key(shard: Shard) -> None:
    for key, is_good in (("é" * 100, True), ("é" * 100 + "x", False)):
        found, _ = answer(shard.store, FindMessages("q", key, 0, 10))
        assert found == (MessageList([]) if is_good else Refused(refusals.MALFORMED))


@pytest.mark.parametrize(
    "operation",
    [
        *(Send("none", 1), Receive("none", 1, 0, 5), Ack("none", [claim(1)]), Nack("none", [claim(1)])),
        *(Extend("none", [claim(1)], 1000), DeleteQueue("none"), PurgeQueue("none")),
    ],
)
def test_unknown_queue_is_refused(shard: Shard, operation: Operation) -> None:
    block = encode_block([(b"a", b"")]) if isinstance(operation, Send) else b""
    assert shard.do(operation, block) == Refused(refusals.QUEUE_NOT_FOUND)


def test_batch_with_an_oversized_body_is_refused_entirely(shard: Shard) -> None:
    shard.do(PutQueue("q", QueueSettings(body_bytes_max=3)))
    assert shard.send("abc", "abcd") == Refused(refusals.BODY_TOO_LARGE, 3, 1)
    block = encode_block([(b"a", b""), (b"b", b"c")])
    for counted, refusal in (([1, 4], Refused(refusals.BODY_TOO_LARGE, 3, 1)), ([1], Refused(refusals.MALFORMED))):
        assert shard.do(Send("q", 2, counted=counted), block) == refusal
    assert shard.counts() == (0, 0, 0, 0)


def test_purge_removes_all_messages_and_their_records(shard: Shard) -> None:
    shard.send("a", "b")
    shard.receive(1)
    assert shard.do(PurgeQueue("q")) == Purged(2)
    assert shard.counts() == (0, 0, 0, 0)
    assert shard.do(Ack("q", [claim(1)])) == Settled([1])
    assert shard.send("c") == Sent(3, 1, START_MS)
    shard.after(31_000)
    assert shard.receive(token=2) == ["c"]
    assert shard.do(Ack("q", [claim(3, token=2)])) == Settled([])
    for prefix in (b"c", b"r", b"e"):
        assert not list(shard.store.scan(prefix))


@pytest.mark.parametrize("end", [DeleteQueue("long"), PutQueue("long", QueueSettings(retention_ms=60_000))])
def test_cleanup_of_a_large_queue_does_not_delay_other_timers(shard: Shard, end: Operation) -> None:
    shard.do(PutQueue("long", QueueSettings()))
    for _ in range(100):
        shard.send("a", queue="long")
    shard.now_ms += 60_000
    shard.send("b")
    shard.receive(1)
    shard.do(end)
    shard.now_ms += 31_000
    for _ in range(2):
        shard.entry(encode_item(0, 0, RunTimers(10)))
    assert shard.receive(token=2) == ["b"]


def test_delete_removes_the_queue_and_frees_its_name(shard: Shard) -> None:
    shard.send("a")
    assert shard.do(DeleteQueue("q")) == Done()
    assert shard.send("b") == Refused(refusals.QUEUE_NOT_FOUND)
    shard.do(PutQueue("q", QueueSettings()))
    shard.after(1)
    assert shard.counts() == (0, 0, 0, 0)
    assert not list(shard.store.scan(b"c"))


def test_retention_expires_ready_messages_and_waits_for_leases(shard: Shard) -> None:
    shard.do(PutQueue("q", QueueSettings(retention_ms=60_000)))
    shard.send("a", "b")
    shard.after(50_000)
    shard.receive(1, lease_ms=30_000)
    shard.send("c")
    shard.after(10_000)
    assert shard.browse() == [(1, "leased"), (3, "ready")]
    shard.after(20_000)
    assert shard.browse() == [(3, "ready")]
    shard.after(60_000)
    assert shard.counts() == (0, 0, 0, 0)


def test_cluster_time_never_decreases(shard: Shard) -> None:
    shard.send("a")
    shard.now_ms -= 500_000
    assert shard.send("b") == Sent(2, 1, START_MS)


def test_sends_of_one_entry_share_a_chunk(shard: Shard) -> None:
    block = encode_block([(b"a", b"")])
    shard.entry(*(encode_item(SESSION, 200 + n, Send("q", 1), block) for n in range(5)))
    assert len(list(shard.store.scan(b"c"))) == 1
    assert shard.receive(3) == ["a"] * 3
    assert shard.do(Ack("q", [claim(2)])) == Settled([])
    assert shard.browse() == [(1, "leased"), (3, "leased"), (4, "ready"), (5, "ready")]


@pytest.mark.slow
def test_same_log_gives_the_same_state(shard: Shard) -> None:
    twin = Shard()
    twin.do(PutQueue("q", QueueSettings()))
    for step in range(300):
        for each in (shard, twin):
            chance = random.Random(step)
            each.send(*("x" * chance.randrange(9) for _ in range(chance.randrange(1, 6))))
            each.receive(chance.randrange(1, 9), token=step + 1, lease_ms=1000)
            each.do(Ack("q", [Claim(step + 1, chance.randrange(1, 400), 5)]))
            each.after(chance.randrange(900))
    assert digest_of(shard.store) == digest_of(twin.store)


def test_refusal_codes_are_all_listed() -> None:
    constants = {value for name, value in vars(refusals).items() if name.isupper() and isinstance(value, str)}
    assert constants == refusals.CODES


def test_dead_letters_from_restricts_the_source_queues(shard: Shard) -> None:
    shard.do(PutQueue("dead", QueueSettings(dead_letters_from=["friend"])))
    params = QueueSettings(dead_letter_queue="dead", attempts_max=1)
    assert shard.do(PutQueue("q", params)) == Refused(refusals.DEAD_LETTER_DENIED)
    assert shard.do(PutQueue("friend", params)) == QueuePut(created=True, changed=True)
    shard.do(PutQueue("dead", QueueSettings(dead_letters_from=[])))
    assert shard.do(PutQueue("new", params)) == Refused(refusals.DEAD_LETTER_DENIED)
    later = QueueSettings(dead_letter_queue="dead", attempts_max=2)
    assert shard.do(PutQueue("friend", later)) == QueuePut(created=False, changed=True), "it was let in before"


@pytest.mark.parametrize(
    "settings",
    [
        QueueSettings(tags={"": "x"}),
        QueueSettings(tags={str(number): "" for number in range(51)}),
        QueueSettings(sqs={"Policy": "x" * 13_000}),
        QueueSettings(dead_letters_from=["no name"]),
        QueueSettings(dead_letters_from=["q"] * 101),
        QueueSettings(wait_ms=20_001),
    ],
)
def test_invalid_settings_are_refused(shard: Shard, settings: QueueSettings) -> None:
    assert shard.do(PutQueue("q", settings)) == Refused(refusals.MALFORMED)
