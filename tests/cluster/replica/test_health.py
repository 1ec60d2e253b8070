"""When a replica asks for a reset, approves one, or stops for a resync, and what it reports meanwhile."""

import re
from math import inf
from types import SimpleNamespace
from unittest.mock import ANY

import msgspec

from tests.cluster.replica.fakes import ABC, Mail, follower, table
from trimaran.cluster.metrics import PeerMetrics, ProcessMetrics, ReplicaMetrics
from trimaran.cluster.network.wire import MemberReport
from trimaran.cluster.raft.log import BACKLOG_ENTRIES
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.raft.messages import Admit, ResetApproved, ResetRequest
from trimaran.cluster.replica.health import TURN_ROUNDS, Health
from trimaran.cluster.replica.readiness import not_ready_reason, store_state
from trimaran.cluster.replica.reporting import member_reports, shard_metrics
from trimaran.cluster.replica.scrub import ScrubCounters
from trimaran.cluster.replica.staleness import Staleness
from trimaran.cluster.replica.stub import RepairStub
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX


def health_of(engine, cause=None, connected="bc"):
    mail = Mail()
    return Health(engine.name, engine, post=mail, connected=set(connected), cause=cause), mail


@table(
    "changes, cause, approves",
    healthy=({}, None, True),
    damaged=({}, "bad", False),
    polling_for_space=({"needs_old_space": True}, None, False),
    ineligible=({"is_eligible": False}, None, False),
    leaderless=({"leader": None}, None, False),
    log_of_an_old_term=({"has_applied_own_term": False}, None, False),
    entry_not_durable=({"durable_index": 8}, None, False),
)
def test_reset_is_approved_with_the_applied_members_only_by_a_reliable_peer(changes, cause, approves):
    health, mail = health_of(follower(ABC, ABC.without("b"), **changes), cause, "")
    health.after_tick(0, None)
    health.on_reset_request("c", ResetRequest(1, 7, 9, "worn"))
    assert mail == [("c", ResetApproved(3, 7, ABC))] * approves


@table(
    "voters, approvals, expected",
    both_peers=("abc", "bc", True),
    itself=("abc", "ab", False),
    learner=("abc", "bd", False),
    repeated=("abc", "bb", False),
    half=("abcd", "bc", False),
    three_of_five=("abcde", "bcd", True),
)
def test_reset_needs_a_majority_of_other_voters_within_one_round(voters, approvals, expected):
    health, _ = health_of(follower(configured(voters)), "bad")
    for now_s, is_approved in (10, expected), (11, False):
        health.after_tick(now_s, None)
        for node in approvals:
            health.on_reset_approved(node, ResetApproved(3, 1))
        assert (health.is_reset_approved, health.may_resync) == (is_approved, is_approved)


@table("members, steps_down", alone=("a", False), with_a_peer=("ab", True))
def test_damaged_replica_polls_for_its_first_finding_and_gives_up_leadership(members, steps_down):
    health, mail = health_of(engine := follower(configured(members)))
    assert (health.next_s, health.election_delay_s, health.is_reset_approved) == (inf, 0, False)
    health.after_tick(10, "first")
    health.after_tick(10.5, "second")
    assert mail == [(node, ResetRequest(3, 1, 9, "first")) for node in "bc"]
    assert (health.next_s, health.election_delay_s) == (11, 2 * steps_down)
    assert engine.calls == [("transfer", "damage")] * 2 * steps_down


def test_reset_for_space_keeps_its_poll_and_is_no_damage():
    health, mail = health_of(follower(needs_old_space=True), None, "b")
    for now_s in 10, 10.5:
        health.after_tick(now_s, None)
    assert (len(mail), health.next_s, health.cause) == (1, 11, None)


def test_damaged_peer_is_no_handover_target_until_it_disconnects():
    health, _ = health_of(follower(), "own")
    for node in "bc":
        health.on_reset_request(node, ResetRequest(1, 1, 1, "bad"))
    health.disconnected("b")
    assert health.damaged_nodes == {"a": "own", "c": "bad"}


@table(
    "damaged, leader, connected, rounds, expected",
    first_in_line=("bc", "d", "acd", 1, True),
    second_in_line=("ab", "d", "acd", TURN_ROUNDS, False),
    after_its_wait=("ab", "d", "acd", TURN_ROUNDS + 1, True),
    only_damaged_one=("b", "d", "acd", 1, False),
    healthy=("ac", "d", "acd", 1, False),
    damaged_leader=("bc", "c", "acd", 1, False),
    leaderless=("bc", None, "acd", 1, False),
    needed_for_the_quorum=("bc", "d", "cdx", 1, False),
)
def test_resync_without_approval_takes_turns_and_keeps_the_quorum(damaged, leader, connected, rounds, expected):
    engine = follower(configured("abcd"), name="b", leader=leader)
    health, _ = health_of(engine, "bad" if "b" in damaged else None, connected)
    for node in damaged.replace("b", ""):
        health.on_reset_request(node, ResetRequest(1, 1, 1, "bad"))
    for now_s in range(rounds):
        health.after_tick(now_s, None)
    assert health.may_resync is expected


def test_stub_polls_all_members_and_counts_by_the_latest_membership():
    stub = RepairStub("a", "bad", ABC, ScrubCounters(), post=(mail := Mail()), monotonic=lambda: 10)
    stub.tick()
    assert (mail, stub.next_wakeup()) == ([(node, ResetRequest(0, 1, 0, "bad")) for node in "bc"], 11)
    later = configured("abcd", "id")
    for node, members in zip("bbcd", (None, later, configured("abcx", "id"), configured("abcde")), strict=True):
        assert not stub.is_reset_approved
        stub.deliver(node, ResetApproved(3, 1, members))
    assert (stub.is_reset_approved, stub.engine.memberships.known, stub.engine.memberships.version) == (
        True,
        [later],
        1,
    )


def test_stub_accepts_no_work_but_reports_its_damage_and_its_peers():
    stub = RepairStub("a", "bad", ABC.with_learner("d", "d:1"), ScrubCounters(), post=Mail(), monotonic=lambda: 10)
    assert not any(
        [stub.receive_now("b", Admit(1)), stub.requests.submit("g", b""), stub.requests.change_members("g", None)]
    )
    assert (stub.engine.voting.initialized, stub.engine.enrollment.is_removed, stub.requests.due_s) == (
        True,
        False,
        inf,
    )
    for node in "bc":
        stub.connected(node, True)
    stub.disconnected("b")
    stub.engine.enrollment.mark_removed()
    assert (stub.connected_peers, stub.engine.enrollment.is_removed) == ({"c"}, True)
    report = stub.report()
    assert msgspec.structs.astuple(report)[:9] == ("a", None, 0, 0, 0, False, True, ANY, "id")
    assert (report.scrub.ailing, report.store_state, report.level_max) == ({"a": "bad"}, "unusable", LEVEL_MAX)
    assert stub.members() == [*(MemberReport(name, "", True) for name in "abc"), MemberReport("d", "d:1", False)]
    assert stub.measure(ProcessMetrics(), "b").peers == {name: PeerMetrics(name == "b") for name in "bcd"}


INELIGIBLE = {"is_eligible": False}
LOST = INELIGIBLE | {"is_lost": True, "last_index": 1}


@table(
    "changes, reason, state",
    ready=({}, "^None$", "intact"),
    removed=({"is_removed": True}, "was removed", "intact"),
    damaged=({"damage": "bad"}, "is damaged.*: bad", "damaged"),
    failed_snapshot=({"error": "full"}, "^full$", "intact"),
    leaderless=({"leader": None, "error": "full", "initialized_peers": ["b"]}, "^no leader", "intact"),
    reset=(LOST, "reset after damage and is catching up", "empty"),
    new_data_replica=(LOST | {"name": "a.1.1", "leader": None}, "started empty and is waiting", "empty"),
    lost_entries=(LOST | {"last_index": 2}, "or has lost entries", "partial"),
    wiped=(INELIGIBLE | {"leader": None, "initialized_peers": ["b"]}, "keep the data of b", "partial"),
    founder=(INELIGIBLE | {"leader": None, "last_index": 1}, "^no leader", "new"),
    not_admitted=(INELIGIBLE | {"initialized_peers": ["b"]}, "cannot vote", "partial"),
    snapshot=({"is_active": True}, "from a snapshot", "behind"),
    far_behind=({"applied_index": 8}, "catching up$", "behind"),
    behind_a_former_leader=({"applied_index": 8, "leader": None}, "^no leader", "intact"),
    never_caught_up=({"stale_s": 2.5}, "catching up$", "behind"),
)
def test_readiness_names_the_most_important_obstacle(changes, reason, state):
    staleness = Staleness()
    staleness.committed(8, 10)
    staleness.applied(8, 10 + changes.get("stale_s", 2))
    staleness.committed(9 + BACKLOG_ENTRIES, 20)
    engine_changes = {name: value for name, value in changes.items() if name not in ("damage", "stale_s")}
    arguments = follower(**engine_changes), changes.get("damage"), staleness
    assert re.search(reason, str(not_ready_reason(*arguments)))
    assert store_state(*arguments) == state


@table("name, role", leader=("a", "leader"), follower=("b", "follower"), learner=("d", "learner"), gone=("x", "none"))
def test_metrics_show_the_role_and_the_progress_of_peers(name, role):
    engine = follower(ABC.with_learner("d", "d:1"), name=name, is_leader=name == "a", match_index=7, snapshot_percent=5)
    host = SimpleNamespace(metrics=ReplicaMetrics())
    parts = SimpleNamespace(engine=engine, store=MemoryStore(), host=host, leadership=None)
    metrics = shard_metrics(parts, ProcessMetrics(), "c")
    assert (metrics.role, metrics.first_index, metrics.last_index, metrics.taking_trouble) == (role, 5, 9, False)
    assert metrics.peers == {peer: PeerMetrics(peer == "c", 7, 5) for peer in "abcd" if peer != name}
    assert member_reports(engine)[2:] == [MemberReport("c", "", True, 7, 5), MemberReport("d", "d:1", False, 7, 5)]
