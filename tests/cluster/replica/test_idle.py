"""What replicas say to one another while nothing happens: it is taken between ticks, and no transaction is opened."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import msgspec
import pytest

import trimaran.cluster.leader.reads
from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from tests.cluster.raft.harness import EngineHarness
from trimaran.cluster.network.wire import LocalReadRequest
from trimaran.cluster.raft.messages import AppendEntries, AppendResponse, Digest, Message, PreVote
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.scrub import ScrubSettings
from trimaran.storage.block import encode_block
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.messages import Browse, MessageList
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.settings import QueueSettings

HEARTBEAT_S, SILENCE_S = Tuning().heartbeat_s, Tuning().election_min_s


def but(message: AppendEntries | AppendResponse, **changes: object) -> Message:
    return msgspec.structs.replace(message, **changes)


# --- who follows ------------------------------------------------------------------------------------------------------


def following() -> EngineHarness:
    """An engine that follows b in term 1, and has applied its entry 2."""
    harness = EngineHarness()
    harness.connect("b", "c")
    harness.tick(("b", harness.append((1, 0), (1, "x"), term=1, commit=2)))
    harness.tick()
    assert (harness.engine.leader, harness.engine.applied_index, harness.engine.durable_index) == ("b", 2, 2)
    harness.sent.clear()
    return harness


def heartbeat(harness: EngineHarness) -> AppendEntries:
    return harness.append((2, 1), term=1, commit=2)


def test_a_heartbeat_is_answered_between_ticks_and_puts_the_election_off() -> None:
    harness = following()
    for _ in range(100):
        harness.wait(HEARTBEAT_S)
        assert harness.engine.receive_now("b", heartbeat(harness))
        assert harness.engine.next_wakeup() >= harness.now_s + SILENCE_S
    answers = harness.got(AppendResponse, "b")
    assert len(answers) == 100
    assert all((answer.ok, answer.term, answer.match_index) == (True, 1, 2) for answer in answers)


def test_a_heartbeat_that_commits_something_has_a_tick_apply_it() -> None:
    harness = following()
    harness.tick(("b", harness.append((2, 1), (1, "y"), term=1, commit=2)))
    assert harness.engine.receive_now("b", harness.append((3, 1), term=1, commit=3))
    assert harness.engine.next_wakeup() <= harness.now_s
    harness.tick()
    assert harness.applied[-1] == (3, 1, "y")
    assert harness.engine.next_wakeup() > harness.now_s


def forget_the_leader(harness: EngineHarness) -> None:
    harness.engine.disconnected("b")
    harness.connect("b")


NOT_TO_A_FOLLOWER: dict[str, tuple[Callable[[EngineHarness], object], str, Callable[[AppendEntries], Message]]] = {
    "of another": (lambda harness: None, "c", lambda beat: beat),
    "of a leader to follow first": (forget_the_leader, "b", lambda beat: beat),
    "of a later term": (lambda harness: None, "b", lambda beat: but(beat, term=2)),
    "of an earlier term": (lambda harness: None, "b", lambda beat: but(beat, term=0)),
    "with an entry": (lambda harness: None, "b", lambda beat: but(beat, entries=[(1, b"\x01")])),
    "of a journal that goes on": (lambda harness: None, "b", lambda beat: but(beat, prev_index=3)),
    "of a journal that ends before": (lambda harness: None, "b", lambda beat: but(beat, prev_index=1, prev_term=1)),
    "of another journal": (lambda harness: None, "b", lambda beat: but(beat, prev_term=0)),
    "after long silence": (lambda harness: harness.wait(SILENCE_S), "b", lambda beat: beat),
    "beside what is to be saved": (lambda harness: harness.engine.mark_removed(), "b", lambda beat: beat),
    "of another kind": (lambda harness: None, "b", lambda beat: PreVote(2, 2, 1, 1)),
}


@pytest.mark.parametrize(("prepare", "node", "change"), NOT_TO_A_FOLLOWER.values(), ids=NOT_TO_A_FOLLOWER)
def test_a_follower_leaves_all_else_to_the_tick(
    prepare: Callable[[EngineHarness], object], node: str, change: Callable[[AppendEntries], Message]
) -> None:
    harness = following()
    prepare(harness)
    harness.sent.clear()
    assert not harness.engine.receive_now(node, change(heartbeat(harness)))
    assert harness.sent == []


def test_an_answer_that_comes_late_is_nothing_to_a_follower() -> None:
    harness = following()
    assert not harness.engine.receive_now("b", harness.ack(2))


def test_a_heartbeat_has_nothing_read_from_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever reads may meet damage, which is dealt with in ticks."""
    harness = EngineHarness(store=following().store.crashed())  # nothing of its journal is in memory
    harness.connect("b", "c")
    harness.tick(("b", heartbeat(harness)))
    monkeypatch.setattr(MemoryStore, "get_entry", lambda store, index: pytest.fail(f"entry {index} is read"))
    assert harness.engine.receive_now("b", heartbeat(harness))


def test_nothing_is_acknowledged_between_ticks_that_is_not_durable() -> None:
    harness = following()
    harness.tick(("b", harness.append((2, 1), (1, "y"), term=1, commit=2)), sync=False)
    assert not harness.engine.receive_now("b", harness.append((3, 1), term=1, commit=2))
    harness.engine.synced()
    assert harness.engine.receive_now("b", harness.append((3, 1), term=1, commit=2))


# --- who leads --------------------------------------------------------------------------------------------------------


def leading(members: str = "abc", tuning: Tuning | None = None) -> EngineHarness:
    harness = EngineHarness(members, tuning=tuning)
    harness.lead()
    harness.sent.clear()
    return harness


def test_an_answer_is_taken_between_ticks_and_confirms_the_leader() -> None:
    harness = leading()
    for _ in range(100):
        harness.wait(HEARTBEAT_S)
        assert harness.engine.receive_now("b", harness.ack(harness.engine.last_index))
        assert harness.engine.confirmed_since() == harness.now_s
        assert harness.engine.has_quorum
    assert harness.heard[-1][0] == "b"
    assert harness.sent == []
    harness.tick()
    assert harness.engine.is_leader


def test_an_answer_that_completes_a_majority_has_a_tick_commit() -> None:
    harness = leading("abcde")
    harness.tick(propose=("x",))
    index = harness.engine.last_index
    assert harness.engine.receive_now("b", harness.ack(index))
    assert harness.engine.next_wakeup() > harness.now_s, "two of five"
    assert harness.engine.receive_now("c", harness.ack(index))
    assert harness.engine.next_wakeup() <= harness.now_s
    harness.tick()
    assert harness.engine.applied_index == index
    assert harness.engine.receive_now("d", harness.ack(index))
    assert harness.engine.next_wakeup() > harness.now_s, "it is committed already"
    assert harness.engine.match_index("d") == index


def add_a_learner(harness: EngineHarness) -> None:
    harness.connect("d")
    harness.store.begin()
    index = harness.engine.change_membership(harness.engine.membership.with_learner("d", "d:1"))
    harness.store.commit()
    harness.engine.synced()
    harness.tick(("b", harness.ack(index)), ("c", harness.ack(index)))
    assert harness.engine.receive_now("b", harness.ack(index))


def send_more_than_fits(harness: EngineHarness) -> None:
    harness.tick(propose=("x",))
    harness.tick(propose=("y",))
    harness.wait(HEARTBEAT_S)


NOT_TO_A_LEADER: dict[str, tuple[Callable[[EngineHarness], object], str, Callable[[AppendResponse], Message]]] = {
    "of a stranger": (lambda harness: harness.connect("x"), "x", lambda answer: answer),
    "of a learner": (add_a_learner, "d", lambda answer: answer),
    "of a later term": (lambda harness: None, "b", lambda answer: but(answer, term=answer.term + 1)),
    "of an earlier term": (lambda harness: None, "b", lambda answer: but(answer, term=answer.term - 1)),
    "that refuses": (lambda harness: None, "b", lambda answer: but(answer, ok=False)),
    "of one whose word does not count": (lambda harness: None, "b", lambda answer: but(answer, trusted=False)),
    "about more than there is": (lambda harness: None, "b", lambda answer: but(answer, match_index=9)),
    "of one who lacks more": (send_more_than_fits, "b", lambda answer: answer),
    "while handing over": (lambda harness: harness.engine.transfer("c"), "b", lambda answer: answer),
    "after long silence": (lambda harness: harness.wait(SILENCE_S), "b", lambda answer: answer),
}


@pytest.mark.parametrize(("prepare", "node", "change"), NOT_TO_A_LEADER.values(), ids=NOT_TO_A_LEADER)
def test_a_leader_leaves_all_else_to_the_tick(
    prepare: Callable[[EngineHarness], object], node: str, change: Callable[[AppendResponse], Message]
) -> None:
    harness = leading(tuning=Tuning(window_messages=1))
    answer = harness.ack(harness.engine.last_index)
    prepare(harness)
    heard = len(harness.heard)
    assert not harness.engine.receive_now(node, change(answer))
    assert len(harness.heard) == heard


def test_the_answers_that_make_a_leader_serve_have_a_tick() -> None:
    """Without them it serves nobody, and whoever waits for it is told when it does."""
    harness = leading("ab")
    forgetful, remembers = harness.ack(harness.engine.last_index, trusted=False), harness.ack(harness.engine.last_index)
    harness.tick(("b", forgetful))
    assert not harness.engine.receive_now("b", remembers)
    harness.tick(("b", remembers))
    assert harness.engine.receive_now("b", remembers)


# --- whole replicas ---------------------------------------------------------------------------------------------------


class Lazy(MemoryCluster):
    """A trio whose replicas tick when they must, as their processes have them do. `ticks` counts."""

    def __init__(self, scrub: ScrubSettings | None = None) -> None:
        super().__init__(scrub=scrub or ScrubSettings(interval_ms=0))
        self.ticks: Counter[str] = Counter()
        self.beats = 0
        self._poked: set[str] = set()
        self.start()
        self._poked.update(self.names)
        self.run(1.0)

    def _tick(self, name: str) -> None:
        if name in self._poked or self.replicas[name].next_wakeup() <= self.now_s:
            self._poked.discard(name)
            self.ticks[name] += 1
            before = len(self._mail)
            super()._tick(name)
            self.beats += any(
                type(mail[2]) is AppendEntries and not mail[2].entries for mail in list(self._mail)[before:]
            )

    def _deliver(self) -> None:
        waiting = {name: len(replica._inbox) for name, replica in self.replicas.items()}
        super()._deliver()
        self._poked.update(name for name, replica in self.replicas.items() if len(replica._inbox) > waiting[name])

    def ask(self, operation: Operation, block: bytes = b"") -> int:
        self._poked.add(self.leader)
        return super().ask(operation, block)

    def forget_ticks(self) -> None:
        self.ticks.clear()
        self.beats = 0

    @property
    def followers(self) -> list[str]:
        return [name for name in self.names if name != self.leader]


def test_who_has_nothing_to_do_opens_no_transaction() -> None:
    trio = Lazy()
    trio.forget_ticks()
    trio.run(10.0)
    assert all(trio.ticks[name] == 0 for name in trio.followers)
    assert trio.ticks[trio.leader] == trio.beats, "an answer has no tick"
    assert trio.beats >= 10.0 // (HEARTBEAT_S + STEP_S) - 1


def test_an_entry_has_two_ticks_of_each() -> None:
    """One to hold it, one to apply it. The leader's second comes with the first answer, the last answer has none."""
    trio = Lazy()
    trio.do(PutQueue("q", QueueSettings()))
    trio.run(1.0)
    trio.forget_ticks()
    assert isinstance(trio.do(Send("q", 1), encode_block([(b"x", b"")])), Sent)
    trio.run(1.0)
    assert [trio.ticks[name] for name in trio.followers] == [2, 2]
    assert trio.ticks[trio.leader] - trio.beats == 2


def test_a_read_is_answered_as_soon_as_a_majority_has_confirmed_the_leader() -> None:
    trio = Lazy()
    trio.do(PutQueue("q", QueueSettings()))
    trio.run(1.0)
    for _ in range(10):
        trio.run(0.02)
        trio.forget_ticks()
        trio.now_s += 0.001
        seq = trio.ask(GetQueue("q"))
        trio.run(0.02)
        assert isinstance(trio.answer(seq), QueueInfo), "in the same step, which is shorter than a heartbeat"
        assert all(trio.ticks[name] == 0 for name in trio.followers)
        assert trio.ticks[trio.leader] == 2


def test_a_read_that_this_tick_has_no_room_for_is_answered_in_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    trio = Lazy()
    trio.do(PutQueue("q", QueueSettings()))
    trio.do(Send("q", 1), encode_block([(b"x", b"")]))
    trio.run(1.0)
    monkeypatch.setattr(trimaran.cluster.leader.reads, "ENTRY_RECEIVE_BYTES_MAX", 0)
    asked = [trio.ask(Browse("q", 0, 1)) for _ in range(2)]
    trio.run(0.02)
    assert all(isinstance(trio.answer(seq), MessageList) for seq in asked)


def test_who_has_nothing_to_do_knows_how_fresh_it_is() -> None:
    trio = Lazy()
    trio.do(PutQueue("q", QueueSettings()))
    trio.run(5.0)
    for name in trio.names:
        told = trio.replicas[name].read_local(LocalReadRequest(9, GetQueue("q")))
        assert told.staleness_ms is not None
        assert told.staleness_ms <= 1000 * (HEARTBEAT_S + STEP_S)


def idle(trio: MemoryCluster) -> tuple[str, str, AppendEntries]:
    """A leader, its follower, and a heartbeat that the follower would take between two ticks."""
    leader = trio.leader
    engine = trio.replicas[leader].engine
    follower = min(set(trio.names) - {leader})
    last_index = engine.last_index
    return (
        leader,
        follower,
        AppendEntries(engine.current_term, last_index, engine.current_term, [], last_index, 0, trio.now_s),
    )


@pytest.mark.parametrize("earlier", ["a message", "a connection"])
def test_what_waits_for_a_tick_is_not_overtaken(earlier: str) -> None:
    trio = Lazy()
    leader, name, beat = idle(trio)
    follower = trio.replicas[name]
    assert follower.receive_now(leader, beat)
    if earlier == "a message":
        assert not follower.receive_now(leader, Digest(1, 1, 1, 0, b""))
        follower.deliver(leader, Digest(1, 1, 1, 0, b""))
    else:
        (other,) = set(trio.names) - {leader, name}
        follower.connected(other, initialized=True)
    assert not follower.receive_now(leader, beat)
    follower.tick()
    assert follower.receive_now(leader, beat)


def test_before_the_clock_is_anchored_there_are_ticks() -> None:
    trio = Lazy()
    leader, name, beat = idle(trio)
    follower = trio.replicas[name]
    follower.clock.anchored = False
    assert not follower.receive_now(leader, beat)
    follower.clock.anchored = True
    assert follower.receive_now(leader, beat)


def test_while_the_store_is_read_beside_the_ticks_they_go_on() -> None:
    trio = Lazy()
    leader, name, beat = idle(trio)
    follower = trio.replicas[name]
    follower.scrub.verify_log()
    assert not follower.receive_now(leader, beat)
    follower.tick()
    assert follower.receive_now(leader, beat)
