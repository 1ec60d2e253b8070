"""Who may be elected, by whom, and when: one engine's answers, case by case."""

from __future__ import annotations

import pytest

from tests.cluster.raft.harness import EngineHarness
from tests.storage.harness import install, snapshot_chunks
from trimaran.cluster.raft.messages import AckReminder, Admit, PreVote, PreVoteResponse, RequestVote, TimeoutNow, Vote
from trimaran.cluster.raft.tuning import Tuning

START = (1, 0)
TUNING = Tuning()


def settled(members: str = "abc") -> EngineHarness:
    """A born replica with an entry of term 1 at index 2, in term 1, long after its start, that hears nobody."""
    first = EngineHarness(members)
    first.connect("b", "c")
    first.tick(("b", first.append(START, (1, "x"), term=1)))
    first.store.begin()
    first.engine._trust.admitted()
    first.store.commit()
    harness = EngineHarness(members, store=first.store.crashed())
    harness.connect(*members[1:], initialized=True)
    harness.wait(TUNING.election_min_s)
    return harness


def grants_pre_vote(harness: EngineHarness, *, term: int = 2, last: tuple[int, int] = (2, 1), node: str = "b") -> bool:
    harness.tick((node, PreVote(term, *last, 5)))
    (answer,) = harness.got(PreVoteResponse, node)
    assert answer.round == 5
    return answer.granted


def votes(
    harness: EngineHarness, *, term: int = 2, last: tuple[int, int] = (2, 1), node: str = "b", forced: bool = False
) -> bool:
    harness.tick((node, RequestVote(term, *last, forced)))
    return [vote.term for vote in harness.got(Vote, node)] == [term]


LOGS = [((2, 1), True), ((9, 1), True), ((2, 2), True), ((1, 0), False), ((1, 1), False), ((99, 0), False)]


@pytest.mark.parametrize(("last", "granted"), LOGS)
def test_only_who_has_everything_is_helped(last: tuple[int, int], granted: bool) -> None:
    assert grants_pre_vote(settled(), last=last) is granted
    assert votes(settled(), last=last) is granted


def test_who_has_dropped_a_torn_write_lets_those_go_first_who_have_more() -> None:
    store = settled().store.crashed()
    usual = EngineHarness(store=store.crashed())
    store.was_torn = True
    torn = EngineHarness(store=store)
    due_s = torn.engine.next_wakeup()
    assert due_s - usual.engine.next_wakeup() == pytest.approx(TUNING.torn_write_delay_s)
    torn.connect("b", "c", initialized=True)
    torn.wait(TUNING.election_min_s)
    assert not grants_pre_vote(torn, last=(2, 1))
    assert grants_pre_vote(torn, last=(3, 1))
    torn.now_s = due_s
    assert grants_pre_vote(torn, last=(2, 1))


def test_no_pre_vote_for_a_term_that_has_begun() -> None:
    assert not grants_pre_vote(settled(), term=1)


def test_a_pre_vote_promises_nothing() -> None:
    harness = settled()
    assert grants_pre_vote(harness, node="b")
    assert harness.engine.current_term == 1
    assert grants_pre_vote(harness, node="c")


def test_one_vote_in_a_term_also_after_a_restart() -> None:
    harness = settled()
    assert votes(harness, node="b")
    assert not votes(harness, node="c")
    again = EngineHarness(store=harness.store.crashed())
    again.connect("b", "c", initialized=True)
    again.wait(TUNING.election_min_s)
    assert not votes(again, node="c")
    assert votes(again, node="c", term=3)


def test_nobody_is_helped_while_the_leader_is_heard_unless_it_wants_it() -> None:
    harness = settled()
    harness.tick(("c", harness.append((2, 1), term=1)))
    assert not grants_pre_vote(harness)
    assert not votes(harness)
    assert harness.engine.current_term == 1, "nor is the term taken over"
    harness.wait(TUNING.election_min_s)
    assert grants_pre_vote(harness), "it has been silent for too long"
    harness.tick(("c", harness.append((2, 1), term=1)))
    assert votes(harness, forced=True)


def test_whoever_lost_its_connection_to_the_leader_helps_at_once() -> None:
    harness = settled()
    harness.tick(("c", harness.append((2, 1), term=1)))
    harness.engine.disconnected("c")
    assert grants_pre_vote(harness)


def test_a_leader_helps_nobody() -> None:
    harness = EngineHarness()
    harness.lead()
    assert not grants_pre_vote(harness, last=(9, 9))
    assert not votes(harness, last=(9, 9))
    assert harness.engine.is_leader


def test_nobody_is_helped_in_the_first_moments_after_a_restart() -> None:
    again = EngineHarness(store=settled().store.crashed())
    again.connect("b", "c", initialized=True)
    assert not grants_pre_vote(again)
    assert not votes(again)
    again.wait(TUNING.election_min_s)
    assert votes(again)


def test_of_two_that_ask_each_other_only_one_is_helped() -> None:
    for peer, granted in (("b", True), ("0", False)):
        harness = EngineHarness(f"a{peer}c")
        harness.connect(peer, "c")
        harness.wait(0.06)
        harness.tick()
        assert harness.got(PreVote), "it is asking itself"
        harness.tick((peer, PreVote(1, 1, 0, 5)))
        assert harness.got(PreVoteResponse)[0].granted is granted


def asking(members: str = "abcde") -> tuple[EngineHarness, PreVote]:
    harness = settled(members)
    harness.wait(1.0)
    harness.tick()
    return harness, harness.got(PreVote)[0]


def test_pre_votes_of_an_earlier_round_do_not_count() -> None:
    harness, question = asking("abc")
    harness.wait(1.0)
    harness.tick()
    assert harness.got(PreVote)[0].round == question.round + 1
    harness.tick(("b", PreVoteResponse(1, question.round, True)))
    assert harness.engine.current_term == 1
    harness.tick(("b", PreVoteResponse(1, question.round + 1, True)))
    assert harness.engine.current_term == 2


def test_a_vote_counts_once() -> None:
    harness, question = asking()
    harness.tick(*((node, PreVoteResponse(1, question.round, True)) for node in "bc"))
    assert len(harness.got(RequestVote)) == 4
    harness.tick(("b", Vote(2)), ("b", Vote(2)), ("b", Vote(2)))
    assert not harness.engine.is_leader
    harness.tick(("c", Vote(1)))
    assert not harness.engine.is_leader
    harness.tick(("c", Vote(2)))
    assert harness.engine.is_leader


def test_a_refusal_tells_the_term() -> None:
    harness, question = asking()
    harness.tick(("b", PreVoteResponse(7, question.round, False)))
    assert harness.engine.current_term == 7


def test_only_the_leader_can_ask_for_a_campaign_and_gets_it_without_pre_votes() -> None:
    harness = settled()
    harness.tick(("c", harness.append((2, 1), term=1)))
    harness.tick(("b", TimeoutNow(1)))
    assert harness.got(RequestVote) == []
    harness.tick(("c", TimeoutNow(1)))
    assert [request.forced for request in harness.got(RequestVote)] == [True, True]


# --- unborn -----------------------------------------------------------------------------------------------------------


def test_an_unborn_replica_helps_only_to_found_a_cluster() -> None:
    early = EngineHarness()
    early.connect("b")
    assert not grants_pre_vote(early, last=(1, 0)), "c may know of data"
    assert not votes(early, last=(1, 0))
    early.connect("c")
    assert grants_pre_vote(early, last=(1, 0))
    assert votes(early, last=(1, 0))
    assert not early.engine.initialized
    early.engine.disconnected("c")
    assert votes(early, last=(1, 0), term=3), "it has promised, and remembers: it needs nobody's leave any more"


def test_a_wiped_replica_that_has_met_a_born_one_helps_nobody() -> None:
    wiped = EngineHarness()
    wiped.connect("b", initialized=True)
    wiped.engine.disconnected("b")
    wiped.connect("b", "c")
    assert not grants_pre_vote(wiped, last=(9, 9)), "there is data somewhere"
    assert not votes(wiped, last=(9, 9))
    assert not votes(wiped, last=(9, 9), forced=True)


def test_a_wiped_replica_that_was_sent_entries_helps_nobody_after_a_restart_either() -> None:
    wiped = EngineHarness()
    wiped.tick(("b", wiped.append(START, (1, "x"), term=1)))
    again = EngineHarness(store=wiped.store.crashed())
    again.connect("b", "c")
    assert not grants_pre_vote(again, last=(9, 9))


def test_a_founder_is_born_by_the_first_entry() -> None:
    harness = EngineHarness()
    harness.connect("b", "c")
    assert votes(harness, term=1, last=(1, 0))
    assert not harness.engine.initialized
    harness.tick(("b", harness.append(START, (1, ""), term=1)))
    assert harness.engine.initialized


def test_a_founder_is_born_by_another_replicas_state() -> None:
    harness = EngineHarness()
    harness.connect("b", "c")
    assert votes(harness, term=1, last=(1, 0))
    source = settled()
    source.tick(("b", source.append((2, 1), term=1, commit=2)))
    copy = source.store.start_snapshot()
    install(harness.store, snapshot_chunks(copy), copy.applied)
    again = EngineHarness(store=harness.store.crashed())
    assert again.engine.initialized


def test_a_welcomed_replica_waits_before_it_votes() -> None:
    harness = EngineHarness()
    harness.connect("b", "c", initialized=True)
    harness.tick(("b", harness.append(START, (1, "x"), term=1)))
    harness.tick(("c", Admit(1)))
    assert not harness.engine.initialized, "only the leader can tell"
    harness.tick(("b", Admit(1)))
    assert harness.engine.initialized
    harness.engine.disconnected("b")
    harness.wait(TUNING.election_max_s - 0.1)
    assert not votes(harness)
    harness.wait(0.1)
    assert votes(harness)


@pytest.mark.parametrize(
    ("reminder", "is_lost"),
    [
        (AckReminder(1, 2, 1), False),
        (AckReminder(1, 2, None), False),
        (AckReminder(1, 3, 1), True),
        (AckReminder(1, 3, None), True),
        (AckReminder(2, 2, 2), True),  # the entry that was replaced is back, and the term before
        (AckReminder(0, 3, 0), False),  # a later leader may have taken it back
    ],
)
def test_who_lacks_what_it_has_acknowledged_votes_no_more(reminder: AckReminder, is_lost: bool) -> None:
    harness = settled()
    harness.tick(("b", reminder))
    assert EngineHarness(store=harness.store.crashed()).engine.is_lost is is_lost
    assert votes(harness, term=3, forced=True) is not is_lost


def test_a_leader_remembers_what_was_acknowledged_over_any_number_of_connections() -> None:
    harness = EngineHarness()
    harness.lead()
    harness.tick(propose=("not acknowledged",))
    harness.connect("b", "b")
    assert harness.got(AckReminder, "b") == [AckReminder(1, 2, 1)] * 2
