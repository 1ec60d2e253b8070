"""Repair, told on replicas with real files: who is damaged begins again without its store, if it can be spared."""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.memory_cluster import MemoryCluster
from tests.storage.harness import quick_directory
from trimaran.cluster.metrics import ProcessMetrics
from trimaran.cluster.network.wire import LocalReadRequest, MemberChangeRequest
from trimaran.cluster.raft.membership import Membership, configured
from trimaran.cluster.raft.messages import AppendEntries, Message, ResetApproved, ResetRequest
from trimaran.cluster.replica import entry_repair, replica, scrub
from trimaran.cluster.replica.lifecycle import Lifecycle, TickResult
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import ROUND_S, ResetPoll
from trimaran.cluster.replica.scrub import ScrubCounters, ScrubSettings
from trimaran.cluster.replica.side_files import DamageRecord, read_damage_record, write_members
from trimaran.cluster.replica.stub import RepairStub
from trimaran.storage.base.disk import DAMAGED_FOLDER, STATE, STORE
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import BadChecksumError, encode_block, messages_in
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.keys import ACCESS, SHARD_KEY
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.messages import Browse, ChangeMessage
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.options import Options, Run
from trimaran.storage.properties import decode_properties
from trimaran.storage.queries.deliveries import GARBLED
from trimaran.storage.settings import QueueSettings

NOTE = msgspec.json.encode(DamageRecord("it was damaged"))
KEY = CreateAccessKey("FIRSTADMIN000000", b"sealed", ["admin"], ["*"], "for a test")
MARK = b"a body that is found nowhere else"


@pytest.fixture
def ward(monkeypatch: pytest.MonkeyPatch) -> Iterator[DiskCluster]:
    monkeypatch.setattr(scrub, "SPAN_RECORDS", 7)
    with quick_directory() as directory:
        ward = filled(DiskCluster(Path(directory)))
        yield ward
        ward.close()


@pytest.fixture
def incurable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody has the damaged entries, and no state alone helps: what is left is to set the store aside."""
    monkeypatch.setattr(DiskStore, "read_patch", lambda store, hole: None)
    monkeypatch.setattr(entry_repair, "PASSES_MAX", 1)
    monkeypatch.setattr(Replica, "may_resync", False)


def filled(ward: DiskCluster) -> DiskCluster:
    ward.start()
    ward.run_until(lambda: any(replica.report().serving for replica in ward.replicas.values()))
    ward.do(PutQueue("q", QueueSettings()))
    for number in range(9):
        ward.do(PutQueue(f"q{number}", QueueSettings()))
        ward.do(Send("q", 1), encode_block([(MARK + b" %d" % number, b"")]))
    ward.stop(*ward.names)  # the log of an earlier life is in files that are complete, so that it is read again
    ward.start()
    ward.run_until(lambda: any(replica.report().serving for replica in ward.replicas.values()))
    ward.run(0.2)
    return ward


def follower(ward: DiskCluster) -> str:
    return next(name for name in ward.names if name != ward.leader)


def flip(directory: Path, what: bytes = MARK + b" 3") -> None:
    """Flip a bit of `what` wherever it is in a replica's store, at rest or under a running one."""
    count = 0
    for path in (directory / STORE).rglob("*.*"):
        if path.suffix == ".spare":  # it may be removed in the background
            continue
        data = path.read_bytes()
        with path.open("r+b") as file:
            for found in re.finditer(re.escape(what), data):
                file.seek(found.start())
                file.write(bytes((data[found.start()] ^ 1,)))
                count += 1
    assert count


def state_of(directory: Path) -> Path:
    """The file with the state of a replica's store."""
    return directory / STORE / STATE / "data.mdb"


def cut_short(path: Path) -> None:
    """Cut off more of a file than room behind its last page, and pages that are free: those would not be missed."""
    os.truncate(path, 3 * 4096)


def spoil(ward: DiskCluster, name: str) -> None:
    """Give a record of one replica another value, with the checksum that belongs to it."""
    store = ward.lifecycles[name].store
    assert store is not None
    (key, value), *_ = store.scan(b"n")
    store.begin()
    store.put(key, value[:-1] + bytes((value[-1] ^ 1,)))
    store.commit()


def is_well(ward: DiskCluster) -> bool:
    """Everybody is up, counts, knows of no damage, and has the same state."""
    replicas = list(ward.replicas.values())
    return (
        len(replicas) == len(ward.names)
        and all(isinstance(replica, Replica) for replica in replicas)
        and all(replica.engine.is_trusted and not replica.report().scrub.ailing for replica in replicas)
        and len({replica.engine.applied_index for replica in replicas}) == 1
        and any(replica.report().serving for replica in replicas)
        and len(ward.digests()) == 1
    )


def damages(ward: DiskCluster) -> dict[str, tuple[int, int]]:
    """How much damage each has found, and repaired."""
    return {
        name: (lifecycle.counters.damages, lifecycle.counters.repairs) for name, lifecycle in ward.lifecycles.items()
    }


def check_nothing_is_lost(ward: DiskCluster) -> None:
    queue = ward.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    assert queue.ready == 9
    received = ward.do(Receive("q", 100, 60_000, 77))
    assert isinstance(received, Received)
    assert sum(delivery.count for delivery in received.deliveries) == 9


@pytest.mark.parametrize("damage", ["a flipped bit", "a silent difference"])
@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.usefixtures("incurable")
def test_a_damaged_replica_is_found_and_repaired(ward: DiskCluster, leads: bool, damage: str) -> None:
    wrong = ward.leader if leads else follower(ward)
    if damage == "a flipped bit":
        flip(ward.path(wrong))
    else:
        spoil(ward, wrong)
    ward.scrub_now()
    assert ward.lifecycles[wrong].counters.damages == 1
    ward.run_until(lambda: is_well(ward))
    assert damages(ward) == {name: (1, 1) if name == wrong else (0, 0) for name in ward.names}
    assert (ward.path(wrong) / DAMAGED_FOLDER).exists()
    assert read_damage_record(ward.path(wrong)) is None
    check_nothing_is_lost(ward)
    ward.scrub_now()
    assert damages(ward)[wrong] == (1, 1), "it is sound now"


def test_without_the_scrub_a_flipped_bit_stays_where_it_is(ward: DiskCluster) -> None:
    flip(ward.path(follower(ward)))
    ward.run(20.0)
    assert set(damages(ward).values()) == {(0, 0)}


def test_a_leader_that_meets_damage_goes_on_as_a_follower_until_it_is_repaired(ward: DiskCluster) -> None:
    """A receive reads a body that is not what was sent."""
    leader = ward.leader
    ward.stop(leader)
    flip(ward.path(leader))
    ward.start(leader)
    ward.run_until(lambda: is_well(ward))
    ward.replicas[ward.leader].engine.transfer(leader)
    ward.run_until(lambda: {name for name in ward.names if ward.replicas[name].report().serving} == {leader})
    ward.ask(Receive("q", 100, 60_000, 77))
    ward.run_until(lambda: ward.lifecycles[leader].counters.damages == 1)
    assert isinstance(ward.replicas[leader], Replica), "it still follows, votes and acknowledges"
    ward.run_until(lambda: is_well(ward))
    assert damages(ward)[leader] == (1, 1)
    queue = ward.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    assert queue.ready + queue.leased == 9


@pytest.mark.parametrize("key", [ACCESS, SHARD_KEY], ids=["told in reports", "measured"])
def test_damage_in_what_is_told_between_ticks_is_repaired_too(ward: DiskCluster, key: bytes) -> None:
    wrong = follower(ward)
    ward.do(KEY)
    ward.run_until(lambda: is_well(ward))
    store = ward.lifecycles[wrong].store
    assert store is not None
    state = store._state
    state._hot.pop(key, None)
    state.transaction.put(key, b"nonsense", db=state.tables.state)
    ward.replicas[wrong].report()
    ward.lifecycles[wrong].measure(ProcessMetrics(), [])
    ward.run_until(lambda: ward.lifecycles[wrong].counters.repairs == 1)
    ward.run_until(lambda: is_well(ward))
    assert ward.replicas[wrong].report().access_index == ward.replicas[ward.leader].report().access_index > 0
    measured = ward.lifecycles[wrong].measure(ProcessMetrics(), [])
    assert (measured.role, measured.queues) == ("follower", 10)


DAMAGE_AT_REST = {
    "its end cut off": cut_short,
    "no database at all": lambda path: path.write_bytes(b"nonsense" * 10_000),
}


@pytest.mark.parametrize("what", DAMAGE_AT_REST)
def test_a_store_that_cannot_be_opened_is_repaired(ward: DiskCluster, what: str) -> None:
    wrong = follower(ward)
    ward.stop(wrong)
    DAMAGE_AT_REST[what](state_of(ward.path(wrong)))
    ward.start(wrong)
    assert isinstance(ward.replicas[wrong], RepairStub)
    assert "cannot be used" in str(ward.replicas[wrong].report().trouble)
    ward.run_until(lambda: is_well(ward))
    assert damages(ward)[wrong] == (1, 1)
    check_nothing_is_lost(ward)


def test_a_store_that_cannot_be_opened_is_repaired_though_a_member_has_gone_meanwhile(tmp_path: Path) -> None:
    """It remembers four voters. The two that are left are no majority of those, but of the three there are now."""
    ward = DiskCluster(tmp_path, "abcd")
    ward.start()
    ward.run(1.0)
    ward.do(PutQueue("q", QueueSettings()))
    gone, wrong = [name for name in ward.names if name != ward.leader][:2]
    ward.run_until(lambda: len(ward.digests()) == 1)
    ward.stop(wrong)
    state_of(ward.path(wrong)).write_bytes(b"nonsense" * 10_000)
    assert ward.replicas[ward.leader].change_members("gateway", MemberChangeRequest(1, "remove", gone))
    ward.run_until(lambda: gone not in ward.replicas[ward.leader].engine.memberships.known[0].voters)
    ward.stop(gone)
    ward.start(wrong)
    assert gone in ward.replicas[wrong].engine.membership.voters
    ward.run_until(lambda: ward.lifecycles[wrong].counters.repairs == 1)
    assert gone not in ward.replicas[wrong].engine.membership.voters
    ward.close()


@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.usefixtures("incurable")
def test_a_replica_whose_store_was_set_aside_knows_who_belongs_to_its_cluster(
    tmp_path: Path, is_readable: bool
) -> None:
    """Of those that it was configured with nobody may be left, and it may have joined from another cluster's name."""
    ward = DiskCluster(tmp_path, "abcd")
    ward.start()
    ward.run(1.0)
    ward.do(PutQueue("q", QueueSettings()))
    gone, wrong = [name for name in ward.names if name != ward.leader][:2]
    if not is_readable:
        ward.stop(wrong)
        state_of(ward.path(wrong)).write_bytes(b"nonsense" * 10_000)
    assert ward.replicas[ward.leader].change_members("gateway", MemberChangeRequest(1, "remove", gone))
    ward.run_until(lambda: gone not in ward.replicas[ward.leader].engine.memberships.known[0].voters)
    ward.run(1.0)
    ward.stop(gone)
    if is_readable:
        ward.lifecycles[wrong].report_damage(DamageError("a test"))
    else:
        ward.start(wrong)
    aside = ward.path(wrong) / DAMAGED_FOLDER
    ward.run_until(aside.exists)
    for _ in range(2):
        engine = ward.replicas[wrong].engine
        assert engine.is_lost
        assert engine.membership.members == ward.replicas[ward.leader].engine.membership.members
        assert engine.membership.cluster == "c"
        ward.stop(wrong)
        ward.start(wrong)
    ward.run_until(lambda: ward.lifecycles[wrong].counters.repairs == 1)
    ward.close()


THREE = configured({"a": "", "b": "", "c": ""}, "c")
FOUR = THREE.with_learner("d", "d:1")


@pytest.mark.parametrize(
    ("remembered", "last", "expected"),
    [
        (THREE, FOUR, FOUR),
        (FOUR, THREE, FOUR),  # it was catching up, and had not come that far
        (THREE, msgspec.structs.replace(FOUR, cluster="another"), THREE),
        (THREE, THREE.without("c"), THREE),
    ],
    ids=["later", "earlier", "another cluster's", "without itself"],
)
def test_the_members_that_are_begun_with_anew_are_the_last_that_are_known(
    ward: DiskCluster, remembered: Membership, last: Membership, expected: Membership, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_members(ward.path("c"), remembered)
    ward.stop("c")
    ward.start("c")
    lifecycle = ward.lifecycles["c"]
    lifecycle._membership = remembered
    patient = RepairStub("c", "a test", last, ScrubCounters(), post=lambda node, message: None, monotonic=lambda: 0.0)
    monkeypatch.setattr(RepairStub, "is_reset_approved", True)
    lifecycle.replica, lifecycle._record = patient, DamageRecord("a test")
    lifecycle.close()
    assert lifecycle.tick() is TickResult.RESTARTED
    assert isinstance(lifecycle.replica, Replica)
    assert lifecycle.replica.engine.membership.members == expected.members


def test_who_cannot_read_a_store_hears_only_of_later_members_of_its_cluster() -> None:
    three = configured({"a": "", "b": "", "c": ""}, "c")
    four = three.with_learner("d", "d:1")
    known, later = four.with_voter("d"), four.with_voter("d").without("a")
    assert three.age < four.age < known.age < later.age
    assert four.age < four.without("d").age, "a learner that goes"
    patient = RepairStub("c", "a test", known, ScrubCounters(), post=lambda node, message: None, monotonic=lambda: 0.0)
    for told in (None, three, four, msgspec.structs.replace(later, cluster="another")):
        patient.deliver("b", ResetApproved(1, 1, told))
        assert patient.engine.membership == known
    patient.deliver("b", ResetApproved(1, 1, later))
    assert patient.engine.membership == later
    assert patient.engine.memberships.version == 1, "the shard connects to whom it names"


def test_a_damaged_end_of_the_journal_is_never_a_shorter_journal(ward: DiskCluster) -> None:
    """The last entry is acknowledged by the damaged one and the leader only: it must not be voted away."""
    wrong, away = (name for name in ward.names if name != ward.leader)
    leader = ward.leader
    ward.stop(away)
    ward.do(Send("q", 1), encode_block([(b"the last entry that was acknowledged", b"")]))
    ward.stop(leader, wrong)
    flip(ward.path(wrong), b"the last entry that was acknowledged")
    ward.start(wrong, away)
    ward.run(10.0)
    assert isinstance(ward.replicas[wrong], RepairStub)
    assert not any(replica.report().serving for replica in ward.replicas.values()), "nobody leads without the entry"
    ward.start(leader)
    ward.run_until(lambda: is_well(ward))
    queue = ward.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    assert queue.ready == 10


def test_a_replica_whose_log_has_lost_something_counts_again_when_it_has_everything(
    ward: DiskCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = follower(ward)
    ward.stop(wrong)
    open_store = ward.open_store

    def open_lossy(name: str) -> DiskStore:
        store = open_store(name)
        store._log.has_lost_data = True
        return store

    with monkeypatch.context() as patch:
        patch.setattr(ward, "open_store", open_lossy)
        ward.start(wrong)
    assert ward.replicas[wrong].engine.is_lost
    ward.run_until(lambda: is_well(ward))
    assert damages(ward)[wrong] == (1, 1)
    ward.stop(wrong)
    ward.start(wrong)
    assert not ward.replicas[wrong].engine.is_lost


def test_a_single_replica_does_not_start_on_a_log_that_has_lost_something(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ward = alone(tmp_path)
    ward.stop("a")
    monkeypatch.setattr(DiskStore, "has_lost_data", True)
    with pytest.raises(DamageError, match="has lost entries"):
        ward.start("a")


def test_of_two_that_are_damaged_neither_is_set_aside(ward: DiskCluster) -> None:
    """Each may have what the other has lost."""
    wrong = [name for name in ward.names if name != ward.leader]
    ward.stop(*wrong)
    before = {}
    for name in wrong:
        path = state_of(ward.path(name))
        cut_short(path)
        before[name] = path.read_bytes()
    ward.start(*wrong)
    ward.run(30.0)
    for name in wrong:
        assert isinstance(ward.replicas[name], RepairStub)
        assert state_of(ward.path(name)).read_bytes() == before[name]
        assert "waiting to be repaired from the other nodes" in str(ward.replicas[name].report().trouble)
    assert not any(replica.report().serving for replica in ward.replicas.values())


@pytest.mark.usefixtures("incurable")
def test_two_found_at_once_are_repaired_by_nobody_who_is_ailing(ward: DiskCluster) -> None:
    """Both followers find damage at the same time, and go on following: the cluster serves, and loses nothing."""
    wrong = [name for name in ward.names if name != ward.leader]
    for name in wrong:
        ward.replicas[name].scrub.damage = "found in the same tick"
    ward.run(10.0)
    assert {name for name in ward.names if damages(ward)[name] == (1, 0)} == set(wrong)
    assert not any((ward.path(name) / DAMAGED_FOLDER).exists() for name in wrong)
    assert all(isinstance(replica, Replica) for replica in ward.replicas.values())
    check_nothing_is_lost(ward)


@pytest.mark.usefixtures("incurable")
def test_two_found_one_after_the_other_are_repaired_one_after_the_other(ward: DiskCluster) -> None:
    wrong = [name for name in ward.names if name != ward.leader]
    ward.replicas[wrong[0]].scrub.damage = "found first"
    ward.run_until(lambda: ward.replicas[wrong[0]].engine.is_lost)
    ward.replicas[wrong[1]].scrub.damage = "found while the other had not come back"
    away = set()
    while not is_well(ward):
        ward.run(0.02)
        away.add(frozenset(name for name in ward.names if not ward.replicas[name].engine.is_trusted))
    assert max(map(len, away)) == 1
    assert {name for name in ward.names if damages(ward)[name] == (1, 1)} == set(wrong)
    check_nothing_is_lost(ward)


@pytest.mark.usefixtures("incurable")
def test_while_another_is_away_nobody_is_set_aside(ward: DiskCluster) -> None:
    wrong, away = (name for name in ward.names if name != ward.leader)
    flip(ward.path(wrong))
    ward.stop(away)
    ward.scrub_now()
    ward.run(10.0)
    assert damages(ward)[wrong] == (1, 0)
    check_nothing_is_lost(ward)
    ward.start(away)
    ward.run_until(lambda: is_well(ward))
    assert damages(ward)[wrong] == (1, 1)


@pytest.mark.usefixtures("incurable")
def test_an_ailing_replica_knows_it_after_a_restart_and_answers_no_reads(ward: DiskCluster) -> None:
    wrong, away = (name for name in ward.names if name != ward.leader)
    flip(ward.path(wrong))
    ward.stop(away)
    ward.scrub_now()
    ward.run(0.5)
    ward.stop(wrong)
    ward.start(wrong)
    assert ward.replicas[wrong].damage is not None
    look = ward.lifecycles[wrong].read_local(LocalReadRequest(1, GetQueue("q")))
    assert isinstance(look.outcome, Refused), "nor answers what it has applied"
    ward.start(away)
    ward.run_until(lambda: is_well(ward))
    check_nothing_is_lost(ward)


def test_an_ailing_leader_brings_another_up_to_date_and_hands_over_but_serves_nothing(ward: DiskCluster) -> None:
    """Besides the dead leader only the ailing replica holds what was committed last: at first nobody else can lead."""
    leader = ward.leader
    wrong, behind = (name for name in ward.names if name != leader)
    ward.stop(behind)
    ward.do(Send("q", 1), encode_block([(b"the tenth", b"")]))
    ward.run(0.1)
    ward.replicas[wrong].scrub.damage = "found just now"
    ward.run(0.1)
    ward.stop(leader)
    ward.start(behind)
    has_led = False
    while ward.replicas[behind].report().serving is False:
        ward.run(0.02)
        has_led |= ward.replicas[wrong].engine.is_leader
        assert not ward.replicas[wrong].report().serving
        assert ward.now_s < 1060.0
    assert has_led
    assert ward.leader == behind
    assert damages(ward)[wrong] == (1, 0)
    queue = ward.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    assert queue.ready == 10


@pytest.mark.parametrize("moment", ["before anything", "set aside", "a new store", "it knows that it is lost"])
@pytest.mark.usefixtures("incurable")
def test_a_crash_at_any_step_of_setting_aside_leaves_it_lost_or_ailing(ward: DiskCluster, moment: str) -> None:
    wrong, away = (name for name in ward.names if name != ward.leader)
    flip(ward.path(wrong))
    ward.stop(away)
    ward.scrub_now()
    ward.run(0.5)
    ward.stop(wrong)
    path, note = ward.path(wrong), ward.path(wrong) / "ailing.json"
    remembered = note.read_bytes()
    if moment != "before anything":
        (path / STORE).replace(path / DAMAGED_FOLDER)
    if moment == "a new store":
        ward.open_store(wrong).close()
    if moment == "it knows that it is lost":
        ward.start(wrong)
        ward.stop(wrong)
        note.write_bytes(remembered)
    ward.start(wrong)
    replica = ward.replicas[wrong]
    if moment == "before anything":
        assert replica.damage is not None
    elif moment != "it knows that it is lost":
        assert replica.engine.is_lost
    if replica.damage is None:
        ward.run(3.0)
        assert not replica.engine.is_trusted, "nobody can vouch for it yet"
    ward.start(away)
    ward.run_until(lambda: is_well(ward))
    check_nothing_is_lost(ward)


def test_a_cluster_of_which_all_were_set_aside_does_not_begin_as_an_empty_one(ward: DiskCluster) -> None:
    ward.stop(*ward.names)
    for name in ward.names:
        path = ward.path(name)
        (path / STORE).replace(path / DAMAGED_FOLDER)
        (path / "ailing.json").write_bytes(NOTE)
    ward.start()
    ward.run(20.0)
    assert all(replica.engine.is_lost and replica.engine.leader is None for replica in ward.replicas.values())


def test_an_empty_replica_founds_nothing_beside_a_lost_one(ward: DiskCluster) -> None:
    ward.stop(*ward.names)
    for name in ward.names:
        shutil.rmtree(ward.path(name) / STORE)
    (ward.path("a") / "ailing.json").write_bytes(NOTE)
    ward.start()
    ward.run(20.0)
    assert all(replica.engine.leader is None for replica in ward.replicas.values())
    assert not any(replica.engine._trust.may_vote() for replica in ward.replicas.values())


def alone(directory: Path) -> DiskCluster:
    return filled(DiskCluster(directory, "a", ScrubSettings(interval_ms=0)))


def test_a_single_replica_says_that_it_is_damaged_and_serves_on(tmp_path: Path) -> None:
    ward = alone(tmp_path)
    flip(ward.path("a"))
    ward.scrub_now()
    ward.run(5.0)
    assert damages(ward) == {"a": (1, 0)}
    assert "is damaged" in str(ward.replicas["a"].report().trouble)
    assert isinstance(ward.do(GetQueue("q")), QueueInfo)
    ward.ask(Receive("q", 100, 1000, 77))
    ward.run(2.0)
    assert isinstance(ward.do(GetQueue("q")), QueueInfo), "the store was read anew: the read alone might have failed"
    ward.ask(Receive("q", 100, 60_000, 78))
    with pytest.raises(BadChecksumError):
        ward.run(1.0)
    ward.close()


def test_a_damaged_replica_that_serves_on_asks_for_access_keys_as_before(tmp_path: Path) -> None:
    """Were it to say that there are none, everybody on its machine would be let in."""
    ward = alone(tmp_path)
    ward.do(KEY)
    index = ward.replicas["a"].report().access_index
    ward.replicas["a"].scrub.damage = "damaged"
    ward.run(0.1)
    report = ward.replicas["a"].report()
    assert (report.serving, report.access_index) == (True, index)
    assert index > 0
    ward.do(msgspec.structs.replace(KEY, id="SECONDADMIN00000"))
    assert ward.replicas["a"].report().access_index > index
    ward.close()


def test_a_single_replica_does_not_start_on_a_store_that_cannot_be_opened(tmp_path: Path) -> None:
    ward = alone(tmp_path)
    ward.stop("a")
    path = state_of(ward.path("a"))
    cut_short(path)
    with pytest.raises(DamageError, match="truncated"):
        ward.start("a")


def test_a_message_that_was_never_right_is_given_up(ward: DiskCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its checksum was wrong when it was logged, and it is the same everywhere: to set stores aside would help nobody.

    The leader refuses such messages; this one went wrong in its memory after it had looked.
    """
    monkeypatch.setattr(replica, "is_intact", lambda operation, messages: True)
    leader = ward.replicas[ward.leader]
    block = encode_block([(body, b"") for body in (b"before", b"right", b"after")]).replace(b"right", b"wron\xff")
    ward.do(PutQueue("dead", QueueSettings()))
    ward.do(PutQueue("poison", QueueSettings(dead_letter_queue="dead", dedup_window_ms=1000, dedup_by="content")))
    ward.do(Send("poison", 3), block)
    received = ward.do(Receive("poison", 10, 60_000, 1))
    assert isinstance(received, Received)
    assert [(each.message_id, each.count, each.attempt) for each in received.deliveries] == [(1, 1, 1), (3, 1, 1)]
    assert [bytes(message.body) for message in messages_in(ward.last_block, 2)] == [b"before", b"after"]
    ward.run(0.1)
    assert GARBLED in repr(ward.do(Browse("dead", 0, 10)))
    (shown,) = messages_in(ward.last_block, 1)
    assert (bytes(shown.body), decode_properties(shown.properties).binary) == (b"wron\xff", True)
    ward.do(ChangeMessage("dead", 1, properties=b"\x80"))
    received = ward.do(Receive("dead", 10, 60_000, 2))
    assert isinstance(received, Received)
    assert received.deliveries == []
    ward.run_until(lambda: is_well(ward))
    assert ward.replicas[ward.leader] is leader
    assert set(damages(ward).values()) == {(0, 0)}


@pytest.mark.usefixtures("incurable")
def test_damage_on_a_full_disk_ends_nobody_and_waits_for_room(ward: DiskCluster) -> None:
    def write(path: Path, content: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    wrong = follower(ward)
    flip(ward.path(wrong))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trimaran.cluster.replica.side_files.write_atomically", write)
        ward.scrub_now()
        ward.run(3.0)
    assert (damages(ward)[wrong], (ward.path(wrong) / DAMAGED_FOLDER).exists()) == ((1, 0), False)
    ward.run_until((ward.path(wrong) / DAMAGED_FOLDER).exists, 0.1)


def test_a_body_that_rotted_after_it_was_read_once_is_damage(ward: DiskCluster) -> None:
    leader = ward.leader
    received = ward.do(Receive("q", 1, 1000, 5))
    assert isinstance(received, Received)
    ward.run(2.0)
    flip(ward.path(leader), MARK + b" 0")
    ward.ask(Receive("q", 9, 1000, 6))
    ward.run_until(lambda: ward.lifecycles[leader].counters.repairs == 1)
    ward.run_until(lambda: is_well(ward))
    assert damages(ward)[leader] == (1, 1)


def test_what_opens_a_store_that_fails_for_another_reason_is_not_repaired(tmp_path: Path) -> None:
    def fail() -> DiskStore:
        raise PermissionError(13, "Permission denied")

    with pytest.raises(PermissionError):
        Lifecycle(
            "a",
            configured("abc"),
            tmp_path,
            open_store=fail,
            make=lambda store, counters, ailing: pytest.fail("there is no store"),
            post=lambda node, message: None,
            monotonic=lambda: 0.0,
        )
    assert read_damage_record(tmp_path) is None


def test_who_spares_another_is_sound_and_holds_all_that_the_other_had_committed() -> None:
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    told: list[tuple[str, Message]] = []
    replica = trio.replicas[next(name for name in trio.names if name != trio.leader)]
    replica._health._post = lambda node, message: told.append((node, message))

    def is_reset_approved(index: int) -> bool:
        told.clear()
        replica.deliver("a", ResetRequest(1, 5, index, "damaged"))
        replica.tick()
        return any(isinstance(message, ResetApproved) and message.round == 5 for _, message in told)

    assert is_reset_approved(replica.engine.durable_index)
    assert not is_reset_approved(replica.engine.durable_index + 1)
    replica.engine._trust._value = None
    assert not is_reset_approved(0), "the word of an unborn replica does not count"
    replica.engine._trust._value = b"1"
    assert is_reset_approved(0)
    trio.block(trio.leader)
    trio.run(0.1)
    replica.disconnected(trio.names[0])
    replica.disconnected(trio.names[1])
    replica.disconnected(trio.names[2])
    replica.tick()
    assert not is_reset_approved(0), "without a leader it does not know what is committed"


def test_entries_that_another_leader_never_committed_are_not_taken_for_those_that_are() -> None:
    """An old leader's tail is long enough, but other than what the ailing replica had committed."""
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    old = trio.leader
    for number in range(3):
        trio.do(PutQueue(f"q{number}", QueueSettings()))
    trio.block(old)
    for number in range(3):
        trio.replicas[old].request("gateway", memoryview(encode_item(8, number + 1, PutQueue("r", QueueSettings()))))
        trio.run(0.02)
    trio.run(3.0)
    (ailing,) = {name for name in trio.names if name not in (old, trio.leader)}
    new, behind = trio.replicas[trio.leader].engine, trio.replicas[old]
    index = trio.replicas[ailing].engine.commit_index
    assert behind.engine.last_index >= index, "of other entries"
    told: list[Message] = []
    behind._health._post = lambda node, message: told.append(message)
    behind.deliver(
        trio.leader, AppendEntries(new.current_term, new.last_index, new.current_term, [], new.commit_index, 0, 0.0)
    )
    behind.deliver(ailing, ResetRequest(new.current_term, 1, index, "damaged"))
    behind.tick()
    assert behind.engine.leader == trio.leader
    assert not any(isinstance(message, ResetApproved) for message in told)


@pytest.mark.parametrize("wrong", [0, 1])
def test_a_sound_replica_leads_rather_than_an_ailing_one(wrong: int) -> None:
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    leader = trio.leader
    others = [name for name in trio.names if name != leader]
    trio.replicas[others[wrong]].scrub.damage = "damaged"
    trio.run(0.1)
    trio.crash(leader)
    for _ in range(100):
        trio.run(0.02)
        assert not trio.replicas[others[wrong]].engine.is_leader
    assert trio.leader == others[1 - wrong]


def test_an_ailing_leader_serves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    leader = trio.replicas[trio.leader]
    trio.do(PutQueue("q", QueueSettings()))
    trio.do(Send("q", 1, [Run(1, Options(delay_ms=50))]), encode_block([(b"later", b"")]))
    monkeypatch.setattr(leader.engine, "transfer", lambda cause: None)
    leader.scrub.damage = "damaged"
    trio.run(0.1)
    assert leader.engine.is_leader
    assert not leader.report().serving
    assert leader.next_wakeup() > trio.now_s, "it does not wait for what it may not propose"
    item = encode_item(7, 1, GetQueue("q"))
    assert not leader.request("gateway", memoryview(item))


def test_only_answers_of_the_present_round_count() -> None:
    asked: list[Message] = []
    repair = ResetPoll("a", "damaged", voters=lambda: "abcde", broadcast=asked.append)
    repair.step(0.0)
    for node in "abc":
        repair.on_approval(node, ResetApproved(1, 1))
    assert not repair.is_reset_approved, "its own word does not count"
    repair.step(ROUND_S)
    for node in "de":
        repair.on_approval(node, ResetApproved(1, 2))
        repair.on_approval(node, ResetApproved(1, 2))
    repair.on_approval("b", ResetApproved(1, 1))
    assert not repair.is_reset_approved, "this was said too long ago"
    repair.on_approval("b", ResetApproved(1, 2))
    assert repair.is_reset_approved
    assert [message.round for message in asked if isinstance(message, ResetRequest)] == [1, 2]


@pytest.mark.parametrize("finds_it", ["before anything", "set aside"])
def test_whom_to_ask_is_known_even_if_the_store_cannot_be_opened(ward: DiskCluster, finds_it: str) -> None:
    """The configuration may be older than the record."""
    wrong = follower(ward)
    ward.replicas[ward.leader].change_members("gateway", MemberChangeRequest(1, "add", "d", "d:1"))
    record = configured({"a": "", "b": "", "c": ""}, "c").with_learner("d", "d:1")
    ward.run_until(lambda: ward.replicas[wrong].engine.memberships.applied == record)
    ward.stop(wrong)
    path = ward.path(wrong)
    cut_short(state_of(path))
    if finds_it == "set aside":
        ward.start(wrong)
        ward.run_until(lambda: (path / DAMAGED_FOLDER).exists())
        ward.stop(wrong)
        state_of(path).write_bytes(b"nonsense" * 10_000)
    ward.start(wrong)
    patient = ward.replicas[wrong]
    assert isinstance(patient, RepairStub)
    assert patient.engine.membership == record
    ward.run_until(lambda: is_well(ward))
