"""Which steps each kind of tick runs, and in which order, with all parts of the replica scripted."""

from functools import partial
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.cluster.replica.fakes import Fake, Mail, calls, follower, table
from trimaran.cluster.leader.disk_space import ClusterDiskSpace
from trimaran.cluster.leader.holds import Holds
from trimaran.cluster.leader.leadership import Leadership
from trimaran.cluster.leader.send_buffer import SendBuffer
from trimaran.cluster.leader.wall_clocks import WallClocks
from trimaran.cluster.metrics import ShardMetrics
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AppendEntries, ResetRequest, Vote
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import replica as replica_module
from trimaran.cluster.replica.backup_source import BackupSource
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.migration import MigrationAgreement
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.cluster.replica.scrub import Scrub, ScrubCounters
from trimaran.cluster.replica.timekeeping import Timekeeper
from trimaran.cluster.replica.upgrades import Upgrades
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.entry import encode_entry
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records.key_record import KeyRecord
from trimaran.storage.records.shards import ShardMap

HEARTBEAT = AppendEntries(3, 9, 3, [], 9, 1, 0)


class Rig:
    """A replica after its first tick. Its parts share one list of calls, which includes its output."""

    def __init__(self, monkeypatch):
        self.now_s, self.calls = 100, []
        part = partial(Fake, calls=self.calls)
        self.engine = follower(calls=self.calls, is_leader=True, may_propose=True, confirmed_since=99, next_wakeup=200)
        vars(self.engine).update(can_commit=True, continues_log=True, receive_now=True, syncs=SimpleNamespace(slow_s=2))
        self.leader = part(Leadership, term=3, next_wakeup=150, lingers_until_s=120, has_reads_due=False)
        vars(self.leader).update(has_only_data_entries=True, has_lingering_requests=True, changes=Mock())
        self.send_buffer = part(SendBuffer, has_outcomes=False)
        self.disk = part(ClusterDiskSpace, has_local_space=True, reserve_bytes=10, election_delay_s=1, full_peers={"c"})
        self.disk.full_reason = self.disk.size_limit = None
        self.scrub = part(Scrub, damage=None, is_reading=False, counters=ScrubCounters(), disagreement=None)
        self.holds, self.migration = part(Holds, until_s=100), part(MigrationAgreement, damage=None, is_undecided=False)
        self.backups = part(BackupSource, holds=self.holds, next_s=inf, floors=[6])
        self.upgrades = part(
            Upgrades, holds_requests=False, migration=self.migration, propose=lambda *_: self.note("upgrade")
        )
        self.time = part(
            Timekeeper, boot_offset_ms_max=0, may_be_behind=False, wall_clocks=part(WallClocks, skews_s={})
        )
        parts = (
            self.engine,
            self.leader,
            self.send_buffer,
            self.disk,
            self.scrub,
            self.backups,
            self.upgrades,
            self.time,
        )
        for each in parts:
            monkeypatch.setattr(replica_module, each.__class__.__name__, lambda *_, made=each, **__: made)
        monkeypatch.setattr(replica_module, "answer", lambda store, query: ("answer", b""))
        self.store = part(MemoryStore, last_index=9, available_bytes=20, size_limit=None, due_s=inf)
        self.store.commit = lambda _: self.note("sync")
        self.clock = part(ClusterClock, anchored=True, boot_offset_ms=0, now_ms=7000)
        self.host = ReplicaHost(post=Mail(), answer=None, monotonic=lambda: self.now_s, wall_ms=None, rng=None)
        settings = ReplicaSettings(tuning=Tuning(), disk_reserve_bytes=10)
        self.replica = Replica("a", "abc", self.store, self.host, settings, clock=self.clock)
        self.replica.tick()

    def note(self, step):
        self.calls[-1] = (step,)

    def arrange(self, situation):
        for word in situation.split():
            if word in SITUATIONS:
                part, name, value = SITUATIONS[word]
                setattr(getattr(self, part), name, value)
            if word in ("follower", "damaged"):
                self.replica.tick()
            elif word in ("append", "vote"):
                self.engine.continues_log = word == "append"
                self.replica.deliver("b", HEARTBEAT if word == "append" else Vote(3))
        self.calls.clear()
        return self.replica

    def steps(self, among):
        return " ".join(call[0] for call in self.calls if call[0] in among.split())


SITUATIONS = {
    "follower": ("engine", "is_leader", False),
    "deposed": ("engine", "is_leader", False),
    "reelected": ("engine", "current_term", 5),
    "unconfirmed": ("engine", "confirmed_since", -inf),
    "handing_over": ("engine", "may_propose", False),
    "idle": ("engine", "can_commit", False),
    "backlog": ("engine", "commit_index", 21),
    "damaged": ("migration", "damage", "bad"),
    "timeless": ("clock", "anchored", False),
    "upgrading": ("upgrades", "holds_requests", True),
    "held": ("holds", "until_s", 160),
    "full": ("disk", "has_local_space", False),
    "responding": ("send_buffer", "has_outcomes", True),
    "administering": ("leader", "has_only_data_entries", False),
    "unhurried": ("leader", "has_lingering_requests", False),
    "reading": ("leader", "has_reads_due", True),
    "timer": ("leader", "next_wakeup", 100.001),
}


@pytest.fixture
def rig(monkeypatch):
    return Rig(monkeypatch)


DURABLE = "sync synced release"
"""Votes and acknowledgements are released only after the sync."""
ANSWER = "answer_reads reply_to_changes compute_next_due"
PREPARE = "hand_over_if_disk_full refresh_scheduled_work"
WORK = {
    "serving": f"upgrade {PREPARE} propose propose {ANSWER}",
    "held": f"upgrade {PREPARE} {ANSWER}",
    "unconfirmed": f"{PREPARE} {ANSWER}",
    "handing_over": f"{PREPARE} {ANSWER}",
    "timeless": f"resume {PREPARE} {ANSWER}",
    "upgrading": "upgrade compute_next_due",
    "damaged": "",
    "follower": "",
    "deposed": "stop_leading start_term",
    "reelected upgrading": "stop_leading start_term start_term upgrade compute_next_due",
}


@pytest.mark.parametrize("situation", WORK)
def test_full_tick_proposes_only_on_a_serving_leader_and_acknowledges_after_the_sync(rig, situation):
    rig.arrange(situation).tick()
    assert rig.steps(f"stop_leading start_term resume upgrade {PREPARE} propose {ANSWER} poll") == WORK[situation]
    order = f"release_outcomes begin tick replicate release_outcomes {DURABLE} after_commit step"
    assert rig.steps(order) == order
    is_damaged = situation == "damaged"
    assert calls(rig, "step") == [(is_damaged,)]
    assert (rig.engine.backup_floors, rig.engine.election_delay_s) == ([6], 1 + is_damaged)


RESPOND = "begin commit release_outcomes"
LEAD = f"{RESPOND} propose answer_reads replicate_to_majority release_outcomes compute_next_due {DURABLE}"


@table(
    "situation, steps, due_s",
    leader=("", LEAD, 100.01),
    timer=("timer", LEAD, 100.001),
    backlog=("backlog", LEAD, 100),
    held=("held", LEAD.replace("propose ", ""), 100.01),
    deposed=("deposed", f"{RESPOND} {DURABLE}", 100),
    idle_follower=("follower", "", 100),
    follower=("append follower full append", f"begin receive {DURABLE}", 100.05),
    full_batch=("follower backlog append", f"begin receive {DURABLE}", 100),
)
def test_short_tick_does_the_urgent_steps_and_schedules_the_rest(rig, situation, steps, due_s):
    assert (rig.arrange(situation).short_tick(), rig.steps(f"{LEAD} receive")) == (due_s, steps)


@pytest.mark.parametrize(
    "situation", ["vote", "damaged", "responding", "upgrading", "timeless", "administering", "full"]
)
def test_short_ticks_leave_anything_unusual_to_a_full_tick(rig, situation):
    replica = rig.arrange(situation)
    assert (replica.short_tick(), replica.response_tick(), rig.steps(LEAD)) == (100, False, "")


@pytest.mark.parametrize("situation", ["serving", "follower", "idle", "unhurried"])
def test_response_tick_runs_only_if_requests_linger_behind_committed_entries(rig, situation):
    expected = (True, f"{RESPOND} {DURABLE}") if situation == "serving" else (False, "")
    assert (rig.arrange(situation).response_tick(), rig.steps(LEAD)) == expected


@table(
    "situation, serves, accepts, has_work, wakeup_s",
    leader=("", True, True, True, 150),
    held=("idle held", True, True, False, 160),
    reads=("idle reading responding", True, True, True, 100),
    upgrading=("idle reading upgrading", False, True, False, 200),
    unconfirmed=("unconfirmed", False, True, True, 150),
    timeless=("timeless", False, True, True, 150),
    damaged=("damaged timer", False, False, True, 101),
    follower=("follower", False, False, False, 200),
)
def test_replica_reports_whether_it_serves_and_needs_a_tick(rig, situation, serves, accepts, has_work, wakeup_s):
    replica = rig.arrange(situation)
    report = replica.report()
    assert (report.serving, replica.has_work, replica.next_wakeup()) == (serves, has_work, wakeup_s)
    assert report.clock_ms == 7000 * (serves or "upgrading" in situation)
    assert (report.fenced, report.is_at_size_limit, report.slow_sync_ms) == (None, False, 2000)
    assert (replica.request("g", b""), rig.steps("heard_from submit")) == (accepts, "heard_from submit" * accepts)


@table("leads", leader=True, follower=False)
def test_gateway_events_reach_the_leadership_if_there_is_one(rig, leads, monkeypatch):
    monkeypatch.setattr(replica_module, "shard_metrics", lambda *_: ShardMetrics(None, None, {}))
    replica = rig.arrange("" if leads else "follower")
    waits = rig.leader.changes = rig.leader.receives = rig.leader.completion_waiters = Mock(dispatcher=["receive"])
    assert (replica.change_members("g", "add"), replica.measure(None, ()).waiting_receives) == (leads, leads)
    replica.cancel(7, 1)
    replica.forget_gateway("g")
    assert rig.calls == [("cancel", 7, 1)] * leads + [("forget", "g")]
    assert replica.requests_due_s == (120 if leads else -inf)
    assert waits.mock_calls == [("add", ("g", "add", False), {}), *[("forget_gateway", ("g",), {})] * 3] * leads


def test_peer_events_reach_every_part_that_tracks_peers(rig):
    replica = rig.arrange("")
    replica.connected("c", True, 9, 6)
    replica.deliver("c", ResetRequest(1, 1, 1, "bad"))
    replica.disconnected("c")
    replica.tick()
    replica.on_follower_status("b", SimpleNamespace(has_space=True))
    replica.on_snapshot_rejected()
    replica.mark_removed()
    expected = "announced connected connected disconnected forget disconnected"
    expected += " on_response update_peer verify_log request_pass mark_removed"
    assert rig.steps(expected) == expected
    assert (replica.connected_peers, replica.report().scrub.ailing, rig.engine.last_choice) == (set(), {}, {"c"})


def test_conflict_is_raised_unless_the_host_handles_it(rig):
    with pytest.raises(ConflictError):
        rig.replica.on_conflict("b", ConflictError("entry 4"))
    rig.host.on_conflict = Mail()
    rig.replica.on_conflict("b", ConflictError("entry 4"))
    assert rig.host.on_conflict == [("b", "entry 4")]


@table("situation, releases, index", healthy=("", 1, 8), damaged=("damaged", 2, 0))
def test_access_change_is_reported_before_its_response_is_released(rig, monkeypatch, situation, releases, index):
    monkeypatch.setattr(replica_module, "access_changed_index", lambda store: 8)
    monkeypatch.setattr(replica_module, "read_key_record", lambda store: KeyRecord(version=8))
    rig.arrange(situation).tick()
    report = rig.replica.report()
    assert len(calls(rig, "release_outcomes")) == releases
    assert (report.access_index, report.key_record.version) == (index, index)


def test_tick_measures_free_space_and_the_sync_and_stores_a_clock_that_fell_behind(rig):
    assert (rig.engine.is_low_on_space, rig.host.metrics.commits.count) == (False, 0)
    rig.now_s, rig.store.available_bytes, rig.engine.last_index, rig.clock.boot_offset_ms = 101, 19, 10, 1
    rig.store.commit = lambda _: setattr(rig, "now_s", 103)
    rig.arrange("").tick()
    assert rig.steps("measured poll commit") == "measured poll poll commit"
    assert (rig.engine.is_low_on_space, rig.host.metrics.commits.sum_s, calls(rig, "synced")) == (True, 2, [(2,)])


@table("node, term, staleness_ms", leader=("b", 3, 0), other_node=("c", 3, 1000), old_term=("b", 4, 1000))
def test_local_read_is_fresh_only_by_the_word_of_the_current_leader(rig, node, term, staleness_ms):
    replica, request = rig.arrange("follower"), LocalReadRequest(7, GetQueue("q"))
    rig.engine.current_term = term
    assert replica.receive_now(node, HEARTBEAT)
    assert replica.read_local(request) == LocalReadResponse(7, "answer", b"", 9, staleness_ms)
    replica.mark_damaged("bad")
    assert replica.read_local(request) == LocalReadResponse(7, Refused(REPLICA_DAMAGED), b"", 0, None)


def test_applied_split_reloads_the_shard_map_and_requests_a_compaction(rig, monkeypatch):
    monkeypatch.setattr(replica_module, "machine", Mock())
    monkeypatch.setattr(replica_module, "read_shard_map", lambda store: ShardMap(5))
    with pytest.raises(ValueError, match="shorter"):
        rig.replica.apply(10, 3, b"")
    rig.replica.apply(10, 3, encode_entry(1, []))
    assert (rig.replica.report().map_version, calls(rig, "request_compaction")) == (5, [()])
