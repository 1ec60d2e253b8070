"""What a replica logs and stores without a request: upgrades, the calendar, and its clock's reference."""

from types import SimpleNamespace

from structlog.testing import capture_logs

from tests.cluster.replica.fakes import ABC, ALONE, Fake, calls, follower, open_state, table
from trimaran.cluster.leader.wall_clocks import WallClocks
from trimaran.cluster.raft.clock import DOWNTIME_MS_MAX, ClusterClock
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import timekeeping
from trimaran.cluster.replica.host import ReplicaSettings
from trimaran.cluster.replica.levels import Levels
from trimaran.cluster.replica.timekeeping import IDLE_ENTRY_MS, Timekeeper
from trimaran.cluster.replica.upgrades import Upgrades
from trimaran.storage import keys
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.dates import Calendar
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED
from trimaran.storage.limits import KEY_WINDOW_MS
from trimaran.storage.operations.entry import decode_entry
from trimaran.storage.operations.key_record import RequireEncryption
from trimaran.storage.operations.levels import AdoptMigration, RaiseLevel
from trimaran.storage.operations.timers import SetCalendar
from trimaran.storage.records.migration import Migration


def proposed(engine):
    return [[item.operation for item in decode_entry(payload)[1]] for (payload,) in calls(engine, "propose")]


AUTO_FINISH = ReplicaSettings(tuning=Tuning(), disk_reserve_bytes=0, auto_finish_upgrade=True)


@table(
    "name, last_index, is_encrypted, requires",
    encrypted_founders=("a", 1, True, True),
    plain=("a", 1, False, False),
    existing_cluster=("a", 2, True, False),
    data_shard=("a.1.1", 1, True, False),
)
def test_level_raise_of_encrypted_founders_requires_encryption(name, last_index, is_encrypted, requires):
    engine = follower(configured([name]), name=name, propose=10)
    store = Fake(MemoryStore, last_index=last_index, applied=(1, 0), is_encrypted=is_encrypted)
    levels = Levels(name, store, engine.memberships, set(), AUTO_FINISH, lambda: True)
    upgrades = Upgrades(store, engine, set(), levels, lambda applied: applied.policy)
    assert upgrades.holds_requests
    progress = (False, 9, 0), (True, 9, 1), (True, 9, 1), (True, 10, 2)
    for engine.has_applied_own_term, engine.log.applied_index, times in progress:
        upgrades.propose(1, 1)
        assert proposed(engine) == ([[RaiseLevel(LEVEL_MAX)]] + [[RequireEncryption(True)]] * requires) * times


@table(
    "supported, connected, due",
    ready=(LEVEL_MAX, {"b"}, LEVEL_MAX),
    old=(LEVEL_SERVED, {"b"}, LEVEL_SERVED),
    absent=(LEVEL_MAX, set(), LEVEL_SERVED),
)
def test_auto_finish_needs_every_member_connected_and_upgraded(supported, connected, due):
    store = Fake(MemoryStore, last_index=9)
    levels = Levels("a", store, follower(configured("ab")).memberships, connected, AUTO_FINISH, lambda: True)
    levels.announced("b", supported)
    assert levels.due() == RaiseLevel(due)


def agreement_of(adopted, members=ABC, **announced):
    state = open_state({keys.MIGRATION_KEY: Migration(5, 0, adopted, 1000)})
    upgrades = Upgrades(state, follower(members), announced.keys(), Fake(Levels), lambda applied: applied.policy)
    for node, index in announced.items():
        upgrades.announced(node, 10, index)
    return upgrades.migration


@table(
    "adopted, arguments, decisions, is_damaged",
    all_present=(None, {"b": 7, "c": None, "x": 9}, [7, 7, 7], False),
    peers_absent=(None, {}, [None, None, 5], False),
    leader_without_a_record=(None, {"b": None}, [None, None, 5], True),
    winner=(5, {"members": ALONE}, [None] * 3, False),
    loser=(7, {}, [None] * 3, True),
    recovered_loser=(7, {"members": ALONE}, [5, 5, 5], False),
)
def test_migration_adopts_the_most_advanced_member_that_arrives_in_time(adopted, arguments, decisions, is_damaged):
    agreement = agreement_of(adopted, **arguments)
    assert [agreement.due(now_s) for now_s in (100, 104, 105)] == [each and AdoptMigration(each) for each in decisions]
    assert (bool(agreement.damage), agreement.applied_index) == (is_damaged, 5)
    assert [agreement.has_old_idempotency_keys(KEY_WINDOW_MS + ms) for ms in (999, 1000)] == [True, any(decisions)]


class Machine(Timekeeper):
    """A leader's timekeeper. The calendar is 500 ms ahead of cluster time, and the last entry is from 2000 ms."""

    def __init__(self):
        self.uptime_s, self.wall_ms = 10, 5500
        self.clock = ClusterClock(lambda: self.uptime_s, boot_id="boot")
        self.store = open_state({keys.CALENDAR_KEY: Calendar(((0, 500),))})
        self.engine = follower(is_leader=True, clock_ms=2000, propose=10)
        super().__init__("a", self.clock, self.engine, self.store, lambda: self.wall_ms)


@table(
    "reported, expected_ms",
    running_clock=((4000, 3000, 2500), 4000),
    estimate=((0, 3000, 2500), 3000),
    ahead=((9000, 0, 0), 5000),
    before_the_log=((1000, 0, 0), 2000),
)
def test_cluster_time_resumes_where_a_majority_of_voters_has_arrived(reported, expected_ms):
    machine = Machine()
    for node, now_ms in ("learner", 0), ("b", expected_ms):
        machine.on_response(
            node, SimpleNamespace(clock_ms=reported[0], estimate_ms=reported[1], wall_ms=reported[2], epoch=None)
        )
        machine.resume()
        assert (machine.clock.now_ms(), bool(machine.store.meta("clock"))) == (now_ms, bool(now_ms))
    assert Timekeeper("a", machine.clock, machine.engine, machine.store, lambda: 5500).estimate_ms() == expected_ms


def test_implausible_downtime_is_not_counted_and_is_logged_once(monkeypatch):
    monkeypatch.setattr(timekeeping, "clock_ms", lambda store: 2000)
    machine = Machine()
    assert machine.estimate_ms() == 5000
    machine.wall_ms, machine.engine.journal.clock_ms = 2 * DOWNTIME_MS_MAX, 0
    with capture_logs() as logs:
        assert (machine.estimate_ms(), machine.estimate_ms(), len(logs)) == (2000, 2000, 1)


@table(
    "passed_s, lost_ms, step_ms, is_stored",
    tolerated=(0, 100, 100, False),
    lost=(0, 101, 0, True),
    wall_clock_set_back=(0, 0, -101, True),
    gained_recently=(179, -101, 0, False),
    gained=(180, -101, 0, True),
)
def test_clock_reference_is_rewritten_at_once_only_if_it_could_mislead(passed_s, lost_ms, step_ms, is_stored):
    machine = Machine()
    machine.clock.set(5000)
    machine.poll()
    before = machine.store.meta("clock")
    machine.uptime_s += passed_s
    machine.wall_ms += 1000 * passed_s + step_ms
    machine.clock.boot_offset_ms += lost_ms
    machine.poll()
    assert (machine.store.meta("clock") != before) == is_stored
    assert machine._boot_offset_ms_max == 5100 + lost_ms * is_stored


@table(
    "obstacle, idle_ms, entries",
    none=("", 0, [[SetCalendar(3500)]]),
    new_leader=("term", 0, []),
    idle=("term", IDLE_ENTRY_MS, [[]]),
    paused=("pause", IDLE_ENTRY_MS, []),
)
def test_calendar_step_or_idle_entry_is_proposed_once(monkeypatch, obstacle, idle_ms, entries):
    monkeypatch.setattr(timekeeping, "is_cluster_paused", lambda store: obstacle == "pause")
    machine = Machine()
    machine.wall_clocks, machine.engine.has_applied_own_term = Fake(WallClocks, compare=3000), obstacle != "term"
    machine.clock.set(2000 + idle_ms)
    machine.on_response("b", SimpleNamespace(wall_ms=9, clock_ms=8))
    assert machine.wall_clocks.calls == [("record", "b", 9, 8)]
    for step in machine.propose, machine.poll, machine.propose, machine.propose:
        step()
    machine.engine.journal.clock_ms = 2000 + idle_ms
    machine.poll()
    machine.propose()
    assert (proposed(machine.engine), machine.store.meta("clock") is None) == (entries, obstacle == "pause")
