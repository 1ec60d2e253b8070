"""What each entry point of a replica does, as its gateways and its peers see it."""

from math import inf

import pytest

from tests.cluster.memory_cluster import MemoryCluster
from tests.storage.test_access_keys import ADMIN
from trimaran.cluster.leader.holds import HOLD_S
from trimaran.cluster.metrics import ProcessMetrics
from trimaran.cluster.network.wire import BackupLogRequest, LocalReadRequest, MemberChangeRequest, ScrubResponse
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AppendEntries, Digest, ResetRequest, SnapshotRejected
from trimaran.cluster.replica.parts import BACKLOG_ELECTION_DELAY_S
from trimaran.cluster.replica.replica import POLL_S
from trimaran.cluster.replica.reset import ELECTION_DELAY_S, REPLICA_DAMAGED
from trimaran.cluster.replica.timekeeping import REFERENCE_META
from trimaran.storage.block import encode_block
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.settings import QueueSettings

BLOCK = encode_block([(b"x", b"")])
TICKS = ["tick", "short_tick"]


@pytest.fixture
def cluster():
    cluster = MemoryCluster()
    cluster.start()
    cluster.run(2.0)
    cluster.do(PutQueue("jobs", QueueSettings()))
    cluster.run(0.2)
    return cluster


@pytest.fixture
def leader(cluster):
    return cluster.replicas[cluster.leader]


@pytest.fixture
def follower(cluster):
    return next(replica for name, replica in cluster.replicas.items() if name != cluster.leader)


def followers_acknowledge(cluster, leader):
    cluster._deliver()
    for replica in cluster.replicas.values():
        if replica is not leader:
            replica.tick()
    cluster._deliver()


def entries_proposed_by(leader, entry_point):
    last_index = leader.engine.journal.last_index
    getattr(leader, entry_point)()
    return leader.engine.journal.last_index - last_index


# --- proposing --------------------------------------------------------------------------------------------------------

OBSTACLES = {
    "backup": lambda leader: leader.parts.backups.holds.begin("backup"),
    "handover": lambda leader: leader.engine.leader_role.transfer(),
    "damage": lambda leader: leader.parts.health.mark_damaged("bad"),
    "no confirmation": lambda leader: setattr(leader.engine.leader_role, "confirmed_since", lambda: -inf),
    "upgrade": lambda leader: vars(leader.parts.levels).update(is_founding=True, level=leader.parts.levels.level - 1),
}


@pytest.mark.parametrize("entry_point", TICKS)
def test_tick_proposes_a_waiting_request(cluster, leader, entry_point):
    cluster.ask(Send("jobs", 1), BLOCK)
    assert entries_proposed_by(leader, entry_point) == 1


@pytest.mark.parametrize("entry_point", TICKS)
@pytest.mark.parametrize("obstacle", ["backup", "handover", "damage", "no confirmation"])
def test_tick_proposes_nothing_while_the_leader_must_not(cluster, leader, obstacle, entry_point):
    cluster.ask(Send("jobs", 1), BLOCK)
    OBSTACLES[obstacle](leader)
    assert entries_proposed_by(leader, entry_point) == 0


def test_request_waits_for_the_first_level_of_a_new_cluster(cluster, leader):
    cluster.ask(Send("jobs", 1), BLOCK)
    OBSTACLES["upgrade"](leader)
    assert entries_proposed_by(leader, "tick") == 1, "only the raise of the level"


@pytest.mark.parametrize(("is_connected", "entries"), [(True, 1), (False, 0)])
def test_membership_change_is_dropped_with_its_gateway(leader, is_connected, entries):
    leader.requests.change_members("gateway", MemberChangeRequest(1, "add", "d", "d:1"))
    if not is_connected:
        leader.requests.forget_gateway("gateway")
    assert entries_proposed_by(leader, "tick") == entries


def test_request_that_a_backup_held_is_due_at_the_end_of_the_hold(cluster, leader):
    leader.parts.backups.holds.begin("backup")
    seq = cluster.ask(Send("jobs", 1), BLOCK)
    leader.tick()
    assert leader.next_wakeup() > cluster.now_s
    cluster.run(HOLD_S + 0.04)
    assert isinstance(cluster.answer(seq), Sent)


@pytest.mark.parametrize("obstacle", ["damage", "upgrade"])
def test_leader_that_cannot_serve_reports_that_and_does_not_tick_in_a_loop(cluster, leader, obstacle):
    cluster.ask(Send("jobs", 1), BLOCK)
    OBSTACLES[obstacle](leader)
    leader.parts.health.after_tick(cluster.now_s, None)  # a damaged replica polls its peers at once
    leader.engine.leader_role.handover.cancel()
    assert not leader.report().serving
    assert leader.next_wakeup() > cluster.now_s


def test_only_a_healthy_leader_accepts_requests(leader, follower):
    def accepts(replica):
        return replica.requests.submit("gateway", memoryview(encode_item(7, 99, GetQueue("jobs"))))

    assert [accepts(leader), accepts(follower)] == [True, False]
    assert not follower.requests.change_members("gateway", MemberChangeRequest(1, "remove", "c"))
    assert follower.requests.begin_scrub(1) == ScrubResponse(1, "this replica is not the leader")
    leader.parts.health.mark_damaged("bad")
    assert not accepts(leader)


def test_only_a_leader_reports_the_cluster_time(leader, follower):
    assert (leader.report().clock_ms, follower.report().clock_ms) == (leader.parts.clock.now_ms(), 0)


# --- responding -------------------------------------------------------------------------------------------------------


def first_acknowledged(cluster, leader, operation, block=b""):
    seq = cluster.ask(operation, block)
    leader.tick()
    followers_acknowledge(cluster, leader)
    return seq


def test_response_tick_responds_without_proposing_the_request_that_lingers(cluster, leader):
    seq = first_acknowledged(cluster, leader, Send("jobs", 1), BLOCK)
    assert not leader.response_tick(), "without a lingering request, a short tick responds as soon"
    cluster.ask(Send("jobs", 1), BLOCK)
    assert entries_proposed_by(leader, "response_tick") == 0
    assert isinstance(cluster.answer(seq), Sent)
    assert entries_proposed_by(leader, "short_tick") == 1


def test_response_tick_waits_for_the_acknowledgements(cluster, leader, follower):
    cluster.ask(Send("jobs", 1), BLOCK)
    leader.tick()
    cluster.ask(Send("jobs", 1), BLOCK)
    assert (leader.response_tick(), follower.response_tick()) == (False, False)


@pytest.mark.parametrize("obstacle", ["disconnection", "damage", "upgrade", "full disk"])
def test_shortcuts_leave_the_response_to_a_full_tick_if_anything_is_unusual(cluster, leader, follower, obstacle):
    seq = first_acknowledged(cluster, leader, Send("jobs", 1), BLOCK)
    cluster.ask(Send("jobs", 1), BLOCK)
    if obstacle == "disconnection":
        leader.disconnected(follower.name)
    elif obstacle == "full disk":
        leader.parts.disk_space.has_local_space = False
    else:
        OBSTACLES[obstacle](leader)
    assert (leader.response_tick(), leader.short_tick(), cluster.answer(seq)) == (False, cluster.now_s, None)


def test_access_key_change_is_reported_before_its_response_is_sent(cluster, leader):
    seq = first_acknowledged(cluster, leader, CreateAccessKey(ADMIN, b"sealed", ["admin"], ["*"]))
    leader.tick()
    assert (leader.report().access_index, cluster.answer(seq)) == (leader.engine.log.applied_index, None)
    assert (leader.next_wakeup(), leader.short_tick(), cluster.answer(seq)) == (cluster.now_s, cluster.now_s, None)
    leader.tick()
    assert cluster.answer(seq) is not None


def test_acknowledgement_makes_a_tick_due_without_one_running(cluster, leader):
    assert not leader.has_work
    first_acknowledged(cluster, leader, Send("jobs", 1), BLOCK)
    assert leader.has_work
    leader.short_tick()
    assert not leader.has_work


def test_confirmation_of_a_read_makes_a_tick_due(cluster, leader):
    cluster.now_s += 0.001
    seq = cluster.ask(GetQueue("jobs"))
    leader.tick()
    assert not leader.has_work
    followers_acknowledge(cluster, leader)
    assert leader.has_work
    leader.short_tick()
    assert cluster.answer(seq) is not None


@pytest.mark.parametrize("event", ["cancel", "forget_gateway"])
def test_waiting_receive_ends_with_its_request_or_its_gateway(cluster, leader, event):
    def waiting():
        return leader.measure(ProcessMetrics(), ()).waiting_receives

    seq = cluster.ask(Receive("jobs", 1, 0, 5, 20_000))
    cluster.run(0.1)
    assert waiting() == 1
    if event == "cancel":
        leader.requests.cancel(7, seq)
    else:
        leader.requests.forget_gateway("gateway")
    assert waiting() == 0


# --- local reads ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("sender", "staleness_ms"), [("leader", 0), ("other node", 300), ("earlier term", 300)])
def test_local_read_is_fresh_only_after_a_heartbeat_of_the_current_leader(
    cluster, leader, follower, sender, staleness_ms
):
    def heartbeat(node, term):
        journal = follower.engine.journal
        message = AppendEntries(term, journal.last_index, journal.last_term, [], journal.last_index, 0, 0.0)
        follower.parts.track_leader_commit(node, message)
        follower.parts.update_staleness()

    term = leader.engine.core.current_term
    (other,) = cluster.replicas.keys() - {leader.name, follower.name}
    heartbeat(leader.name, term)
    cluster.now_s += 0.3
    heartbeat(other if sender == "other node" else leader.name, term - (sender == "earlier term"))
    assert follower.requests.read_local(LocalReadRequest(1, GetQueue("jobs"))).staleness_ms == staleness_ms


def test_damaged_replica_refuses_local_reads(follower):
    follower.parts.health.mark_damaged("bad")
    assert follower.requests.read_local(LocalReadRequest(1, GetQueue("jobs"))).outcome == Refused(REPLICA_DAMAGED)


# --- what the engine learns from its host -----------------------------------------------------------------------------


def election_wait_s(cluster, replica, leader):
    """Return how long a follower waits before it campaigns, once it has lost the connection to its leader."""
    cluster.run(0.3)
    replica.disconnected(leader.name)
    replica.tick()
    return replica.engine.elections.next_s - cluster.now_s


@pytest.mark.parametrize(
    ("condition", "delay_s"), [("healthy", 0), ("damaged", ELECTION_DELAY_S), ("indexing", BACKLOG_ELECTION_DELAY_S)]
)
def test_replica_in_a_bad_condition_campaigns_later(cluster, leader, follower, monkeypatch, condition, delay_s):
    if condition == "damaged":
        follower.parts.health.mark_damaged("bad")
    elif condition == "indexing":
        monkeypatch.setattr(cluster.stores[follower.name], "index_keys", lambda: False)
        follower.engine.log.is_indexing = True
    assert delay_s <= election_wait_s(cluster, follower, leader) <= delay_s + cluster.tuning.jitter_s


def test_replica_that_has_just_cleared_its_backlog_campaigns_without_delay(cluster, leader, follower):
    follower.engine.log.is_indexing = True
    follower.tick()
    assert not follower.engine.log.has_backlog
    follower.disconnected(leader.name)
    follower.tick()
    assert follower.engine.elections.next_s - cluster.now_s <= cluster.tuning.jitter_s


def test_replica_whose_scrub_has_just_found_damage_lets_the_others_campaign_first(cluster, leader, follower):
    follower.parts.scrub.damage = "bad"
    follower.tick()
    follower.disconnected(leader.name)
    follower.tick()
    assert follower.engine.elections.next_s - cluster.now_s > cluster.tuning.jitter_s


@pytest.mark.parametrize("condition", ["damaged", "full"])
@pytest.mark.parametrize("position", [0, 1])
def test_handover_avoids_a_follower_in_a_bad_condition(cluster, leader, condition, position):
    followers = sorted(cluster.replicas.keys() - {leader.name})
    avoided = followers.pop(position)
    if condition == "damaged":
        leader.deliver(avoided, ResetRequest(1, 1, 1, "bad"))
    else:
        cluster.fill(avoided)
    cluster.run(0.4)
    leader.engine.leader_role.transfer()
    cluster.run(0.2)
    assert [cluster.leader] == followers


def test_peer_is_no_longer_reported_as_damaged_once_it_has_disconnected(leader, follower):
    leader.deliver(follower.name, ResetRequest(1, 1, 1, "bad"))
    leader.tick()
    assert leader.report().scrub.ailing == {follower.name: "bad"}
    leader.disconnected(follower.name)
    leader.tick()
    assert (leader.report().scrub.ailing, follower.name in leader.connected_peers) == ({}, False)


@pytest.mark.parametrize(("reserves_free", "is_retained"), [(2, True), (1.99, False)])
def test_log_is_retained_for_a_backup_unless_free_space_is_low(
    cluster, leader, monkeypatch, reserves_free, is_retained
):
    leader.parts.disk_space.reserve_bytes = 100
    monkeypatch.setattr(cluster.stores[leader.name], "available_bytes", lambda: 100 * reserves_free)
    index = leader.engine.journal.last_index
    leader.parts.backups.on_request("backup", BackupLogRequest(1, index, 100, keep_after=index), lambda _: None)
    cluster.run(2 * POLL_S)
    status = leader.parts.host_status()
    assert (status.backup_floors, status.is_low_on_space) == ([index + 1] if is_retained else [], not is_retained)


def test_rejected_snapshot_makes_its_source_scrub(cluster, leader, follower):
    leader.deliver(follower.name, SnapshotRejected(leader.engine.core.current_term))
    assert entries_proposed_by(leader, "tick") == 1
    assert leader.parts.scrub.counters.bytes > 0


def test_digest_is_sent_again_to_a_peer_that_reconnects(cluster, leader, follower):
    leader.requests.begin_scrub(1)
    cluster.run(0.3)
    follower.connected(leader.name, True)
    follower.tick()
    assert [node for _, node, message in cluster._mail if type(message) is Digest] == [leader.name]


def test_reelected_leader_does_not_wait_for_the_scrub_marker_of_its_earlier_term(cluster, leader):
    leader.requests.begin_scrub(1)
    cluster.block(leader.name)
    cluster.run(2.0)
    cluster.heal()
    cluster.run(0.5)
    cluster.replicas[cluster.leader].engine.leader_role.transfer(leader.name)
    cluster.run(0.3)
    assert (cluster.leader, leader.report().scrub.passes) == (leader.name, 0)
    leader.requests.begin_scrub(2)
    cluster.run(0.3)
    assert leader.report().scrub.passes == 1


def test_conflict_is_raised_unless_the_host_handles_it(leader, follower):
    rival = AppendEntries(leader.engine.core.current_term, 0, 0, [], 0, 0, 0.0)
    conflicts = []
    leader.parts.host.on_conflict = lambda node, cause: conflicts.append(node)
    leader.deliver(follower.name, rival)
    leader.tick()
    assert conflicts == [follower.name]
    leader.parts.host.on_conflict = None
    leader.connected(follower.name, True)
    leader.deliver(follower.name, rival)
    with pytest.raises(ConflictError):
        leader.tick()


def test_clock_reference_is_stored_with_the_first_entry_after_cluster_time_fell_back(cluster, leader, follower):
    """A restart would otherwise resume at a later time than the leader's, and end leases early."""
    follower.tick()
    store, journal = cluster.stores[follower.name], follower.engine.journal
    before = store.meta(REFERENCE_META)
    entries = [(journal.last_term, encode_entry(1, []))]
    earlier_ms = leader.parts.clock.now_ms() - 1000
    term = journal.last_term
    follower.deliver(leader.name, AppendEntries(term, journal.last_index, term, entries, 0, earlier_ms, 0.0))
    follower.short_tick()
    assert store.crashed().meta(REFERENCE_META) != before


def test_commit_time_is_measured_only_for_ticks_with_entries(cluster, leader, monkeypatch):
    store, commits = cluster.stores[leader.name], leader.parts.host.metrics.commits
    commit = store.commit

    def slowly(index):
        commit(index)
        cluster.now_s += 1 / 32

    monkeypatch.setattr(store, "commit", slowly)
    count, sum_s = commits.count, commits.sum_s
    leader.tick()
    cluster.ask(Send("jobs", 1), BLOCK)
    leader.tick()
    assert (commits.count - count, commits.sum_s - sum_s) == (1, pytest.approx(1 / 32))
    assert leader.engine.syncs.last_us == pytest.approx(1e6 / 32, abs=2)
