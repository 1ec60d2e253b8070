"""What a leader concludes from responses: commits, its quorum, admissions, promotions and handovers."""

from math import inf

import pytest

from tests.cluster.raft.exact import MOMENT_S, ExactHarness, follower, leader
from trimaran.cluster.raft.handover import Handover
from trimaran.cluster.raft.host import HostStatus
from trimaran.cluster.raft.leader import NotLeaderError
from trimaran.cluster.raft.membership import ChangeRefusedError, encode_membership
from trimaran.cluster.raft.messages import Admit, AppendEntries, SnapshotNeeded, SnapshotProgress, TimeoutNow, Vote
from trimaran.cluster.raft.sync_times import HANDOVER_BACKOFF_S


def with_learner(name="z", members="abc"):
    node = leader(members)
    node.change(node.engine.memberships.latest.with_learner(name, "address"))
    node.connect(name)
    node.tick(*node.acks(members[1:]))
    return node


def successor():
    """Return the leader of term 2, with the uncommitted entry 2 of term 1, and its own entry 3."""
    node = follower()
    node.tick(("b", TimeoutNow(1)))
    node.tick(("b", Vote(2)))
    return node


@pytest.mark.parametrize(("members", "needed"), [("ab", "b"), ("abc", "c"), ("abcd", "bc"), ("abcde", "de")])
def test_commit_and_confirmation_need_exactly_a_majority(members, needed):
    node = leader(members)
    engine = node.engine
    node.tick(propose=("x",))
    node.wait(1)
    for name in needed:
        assert (engine.core.can_commit(), engine.has_quorum, engine.leader_role.confirmed_since()) == (
            False,
            False,
            node.now_s - 1,
        )
        node.deliver(*node.acks(name))
    node.deliver(*node.acks(needed, match_index=0, echo=0.0))
    assert (engine.core.can_commit(), engine.has_quorum, engine.leader_role.confirmed_since()) == (
        True,
        True,
        node.now_s,
    )
    assert node.due_in_s == 0
    node.store.begin()
    engine.commit()
    assert (node.applied, engine.core.can_commit(), node.due_in_s) == ([(3, 1, "x")], False, 0.25)


def test_commit_needs_an_entry_of_the_current_term():
    node = successor()
    for index, commits in ((2, False), (3, True)):
        node.deliver(("b", node.ack(index)))
        assert node.engine.core.can_commit() is commits
        node.tick()
        assert node.engine.has_applied_own_term is bool(node.applied) is commits


def test_leader_that_steps_down_keeps_nothing_of_its_role():
    node = leader()
    engine = node.engine
    node.tick(propose=("x",))
    assert ([engine.leader_role.match_index(name) for name in "abz"], engine.voting.initialized) == ([3, 2, None], True)
    engine.leader_role.transfer()
    node.deliver(*node.acks("b"), *node.acks("c", term=2, match_index=9))
    assert [
        engine.leader_role.match_index("a"),
        engine.leader_role.match_index("b"),
        engine.leader_role.snapshot_percent("b"),
    ] == [None] * 3
    assert (engine.core.can_commit(), engine.leader_role.confirmed_since(), node.due_in_s) == (False, -inf, 2)
    with pytest.raises(NotLeaderError):
        engine.leader_role.propose(b"\0")


def test_ineligible_response_withdraws_the_earlier_ones():
    node = leader("ab")
    node.tick(propose=("x",))
    node.deliver(*node.acks("b"))
    node.wait(1)
    node.deliver(*node.acks("b", is_eligible=False, wall_ms=7))
    assert (node.engine.core.can_commit(), node.engine.has_quorum, node.engine.leader_role.confirmed_since()) == (
        False,
        False,
        -inf,
    )
    assert node.heard[-1] == ("b", 7, 0, True)


@pytest.mark.parametrize(
    ("held", "committed", "waited_s", "admitted"),
    [(3, 3, 0.75, "c"), (2, 3, 0.75, ""), (3, 2, 0.75, ""), (3, 3, 0.5, "")],
    ids=["safe", "entry not held", "entry not committed", "round not over"],
)
def test_admission_needs_the_whole_log_and_a_later_confirmation(held, committed, waited_s, admitted):
    node = leader()
    node.tick(propose=("x",))
    node.tick(("c", node.ack(held, is_eligible=False)))
    node.wait(waited_s)
    node.tick(("b", node.ack(committed)))
    node.tick(("c", node.ack(held, is_eligible=False)))
    assert node.recipients(Admit) == admitted


@pytest.mark.parametrize(
    "fields", [{}, {"term": 2}, {"ok": False}, {"is_eligible": False}, {"match_index": 3}], ids=str
)
def test_ack_needs_a_tick_unless_it_is_plain(fields):
    node = leader()
    assert node.engine.receive_now(*node.acks("b", **fields)[0]) is (not fields)


def test_ack_needs_a_tick_if_other_work_may_be_due():
    silent, leaving, blocked = leader(), leader(), leader(window_messages=1)
    silent.wait(1)
    leaving.engine.leader_role.transfer()
    for text in "xy":
        blocked.tick(propose=(text,))
    new = successor()
    new.tick(("b", new.ack(2)))
    cases = [(silent, "b"), (leaving, "b"), (blocked, "b"), (new, "b"), (follower(), "b"), (with_learner(), "z")]
    assert [node.engine.receive_now(name, node.ack(2)) for node, name in cases] == [False] * 6


def test_allowance_extends_running_timeouts_once():
    node = leader()
    node.stall(0.5)
    node.stall(0.5)
    node.wait(2 - MOMENT_S)
    assert (node.engine.has_quorum, node.engine.syncs.last_us) == (True, 500_001)
    node.wait(MOMENT_S)
    assert not node.engine.has_quorum


def test_allowance_is_not_renewed_by_reports_of_the_same_commit():
    node = leader()
    for allowance_s in (1, 1, 0):
        node.tick(*node.acks("b", commit_us=500_000))
        assert node.engine.leader_role.allowance.seconds == allowance_s
        node.wait(6)


@pytest.mark.parametrize(("age_s", "outcome"), [(2 - MOMENT_S, "ab"), (2, "no_majority_left")])
def test_removal_counts_the_voters_that_responded_within_the_timeout_and_allowance(age_s, outcome):
    node = leader()
    node.tick(*node.acks("b", commit_us=500_000))
    node.wait(age_s)
    try:
        node.change(node.engine.memberships.latest.without("c"))
        found = "".join(node.engine.memberships.latest.voters)
    except ChangeRefusedError as error:
        found = error.code
    assert found == outcome


def test_removed_voter_neither_confirms_nor_commits():
    node = leader()
    node.wait(0.5)
    node.tick(propose=("x",))
    node.deliver(*node.acks("c"))
    node.change(node.engine.memberships.latest.without("c"))
    assert (node.engine.leader_role.confirmed_since(), node.engine.core.can_commit()) == (node.now_s - 0.5, False)


@pytest.mark.parametrize("obstacle", ["", "other shard", "eight voters", "disconnected", "ineligible", "handover"])
def test_promotion_happens_unless_there_is_an_obstacle(obstacle):
    name = "z.1.2" if obstacle == "other shard" else "z"
    node = with_learner(name, "abcdefgh" if obstacle == "eight voters" else "abcdefg")
    node.deliver(*node.acks([name]), *node.acks([name], is_eligible=obstacle != "ineligible"))
    if obstacle == "disconnected":
        node.disconnect(name)
    if obstacle == "handover":
        node.engine.leader_role.transfer()
    node.tick()
    assert (name in node.engine.memberships.latest.voters) is (not obstacle)


def test_snapshot_sources_are_ordered_and_only_current_progress_counts():
    node = leader("abcde")
    node.status = HostStatus(full_replicas=frozenset("b"), is_low_on_space=True)
    node.tick()
    node.connect("e")
    node.tick(*node.acks("e", ok=False, match_index=0, next_index=2))
    assert node.got(SnapshotNeeded) == [SnapshotNeeded(1, 2, 2, ["c", "d", "b", "a"])]
    node.tick(("e", SnapshotProgress(1, 2, 40, 0)), ("e", SnapshotProgress(0, 2, 50, 0)))
    assert node.engine.leader_role.snapshot_percent("e") == 40


def test_compaction_retains_the_log_for_backups():
    node = leader()
    node.status = HostStatus(backup_floors=[2], is_low_on_space=True)
    node.tick()
    assert node.engine.journal.first_index == 2


def test_heartbeats_are_sent_only_when_due():
    node = leader()
    node.tick()
    assert node.sent == []
    node.time_out()
    assert node.recipients(AppendEntries) == "bc"


@pytest.mark.parametrize(("to", "age_s", "starts"), [("b", 0.5, True), ("b", 0.625, False), (None, 0, False)])
def test_balancing_between_slow_disks_needs_a_recent_response(to, age_s, starts):
    node = leader()
    node.tick(*node.acks("b", is_slow=True))
    node.engine.syncs.slow_s = 0.5
    node.wait(age_s)
    node.engine.leader_role.transfer(to, cause="balance")
    assert node.engine.leader_role.may_propose is not starts


def test_sole_voter_confirms_itself_and_never_hands_over():
    node = ExactHarness("a")
    assert node.engine.journal.durable_index == 1
    node.time_out()
    node.tick()
    node.engine.leader_role.transfer()
    assert (node.engine.leader_role.may_propose, node.engine.leader_role.confirmed_since()) == (True, node.now_s)


def test_handover_skips_an_ineligible_target_and_ends_after_the_timeout_and_allowance():
    node = leader()
    node.tick(*node.acks("c", is_eligible=False, commit_us=500_000))
    node.engine.leader_role.transfer("c")
    for waited_s, has_ended in ((2, False), (MOMENT_S, True)):
        node.wait(waited_s)
        node.tick(*node.acks("b"))
        assert (node.got(TimeoutNow), node.engine.leader_role.may_propose) == ([], has_ended)


def test_handover_chooses_the_named_target_once_it_holds_the_log():
    handover = Handover()
    handover.start("b", 5)
    assert [handover.choose_target({"b": held, "c": 9}, 9, 0, ()) for held in (8, 9, 9)] == [None, "b", None]
    assert (handover.is_active, handover.is_new) == (True, False)


@pytest.mark.parametrize(
    "obstacle", ["", "full_replicas", "damaged_replicas", "silent", "behind", "too slow", "handover"]
)
def test_slow_leader_hands_over_only_to_a_suitable_follower(obstacle):
    node = leader()
    node.connect("b")
    commit_us = 125_000 if obstacle == "too slow" else 1
    node.tick(*node.acks("b", commit_us=commit_us, match_index=1 if obstacle == "behind" else 2))
    node.engine.syncs.slow_s = 0.5
    if obstacle in ("full_replicas", "damaged_replicas"):
        node.status = HostStatus(**{obstacle: frozenset("b")})
    if obstacle == "handover":  # it only postpones the attempt
        node.engine.leader_role.transfer()
        node.wait(2)
        node.tick(*node.acks("b", commit_us=1))
    node.wait(1 if obstacle == "silent" else 0)
    node.tick(*node.acks("c"))
    assert node.engine.leader_role.handovers["slow_disk"] == (obstacle in ("", "handover"))


def test_slow_leader_tries_again_after_the_backoff():
    node = leader()
    node.engine.syncs.slow_s = 0.5
    for waited_s, attempts in ((0, 1), (2, 1), (HANDOVER_BACKOFF_S - 3, 1), (1, 2)):
        node.wait(waited_s)
        node.tick(*node.acks("b", commit_us=1))
        assert node.engine.leader_role.handovers == {"slow_disk": attempts}


def test_reelected_leader_counts_no_response_of_its_earlier_term():
    node = leader("abcd")
    node.tick(propose=("x", "y"))
    node.tick(*node.acks("d"))
    removal = encode_membership(node.engine.memberships.latest.without("d"))
    node.tick(("b", AppendEntries(2, 2, 1, [(2, removal)], 3, 0, 0.0)), ("b", TimeoutNow(2)))
    node.tick(("b", Vote(3)))
    assert (node.engine.leader_role.match_index("a"), node.engine.core.can_commit()) == (4, False)


def test_leader_reports_its_name_as_a_plain_string():
    assert type(leader().engine.core.leader) is str
