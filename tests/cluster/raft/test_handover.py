"""Handing over, at one engine: to whom, how soon, and what whoever takes over knows."""

from __future__ import annotations

from tests.cluster.raft.harness import EngineHarness
from trimaran.cluster.raft.messages import Admit, TimeoutNow, Vote

MEMBERS = "abcde"


def leading() -> EngineHarness:
    harness = EngineHarness(MEMBERS)
    harness.lead()
    harness.wait(0.01)
    harness.tick(propose=("x",))
    return harness


def answer(harness: EngineHarness, *names: str, index: int | None = None) -> None:
    """These hold the log up to `index`, or all of it."""
    last_index = harness.engine.last_index if index is None else index
    harness.tick(*((name, harness.ack(last_index)) for name in names))


def asked(harness: EngineHarness) -> list[str]:
    return [node for node, message in harness.sent if isinstance(message, TimeoutNow)]


def test_whoever_has_everything_already_is_asked_without_waiting_for_anything_to_arrive() -> None:
    harness = leading()
    answer(harness, *"bcde")
    assert harness.engine.next_wakeup() > harness.now_s
    harness.engine.transfer()
    assert harness.engine.next_wakeup() <= harness.now_s
    harness.tick()
    assert len(asked(harness)) == 1
    assert harness.engine.next_wakeup() > harness.now_s


def test_who_is_to_be_avoided_is_asked_only_if_nobody_else_has_everything() -> None:
    harness = leading()
    harness.engine.last_choice = frozenset("de")
    answer(harness, *"bde")
    harness.engine.transfer()
    harness.tick()
    assert asked(harness) == ["b"]
    harness = leading()
    harness.engine.last_choice = frozenset("de")
    harness.engine.transfer()
    answer(harness, "d")
    assert asked(harness) == ["d"]


def test_who_could_take_over_at_once_is_sound_and_keeps_up() -> None:
    harness = leading()
    harness.engine.ineligible = frozenset("e")
    answer(harness, *"bcde")
    assert harness.engine.handover_candidates == dict.fromkeys("bcd", harness.engine.last_index)
    for _ in range(3):  # d is silent, and c does not come up to where the log was long ago
        harness.wait(0.4)
        harness.tick(propose=("y",))
        answer(harness, "b")
        answer(harness, "c", index=2)
    assert harness.engine.handover_candidates.keys() == {"b"}
    harness.engine.disconnected("b")
    assert harness.engine.handover_candidates == {}


def test_whoever_was_handed_over_to_knows_it() -> None:
    harness = leading()
    assert not harness.engine.was_handover_target, "it was elected by itself"
    harness = EngineHarness("abc")
    harness.connect("b", "c", initialized=True)
    harness.tick(("b", harness.append((1, 0), (1, "x"), term=1)))
    harness.tick(("b", Admit(1)))
    harness.tick(("b", TimeoutNow(1)))
    harness.tick(("b", Vote(2)))
    assert harness.engine.is_leader
    assert harness.engine.was_handover_target


def test_it_is_counted_why_a_leader_hands_over_and_one_that_is_under_way_is_not_begun_again() -> None:
    harness = leading()
    harness.engine.transfer(cause="no_room")
    harness.engine.transfer(cause="damage")
    assert harness.engine.handovers == {"no_room": 1}
    for _ in range(3):
        harness.wait(0.4)
        harness.tick(*((name, harness.ack(1)) for name in MEMBERS[1:]))
    assert harness.engine.may_propose, "it was given up"
    harness.engine.transfer(cause="damage")
    assert harness.engine.handovers == {"no_room": 1, "damage": 1}
