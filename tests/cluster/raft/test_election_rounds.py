"""The election timer, and which pre-votes and votes count in a round."""

from types import SimpleNamespace

import pytest

from tests.cluster.raft.exact import MOMENT_S, TUNING, ExactHarness, eligible_store, follower, leader
from trimaran.cluster.raft.host import HostStatus
from trimaran.cluster.raft.messages import AckReminder, PreVote, PreVoteResponse, RequestVote, TimeoutNow, Vote
from trimaran.cluster.raft.timeouts import Timeouts

GRANT = PreVoteResponse(1, 1, True)


def polling(members="abc"):
    node = follower(members)
    node.time_out()
    return node


def candidate(members="abc"):
    node = polling(members)
    node.tick(("b", GRANT), ("c", GRANT))
    return node


def grants(node):
    node.deliver(("c", PreVote(9, 9, 9, 1)))
    return node.got(PreVoteResponse)[0].granted


@pytest.mark.parametrize(("draw", "expected"), [(min, [12, 10, 0.25, 0.25, 3.25]), (max, [13, 10.125, 0.5, 0.5, 6.5])])
def test_timeouts_have_bounds(draw, expected):
    each = Timeouts(TUNING, SimpleNamespace(uniform=draw))
    each.election_delay_s = 10
    each.allowance.observe(0.5, 0)
    assert [each.election_s(), each.jitter_s(), each.candidacy_s(), each.retry_s(), each.slow_retry_s(2)] == expected


@pytest.mark.parametrize(("members", "was_torn", "due_s"), [("abc", False, 2), ("abc", True, 2.5), ("a", True, 0.125)])
def test_election_after_a_restart_waits_only_if_there_may_be_a_leader(members, was_torn, due_s):
    store = eligible_store()
    store.was_torn = was_torn
    assert ExactHarness(members, store).due_in_s == due_s


def test_election_in_a_new_shard_skips_the_startup_delay():
    node = ExactHarness(store=eligible_store())
    node.engine.elections.skip_startup_delay()
    assert (node.due_in_s, grants(node)) == (0.125, True)


def test_election_follows_the_loss_of_the_leader_only_and_respects_the_delay():
    node = follower()
    node.status = HostStatus(election_delay_s=1)
    node.tick()
    node.disconnect("c")
    assert (node.engine.core.leader, node.due_in_s, node.engine.has_quorum) == ("b", 2, True)
    node.disconnect("b")
    assert (node.engine.core.leader, node.due_in_s, node.engine.has_quorum) == (None, 1.125, False)


def test_election_backoff_is_shortened_by_a_new_peer_only_without_a_leader():
    node = polling()
    node.connect("c")
    assert node.due_in_s == 0.5
    node.disconnect("b")
    node.tick()
    assert (node.sent, node.due_in_s) == ([("c", PreVote(2, 2, 1, 2))], 0.5)
    node.connect("b")
    assert node.due_in_s == 0.125
    node.wait(0.125)
    node.tick()
    assert node.sent == []


@pytest.mark.parametrize(("make", "due_s"), [(follower, 2), (polling, 0.5), (candidate, 2)])
def test_election_timers_exclude_a_slow_commit(make, due_s):
    node = make()
    node.stall(0.5)
    assert node.due_in_s == due_s


@pytest.mark.parametrize("make", [follower, candidate])
def test_election_timers_include_a_fast_commit(make):
    node = make()
    before_s = node.engine.next_wakeup()
    node.stall(1 / 32)
    assert node.engine.next_wakeup() == before_s


def test_leader_stays_live_for_the_allowance_unless_it_is_unreachable():
    node, cut_off = follower(), follower()
    node.stall(0.5)
    node.wait(2 - MOMENT_S)
    assert not grants(node)
    node.wait(MOMENT_S)
    assert grants(node)
    cut_off.stall(0.5)
    cut_off.engine.elections.expire_leader()
    assert grants(cut_off)


@pytest.mark.parametrize(("silent_s", "known"), [(6, "b"), (6 + MOMENT_S, None)])
def test_leader_is_forgotten_after_three_timeouts(silent_s, known):
    node = follower()
    node.wait(silent_s)
    node.tick()
    assert node.engine.core.leader == known


@pytest.mark.parametrize("cause", ["removed", "lost"])
def test_campaign_is_not_forced_on_a_replica_that_may_not_lead(cause):
    node = follower()
    if cause == "removed":
        node.engine.enrollment.mark_removed()
    else:
        node.deliver(("b", AckReminder(1, 3, 1)))
    node.tick(("b", TimeoutNow(1)))
    assert (node.sent, node.engine.core.current_term, node.due_in_s) == ([], 1, 0.5)


def test_forced_campaign_needs_the_current_term_and_survives_a_heartbeat():
    node = follower()
    node.tick(("b", TimeoutNow(0)), ("b", TimeoutNow(2)))
    assert (node.sent, node.engine.core.current_term) == ([], 1)
    node.deliver(("b", TimeoutNow(1)), ("b", node.append((2, 1), term=1)))
    assert node.due_in_s == 0
    node.tick()
    assert (node.got(RequestVote), node.engine.core.is_leader) == ([RequestVote(2, 2, 1, True)] * 2, False)


def test_forced_campaign_is_cancelled_by_a_newer_leader():
    node = follower()
    node.tick(("b", TimeoutNow(1)), ("c", node.append((2, 1), term=2)))
    assert (node.engine.core.leader, node.due_in_s) == ("c", 2)


def test_pre_vote_round_ends_with_a_heartbeat():
    node = polling()
    node.tick(("b", node.append((2, 1), term=1)), ("c", GRANT))
    node.time_out()
    assert node.engine.elections.steps == {"asked": 2}


def test_pre_vote_round_ends_with_a_grant_to_a_better_candidate():
    node = polling()
    node.wait(0.25)
    assert grants(node)
    node.tick(("b", GRANT))
    assert (node.sent, node.due_in_s) == ([], 0.5)


def test_pre_vote_is_not_requested_from_a_non_voter():
    node = polling()
    node.connect("z")
    assert node.deliver(("z", PreVote(2, 1, 0, 7))) == [("z", PreVoteResponse(1, 7, False))]
    node.time_out()
    assert node.recipients(PreVote) == "bc"


@pytest.mark.parametrize(("make", "expected"), [(leader, (1, "a")), (follower, (5, None))])
def test_pre_vote_response_with_a_higher_term_deposes_no_leader(make, expected):
    node = make()
    node.tick(("c", PreVoteResponse(5, 1, False)))
    assert (node.engine.core.current_term, node.engine.core.leader) == expected


@pytest.mark.parametrize("waited_s", [0, 1])
@pytest.mark.parametrize(("voter", "term"), [("b", 1), ("b", 3), ("z", 2)], ids=["older", "newer", "non-voter"])
def test_vote_of_another_term_or_a_non_voter_has_no_effect(voter, term, waited_s):
    node = candidate()
    node.connect("z")
    node.wait(waited_s)
    assert node.deliver((voter, Vote(term))) == []
    assert (node.engine.core.is_leader, node.engine.core.current_term) == (False, 2)


@pytest.mark.parametrize("waited_s", [0, 1])
def test_vote_has_no_effect_once_another_candidate_has_won(waited_s):
    node = candidate()
    node.tick(("c", node.append((2, 1), term=2)))
    node.wait(waited_s)
    assert (node.deliver(("b", Vote(2))), node.engine.core.leader) == ([], "c")


def test_vote_counts_until_the_round_ends_and_reports_a_slow_disk():
    node = candidate()
    node.wait(0.5)
    node.tick(("b", Vote(2, 0, 500_000)))
    assert node.engine.elections.steps == {"asked": 1, "campaigned": 1, "won": 1}
    node.wait(1.5)
    assert (node.engine.core.leader, node.engine.leader_role.allowance.seconds, node.engine.has_quorum) == (
        "a",
        1,
        True,
    )


def test_campaign_inherits_no_votes_or_pre_votes():
    node = candidate("abcde")
    node.time_out()
    node.tick(("b", Vote(2)), ("b", Vote(2, 1)), *((name, PreVoteResponse(2, 2, True)) for name in "bc"))
    assert node.due_in_s == 0.5
    node.time_out()
    assert node.engine.core.current_term == 2
    node.tick(*((name, PreVoteResponse(2, 3, True)) for name in "bc"))
    assert node.got(RequestVote) == [RequestVote(3, 2, 1, False, 0)] * 4
    node.tick(("c", Vote(3)))
    assert not node.engine.core.is_leader


def test_vote_restarts_the_election_timer_also_when_it_is_repeated():
    node = candidate()
    node.tick(("c", RequestVote(3, 2, 1, False, 4)))
    assert (node.sent, node.due_in_s) == ([("c", Vote(3, 4))], 2)
    node.time_out()
    node.tick(("c", RequestVote(3, 2, 1, False, 5)), ("b", PreVoteResponse(3, 2, True)))
    assert (node.sent, node.due_in_s) == ([("c", Vote(3, 5, 1))], 2)
    node.time_out()
    assert (node.engine.core.current_term, grants(node)) == (3, True)
    assert node.deliver(("c", RequestVote(2, 2, 1, False)), ("c", RequestVote(4, 1, 0, False))) == []


def test_vote_of_a_term_before_the_last_entry_is_void_after_a_restart():
    store = candidate().store
    store.begin()
    store.append(3, 5, b"\1")
    store.commit()
    node = ExactHarness(store=store.crashed())
    assert node.engine.core.current_term == 5
    assert node.deliver(("c", RequestVote(5, 3, 5, True))) == [("c", Vote(5))]
