"""The records next to a store: damage that awaits repair, known damage, and the remembered members."""

import errno
from copy import copy
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from tests.cluster.replica.fakes import ABC, ALONE, Fake, follower, table
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.replica.damage_recorder import DamageRecorder
from trimaran.cluster.replica.known_damage.lost_writes import write_lost_writes
from trimaran.cluster.replica.known_damage.record import KnownDamageRecord, read_known_damage
from trimaran.cluster.replica.known_damage.tracker import DOUBT_S, KnownDamage
from trimaran.cluster.replica.remembered_members import RememberedMembers
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.scrub import ScrubCounters
from trimaran.cluster.replica.side_files import (
    DamageRecord,
    has_never_had_members,
    read_damage_record,
    read_members,
    remove_side_files,
    write_members,
)
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.database.disk_store import DiskStore

STATE_DAMAGE = DamageRecord("bad")
GROWN = ABC.with_learner("d", "d:1")
CHILD = configured(["a.1.1", "b.1.1"], "id")


def entries(*indexes):
    return DamageRecord("bad", frozenset(indexes))


def recorder_in(directory, counters):
    return DamageRecorder(directory, counters, RememberedMembers("a", ABC, directory), lambda: None)


@table(
    "first, second, cause, merged",
    more_entries=({1}, {2}, "second", {1, 2}),
    same_entries=({1}, {1}, "first", {1}),
    then_the_state=({1}, (), "second", ()),
    then_an_entry=((), {1}, "first", ()),
)
def test_damage_record_merges_findings_and_counts_them_once(tmp_path, first, second, cause, merged):
    recorder = recorder_in(tmp_path, counters := ScrubCounters())
    with capture_logs() as logs:
        recorder.add("first", frozenset(first))
        record = recorder.add("second", frozenset(second))
    assert record == read_damage_record(tmp_path) == DamageRecord(cause, frozenset(merged))
    assert [log["remedy"] for log in logs] == ["it will be repaired from the other nodes"]
    recorder.add_divergence("differs", "b")
    assert (read_damage_record(tmp_path), counters.damages) == (DamageRecord("differs", frozenset(), True, "b"), 1)


def test_damage_record_tolerates_a_full_disk_but_not_a_failed_one(tmp_path, monkeypatch):
    errors = [OSError(code, "failed") for code in (errno.ENOSPC, errno.EIO)]
    monkeypatch.setattr("trimaran.cluster.replica.side_files.write_atomically", Mock(side_effect=errors))
    recorder = recorder_in(tmp_path, ScrubCounters())
    with capture_logs() as logs:
        recorder.replace(STATE_DAMAGE)
    assert (recorder.cause, [log["log_level"] for log in logs]) == ("bad", ["error"])
    with pytest.raises(StorageFailure):
        recorder.write(STATE_DAMAGE)


def test_damage_record_counts_even_if_unreadable_until_it_is_durably_removed(tmp_path, monkeypatch):
    monkeypatch.setattr("trimaran.cluster.replica.side_files.sync_directory", (synced := []).append)
    (tmp_path / "ailing.json").write_text("{")
    assert read_damage_record(tmp_path).is_state_damage
    assert not has_never_had_members(tmp_path)
    remove_side_files(tmp_path)
    assert (read_damage_record(tmp_path), has_never_had_members(tmp_path), synced) == (None, True, [tmp_path])
    write_members(tmp_path, ABC)
    assert not has_never_had_members(tmp_path)


def store_with(damaged=(), live=()):
    salvage = SimpleNamespace(damaged_messages=lambda _: set(damaged), live_messages=lambda _: set(live))
    return Fake(DiskStore, salvage=salvage, checkpoint_index=5, compaction_failure="")


@table(
    "repairs, is_doubted",
    two=("12", False),
    three=("123", True),
    same_entry=("11", True),
    two_since_a_pass=("12+34", False),
    three_since_a_pass=("1+234", True),
)
def test_log_findings_are_doubted_for_a_while_if_they_keep_returning(tmp_path, repairs, is_doubted):
    known = KnownDamage(tmp_path, ScrubCounters())
    for event in repairs:
        if event == "+":
            known.tolerance.passed_checks += 1
        else:
            known.on_repaired(entries(int(event)), 10)
    for now_s in 9 + DOUBT_S, 10 + DOUBT_S:
        assert known.tolerance.is_enabled is is_doubted
        known.step(store_with(), now_s)
    assert not known.tolerance.is_enabled


def test_known_log_finding_is_logged_once_and_survives_a_restart(tmp_path):
    known = KnownDamage(tmp_path, counters := ScrubCounters())
    known.tolerance.scrub_finding = "odd"
    with capture_logs() as logs:
        for now_s in 1, 2, 3:
            known.step(store_with(), now_s)
    assert (len(logs), counters.known_finding, known.tolerance.is_enabled) == (1, "odd", True)
    assert KnownDamage(tmp_path, counters).tolerance == known.tolerance


def test_state_finding_is_accepted_only_if_all_peers_share_it_and_until_a_clean_pass(tmp_path):
    known = KnownDamage(tmp_path, counters := ScrubCounters(clean_passes=4))
    known.on_shared("c")
    known.on_new_record()
    known.on_shared("b")
    assert not known.accept_if_shared(STATE_DAMAGE, {"b", "c"}, 10)
    for other in entries(1), DamageRecord("bad", is_diverged=True):
        assert (known.accept_if_shared(other, {"b"}, 10), known.has_seen("bad", other)) == (False, False)
    assert [known.accept_if_shared(STATE_DAMAGE, {"b"}, now_s) for now_s in (10, 69, 70)] == [True, False, True]
    assert read_known_damage(tmp_path) == KnownDamageRecord(state_cause="bad")
    for now_s, cause in (80, "bad"), (80.5, "bad"), (81, None):
        known.step(store_with(), now_s)
        assert (counters.known_finding, counters.known_state_cause) == (cause, cause or "")
        counters.clean_passes = 5
    assert not list(tmp_path.iterdir())


def test_state_finding_is_confirmed_to_peers_until_the_first_clean_pass_after_its_resync(tmp_path):
    known = KnownDamage(tmp_path, counters := ScrubCounters(clean_passes=4))
    assert [known.has_seen(cause, STATE_DAMAGE) for cause in ("bad", "other", "")] == [True, False, False]
    known.on_repaired(STATE_DAMAGE, 0)
    for counters.clean_passes in 4, 5:
        known.step(store_with(), counters.clean_passes)
        assert known.has_seen("bad", None) is (counters.clean_passes == 4)


def test_damaged_messages_are_forgotten_once_the_checkpoint_shows_their_deletion(tmp_path):
    known = KnownDamage(tmp_path, counters := ScrubCounters())
    known.on_patched(store_with(damaged={1, 2}), [6, 5])
    assert counters.damaged_messages == 4
    for now_s, live, left in (1, {2, 3}, {5: {2}}), (2, {3}, {}):
        known.step(store_with(live=live), now_s)
        assert read_known_damage(tmp_path).messages == {6: {1, 2}} | left


def test_lost_writes_are_reported_until_the_operator_deletes_their_file(tmp_path):
    write_lost_writes(tmp_path, Fake(DiskStore, loss="cut", last_index=4, damage=DamageError("torn")))
    known = KnownDamage(tmp_path, counters := ScrubCounters())
    known.step(store := store_with(), 1)
    assert counters.known_finding.endswith("entry 4; torn; sends and acks that were acknowledged may be gone")
    (tmp_path / "lost-writes.txt").unlink()
    for now_s, store.compaction_failure in (2, ""), (3, "stuck"):
        known.step(store, now_s)
        assert counters.known_finding == (store.compaction_failure or None)


@table(
    "stored, engine, expected",
    applied=(None, follower(GROWN), GROWN),
    ineligible=(None, follower(GROWN, is_eligible=False), None),
    pending=(None, follower(ALONE, ABC, GROWN), ABC),
    file_newer_than_the_log=(GROWN, follower(ABC, GROWN.with_voter("d")), GROWN),
    change_of_the_only_voter=(None, follower(ALONE, GROWN), GROWN),
    founding=(None, follower(ABC.with_learner("a.1.1", "a:2"), CHILD), CHILD),
)
def test_members_are_remembered_only_once_they_cannot_be_reverted(tmp_path, stored, engine, expected):
    if stored:
        write_members(tmp_path, stored)
    members = RememberedMembers("a", ABC, tmp_path)
    members.follow(Fake(Replica, engine=engine))
    assert (read_members(tmp_path), members.current) == (expected, expected or ABC)
    (tmp_path / "members.json").unlink(missing_ok=True)
    members.follow(Fake(Replica, engine=follower(copy(members.current))))
    assert not (expected and read_members(tmp_path)), "unchanged members are not written again"


@table(
    "latest, kept, for_new",
    newer=(GROWN, GROWN, GROWN),
    same_age=(configured("abd", "id"), None, ABC),
    foreign=(configured("abcd"), None, ABC),
    without_itself=(ABC.without("a"), ABC.without("a"), ABC),
)
def test_members_before_a_reset_are_kept_only_if_newer(tmp_path, latest, kept, for_new):
    members = RememberedMembers("a", ABC, tmp_path)
    members.keep_if_newer(Fake(Replica, engine=follower(latest)))
    assert (read_members(tmp_path), members.for_new_replica) == (kept, for_new)
    assert members.other_voters(Fake(Replica, engine=follower(configured("ax")))) == {"b", "c", "x"}


def test_members_of_the_parent_shard_are_forgotten_after_a_split(tmp_path):
    write_members(tmp_path, ABC.with_learner("a.1.1", "a:2"))
    assert RememberedMembers("a.1.1", CHILD, tmp_path).current == CHILD
    members = RememberedMembers("a.1.1", ABC, tmp_path)
    members.change_shard(CHILD)
    assert members.current == CHILD
    members.follow(Fake(Replica, engine=follower(CHILD, CHILD.without("b.1.1"))))
    assert read_members(tmp_path) == CHILD


@table("name, is_eligible", lost=("a", False), data_replica=("a.1.1", True))
def test_founders_are_restored_only_from_a_complete_log_of_shard_0(tmp_path, name, is_eligible):
    engine = follower(GROWN, is_eligible=is_eligible, is_changed=False)
    assert not RememberedMembers(name, ABC, tmp_path).restore_founders(Fake(Replica, engine=engine))
