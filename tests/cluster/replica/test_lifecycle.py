"""How a replica's lifecycle responds to each finding, with a scripted store, replica and repairs."""

import errno
from contextlib import nullcontext
from math import inf
from unittest.mock import ANY, Mock

import pytest
from structlog.testing import capture_logs

from tests.cluster.replica.fakes import ABC, ALONE, Fake, calls, follower, table
from tests.cluster.replica.scripted_lifecycle import Node
from trimaran.cluster.metrics import ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.engine import SnapshotInstalledError
from trimaran.cluster.raft.membership import Membership, configured
from trimaran.cluster.raft.messages import (
    Admit,
    PatchRequest,
    PatchResponse,
    ResetApproved,
    ResetRequest,
    SnapshotChunk,
)
from trimaran.cluster.replica import lifecycle, side_files
from trimaran.cluster.replica.known_damage.record import KnownDamageRecord, write_known_damage
from trimaran.cluster.replica.lifecycle import TickResult
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import REPLICA_DAMAGED, ResetPoll
from trimaran.cluster.replica.side_files import DamageRecord
from trimaran.cluster.replica.stub import RepairStub
from trimaran.storage.base.protocols import DamagedEntry, DamageError, EntryRepair
from trimaran.storage.block import BadChecksumError
from trimaran.storage.operations.refusals import Refused

KEPT, INSTALLED, RESTARTED = TickResult.NONE, TickResult.INSTALLED, TickResult.RESTARTED
BAD_STATE, BAD_ENTRY = DamageRecord("bad"), DamageRecord("bad", frozenset({4}))


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)


EMPTY = {"checkpoint_index": 0, "last_index": 1}


@table(
    "record, store, is_lost, kept, logged",
    new=(None, EMPTY, False, None, []),
    reset=(BAD_STATE, EMPTY, True, None, []),
    with_entries=(BAD_STATE, EMPTY | {"last_index": 2}, False, BAD_STATE, []),
    with_a_state=(BAD_STATE, EMPTY | {"checkpoint_index": 1}, False, BAD_STATE, []),
    stateless=(None, {"is_stateless": True}, True, None, [("the state database is missing", None)]),
    stateless_alone=(None, {"is_stateless": True, "members": ALONE}, False, None, []),
    stateless_and_torn=(BAD_STATE, {"is_stateless": True, "damage": DamageError("", [4])}, True, BAD_STATE, []),
    shortened=(None, {"has_lost_data": True, "loss": "cut"}, True, None, [("the log has lost entries", "cut")]),
    shortened_and_damaged=(BAD_STATE, {"has_lost_data": True}, True, BAD_STATE, []),
    shortened_and_torn=(None, {"has_lost_data": True, "damage": DamageError("bad", [4])}, True, BAD_ENTRY, [ANY]),
    obsolete_record=(DamageRecord(lifecycle.OBSOLETE_CAUSE), {}, False, None, []),
)
def test_start_durably_marks_a_store_that_may_have_forgotten_promises(node, record, store, is_lost, kept, logged):
    with capture_logs() as logs:
        life = node.start(record, **store)
    assert (node.is_marked_lost, node.state, life.counters.damages) == (is_lost, (Replica, kept), len(logged))
    assert ([(log["event"], log["cause"]) for log in logs], life.replica.parts.scrub.calls) == (logged, [])


@table("entries, kind", applied=([5], Replica), unapplied=([5, 6], RepairStub), state=([], RepairStub))
def test_start_runs_a_replica_only_if_it_need_not_read_the_damage(node, entries, kind):
    node.store.repair.is_salvageable_alone = lambda error: False
    life = node.start(damage=DamageError("bad", entries))
    assert (node.state, life.damaged_entries) == ((kind, DamageRecord("bad", frozenset(entries))), len(entries))


@table(
    "store",
    shortened={"has_lost_data": True},
    torn={"damage": DamageError("bad", [4])},
    state={"damage": DamageError("bad")},
)
def test_only_voter_closes_an_unusable_store_unchanged(node, store):
    node.store.repair.is_salvageable_alone = lambda error: not error.entries
    with capture_logs() as logs, pytest.raises(DamageError):
        node.start(members=ALONE, **store)
    assert (calls(node.store, "set_meta"), node.store.calls[-1]) == ([], ("close",))
    assert "no other voter" in logs[0]["remedy"]


@table("members, kind", with_peers=(ABC, RepairStub), alone=(ALONE, Replica))
def test_finding_after_a_crash_stops_only_a_replica_that_can_be_repaired(node, monkeypatch, members, kind):
    monkeypatch.setattr(lifecycle, "verify_after_crash", lambda *_: DamageError("bad"))
    assert isinstance(node.start(members=members).replica, kind)


@table("errors", running=0, stub=1)
def test_known_log_finding_is_checked_again_at_the_start(node, errors):
    write_known_damage(node.directory, KnownDamageRecord(log_finding="odd"))
    node.build_errors = [DamageError("bad")] * errors
    node.start()
    assert [replica.parts.scrub.calls for replica in node.replicas] == [[("verify_log",)]] * (1 - errors)
    assert [tolerance.finding for (tolerance,) in calls(node.store, "tolerate")][:1] == ["odd"]


def test_start_corrects_remembered_members_that_the_log_never_had(node):
    side_files.write_members(node.directory, ABC.without("c"))
    node.engine = {"is_changed": False}
    assert node.start().replica.engine.memberships.latest == ABC


def test_tick_publishes_known_damage_and_remembers_the_members(node):
    life = node.start(compaction_failure="stuck")
    later = life.replica.engine = follower(ABC.without("c"))
    assert (node.tick(), life.counters.known_finding) == (KEPT, "stuck")
    assert side_files.read_members(node.directory) == later.memberships.latest


def test_recurring_damage_falls_back_one_step_at_a_time(node):
    life = node.start()
    for kind, store in (Replica, node.store), (RepairStub, node.store), (RepairStub, None):
        assert (node.tick(DamageError("bad")), node.state, life.store) == (RESTARTED, (kind, BAD_STATE), store)
        assert (life.short_tick(), life.response_tick()) == (-inf, False)
    assert len(calls(node.store, "close")) == 3
    life.deliver("b", PatchRequest(7, ["entry"]))
    assert (node.tick(), node.mail[-1]) == (KEPT, ("b", PatchResponse(7, [])))


@table("entries, is_salvageable", state=([], True), missing_file=([4], False), entry=([4], True))
def test_only_voter_survives_only_damage_that_it_can_salvage(node, entries, is_salvageable):
    node.start(members=ALONE)
    node.store.repair.is_salvageable_alone = lambda error: is_salvageable
    with nullcontext() if entries and is_salvageable else pytest.raises(DamageError):
        node.tick(DamageError("bad", entries))
    assert node.state == (Replica, BAD_ENTRY if entries else None)


@table(
    "method, arguments, fallback",
    short_tick=("short_tick", (), -inf),
    response_tick=("response_tick", (), False),
    read=("read_local", (LocalReadRequest(7, None),), LocalReadResponse(7, Refused(REPLICA_DAMAGED), b"", 0, None)),
    metrics=("measure", (None, ()), ShardMetrics(None, ReplicaMetrics(), {})),
)
def test_damage_between_ticks_stops_short_ticks_and_is_handled_by_a_full_one(node, method, arguments, fallback):
    life = node.start()
    assert (life.short_tick(), life.response_tick(), life.next_wakeup(), life.damaged_entries) == (150, True, 200, 0)
    setattr(life.replica.requests if method == "read_local" else life.replica, method, DamageError("bad"))
    assert (getattr(life, method)(*arguments), life.short_tick()) == (fallback, -inf)
    assert (node.tick(), node.state) == (RESTARTED, (Replica, BAD_STATE))


def test_known_state_damage_is_recorded_again_only_if_a_tick_needs_the_record(node):
    write_known_damage(node.directory, KnownDamageRecord(state_cause="bad"))
    life = node.start()
    for node.store.is_stopped, result in (False, KEPT), (True, RESTARTED):
        assert (node.tick(DamageError("bad")), node.state) == (result, (Replica, None))
    life.replica.tick = DamageError("bad")
    assert (node.tick(), node.state) == (RESTARTED, (Replica, BAD_STATE))


@table("record, members", healthy=(None, ABC), entry=(BAD_ENTRY, ABC), alone=(BAD_STATE, ALONE), state=(BAD_STATE, ABC))
def test_failed_assertion_is_excused_only_by_a_damaged_state_that_peers_can_repair(node, record, members):
    node.start(record, members).replica.tick = AssertionError("invariant")
    with nullcontext() if (record, members) == (BAD_STATE, ABC) else pytest.raises(AssertionError, match="^invariant"):
        assert (node.tick(), node.state) == (RESTARTED, (RepairStub, BAD_STATE))


def bad_checksum(index):
    error = BadChecksumError("flipped")
    error.entry = index
    return error


@table("index, ranges, patch", unknown_entry=(None, [(0, 1)], None), dead=(4, [], None), intact=(4, [(0, 1)], "bytes"))
def test_unconfirmed_bad_checksum_reopens_the_store_at_most_once_a_minute(node, index, ranges, patch):
    life = node.start(repair=Fake(EntryRepair, damaged_entry=DamagedEntry(4, b"", ranges), read_patch=patch))
    for node.now_s in 100, 160:
        node.tick(bad_checksum(index))
        assert (node.state, life.replica.parts.scrub.calls) == ((Replica, None), [("verify_log",)])
    node.now_s = 219
    with pytest.raises(BadChecksumError):
        node.tick(bad_checksum(index))


def test_confirmed_bad_checksum_is_damage_of_its_entry(node):
    node.start(repair=Fake(EntryRepair, damaged_entry=DamagedEntry(4, b"", [(0, 1)])))
    node.tick(bad_checksum(4))
    assert node.state == (Replica, DamageRecord(ANY, frozenset({4})))


@table(
    "name, lost, counts", loss=("a.1.1", "01100", (1, 1)), reset=("a", "1100", (0, 1)), new_copy=("a.1.1", "10", (0, 0))
)
def test_loss_and_readmission_are_each_counted_once(node, name, lost, counts):
    node.engine = {"is_lost": lost[0] == "1"}
    life = node.start(name=name)
    with capture_logs() as logs:
        for flag in lost:
            life.replica.engine.voting.is_lost = flag == "1"
            node.tick()
            assert not (life.replica.engine.voting.is_lost and life.counters.repairs)
    assert (life.counters.damages, life.counters.repairs, len(logs)) == (*counts, sum(counts))


@table(
    "is_needed, is_approved, result, moves",
    unapproved=(True, False, KEPT, []),
    approved=(True, True, RESTARTED, ["all", "deleted"]),
    no_longer_needed=(False, True, RESTARTED, []),
)
def test_store_is_deleted_for_space_only_if_needed_and_approved(node, is_needed, is_approved, result, moves):
    node.engine = {"needs_old_space": is_needed}
    node.start().replica.parts.health.space_reset_poll = Fake(ResetPoll, is_reset_approved=is_approved, cause="full")
    assert (node.tick(), node.moves, node.is_marked_lost) == (result, moves, bool(moves))


@table("poll, result", plain=(None, INSTALLED), after_a_poll=(Fake(ResetPoll), RESTARTED))
def test_snapshot_makes_a_replica_reconnect_only_if_it_had_asked_for_a_reset(node, poll, result):
    replica = node.start().replica
    replica.tick, replica.parts.health.space_reset_poll = SnapshotInstalledError(), poll
    assert node.tick() is result


@table("lacks", nothing="", approval="approval", failed_repair="failure", durable_record="space")
def test_reset_needs_approval_a_failed_repair_and_a_durable_record(node, monkeypatch, lacks):
    life = node.start(BAD_ENTRY)
    node.tick()
    life.replica.is_reset_approved, node.repairs[0].has_failed = lacks != "approval", lacks != "failure"
    if lacks == "space":
        monkeypatch.setattr(side_files, "write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    node.tick()
    assert (node.moves, node.is_marked_lost) == (([], False) if lacks else (["all"], True))


@table("errors, moves", state_was_at_fault=(1, ["state", "state"]), log_too=(2, ["state", "all"]))
def test_reset_of_an_unopenable_store_tries_to_keep_the_log(node, errors, moves):
    node.open_errors = [DamageError("bad")] * errors
    life = node.start()
    later = ABC.with_learner("d", "d:1")
    for _ in moves:
        if life.store is not None:
            node.open_errors = [DamageError("bad")]
            node.tick(DamageError("bad"))
        node.tick()
        for peer in "bc":
            life.deliver(peer, ResetApproved(3, 1, later))
        with capture_logs() as logs:
            node.tick()
        assert logs[0]["log_level"] == "critical"
    assert (node.moves, life.replica.engine.memberships.latest) == (moves, later)


@table("is_lost", is_eligible=False, lost=True)
def test_scrub_finding_is_repaired_and_followed_by_a_check_of_the_log(node, is_lost):
    node.engine = {"is_lost": is_lost}
    life = node.start(members=Membership("id", {"b": ""}, {"a": "", "c": ""}))
    for life.replica.parts.scrub.damaged_entries in frozenset({3, 4}), frozenset({6}):
        life.replica.parts.scrub.damage = "bad"
        node.tick()
    _, repair = node.repairs
    assert (repair.arguments[2], life.damaged_entries, life.next_wakeup()) == ({3, 4, 6}, 2, 50)
    life.deliver("b", response := PatchResponse(1, []))
    repair.step = True
    assert (node.tick(), node.state, life.counters.repairs) == (RESTARTED, (Replica, None), not is_lost)
    assert repair.calls[1:] == [("on_message", "b", response, 100), ("step", {"b"}, {"b"}, {"c"}, 100)]
    assert (life.replica.parts.scrub.calls, life.next_wakeup()) == ([("verify_log",)], 200)


def test_stub_gives_way_to_a_replica_once_the_unapplied_entries_are_repaired(node):
    life = node.start(damage=DamageError("bad", [4, 6]))
    assert node.tick() is KEPT
    node.repairs[0].entries, node.store.damage = {4}, None
    assert (node.tick(), node.state[0], life.damaged_entries, node.tick()) == (RESTARTED, Replica, 1, KEPT)
    node.repairs[1].entries = {4}
    assert node.tick() is KEPT


def start_resync(node):
    node.life.replica.parts.health.may_resync = True
    assert (node.tick(), node.state[0], node.tick()) == (RESTARTED, RepairStub, KEPT)
    return node.repairs[-1]


@table("missing", complete=frozenset(), lacks_bodies=frozenset({4}))
def test_resync_waits_for_its_turn_and_then_fetches_missing_bodies(node, missing):
    life = node.start()
    life.replica.parts.health.cause = "differs"
    assert (node.tick(), node.state) == (KEPT, (Replica, DamageRecord("differs", is_diverged=True)))
    vars(resync := start_resync(node)).update(step=True, missing_entries=missing)
    for message in Admit(1), SnapshotChunk(0, 1):
        life.deliver("b", message)
    assert (node.tick(), node.state) == (RESTARTED, (Replica, DamageRecord(ANY, missing) if missing else None))
    assert (calls(resync, "on_message"), life.counters.damages) == ([("b", SnapshotChunk(0, 1), 100)], 1)
    life.deliver("b", ResetRequest(1, 1, 1, "differs"))
    assert (node.mail[-1] == ("b", PatchResponse(0, [], shared_cause="differs"))) == (not missing)


@table("is_requested", after_the_backoff=False, at_the_operators_request=True)
def test_failed_resync_is_repeated(node, is_requested):
    life = node.start(BAD_STATE)
    start_resync(node).has_failed = True
    assert (node.tick(), node.state) == (RESTARTED, (Replica, BAD_STATE))
    life.replica.parts.health.may_resync, node.now_s = True, 159
    assert node.tick() is KEPT
    if is_requested:
        life.resync("b")
    else:
        node.now_s = 160
    assert start_resync(node).arguments[1] == 1


def test_resync_request_is_ignored_by_its_source_and_when_repeated(node):
    life = node.start()
    for source in "abbc":
        life.resync(source)
    assert [cause[-1] for (cause,) in calls(life.replica, "mark_damaged")] == ["b", "c"]
    assert node.state == (Replica, DamageRecord(ANY, is_diverged=True, source="c"))


def test_patch_request_is_answered_by_a_full_tick_and_other_messages_reach_the_replica(node):
    life = node.start(repair=Fake(EntryRepair, read_patch="bytes"))
    others = [SnapshotChunk(0, 1), ResetRequest(1, 1, 1, "bad")]
    for message in PatchRequest(7, ["entry"]), PatchResponse(1, []), *others:
        life.deliver("b", message)
    assert (life.short_tick(), node.tick(), life.short_tick()) == (-inf, KEPT, 150)
    assert node.mail == [("b", PatchResponse(7, ["bytes"]))]
    assert calls(life.replica, "deliver") == [("b", message) for message in others]


def test_state_damage_of_every_voter_is_accepted_and_approves_no_reset(node):
    life = node.start(BAD_STATE)
    life.deliver("b", request := ResetRequest(1, 1, 1, "bad"))
    assert calls(life.replica, "deliver") == [("b", request)]
    for peer, cause, result in ("b", "bad", KEPT), ("c", "other", KEPT), ("c", "bad", RESTARTED):
        life.deliver(peer, PatchResponse(0, [], shared_cause=cause))
        assert node.tick() is result
    life.deliver("b", request)
    assert (node.state, life.replica.calls) == ((Replica, None), [])
    assert node.mail == [("b", PatchResponse(0, [], shared_cause="bad"))] * 2
    life.replica.tick, node.now_s = DamageError("another"), 200
    assert (node.tick(), node.tick()) == (RESTARTED, KEPT)


@table("obstacle", none="", recorded_damage="record", new_damage="error", unusable_copy="copy")
def test_split_converts_only_a_healthy_store_without_reopening_it(node, obstacle):
    life = node.start(BAD_STATE if obstacle == "record" else None, name="a.1.1")
    life.deliver("b", PatchRequest(1, []))
    if obstacle == "error":
        life.report_damage(DamageError("bad"))
    life.change_shard(child := configured(["a.1.1", "b.1.1"]), lambda store: obstacle != "copy")
    node.tick()
    assert (life.replica.engine.memberships.latest, len(calls(node.store, "close")), node.mail) == (
        child,
        bool(obstacle),
        [],
    )
