"""What a replica sends to backups, and how much of its log it retains for them."""

from math import inf
from types import SimpleNamespace
from unittest.mock import ANY

import pytest

from tests.cluster.replica.fakes import Fake, follower, open_state, table
from trimaran.cluster.leader.holds import CONFIRM_POLL_S
from trimaran.cluster.network.wire import (
    BackupHoldRequest,
    BackupHoldResponse,
    BackupLogRequest,
    BackupLogResponse,
    BackupSnapshotRequest,
)
from trimaran.cluster.raft.clock import ClockEpoch, ClusterClock
from trimaran.cluster.raft.messages import SnapshotChunk, SnapshotRequest
from trimaran.cluster.raft.snapshot_sender import SnapshotSender
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import backup_source
from trimaran.cluster.replica.backup_source import ENTRY_OVERHEAD_BYTES, BackupSource, refusal_of
from trimaran.storage import keys
from trimaran.storage.base.protocols import LogEntry
from trimaran.storage.operations.entry import encode_entry
from trimaran.storage.records.shards import DataShard, ShardMap

PAYLOAD = encode_entry(500, [])
COST = len(PAYLOAD) + ENTRY_OVERHEAD_BYTES


@pytest.fixture
def source(monkeypatch):
    sender = Fake(SnapshotSender, floors=[], next_s=inf)
    monkeypatch.setattr(backup_source, "SnapshotSender", lambda *_: sender)
    engine = follower(is_leader=True, appended_bytes=0, confirmed_since=99, entry=lambda at: LogEntry(at, at, PAYLOAD))
    store = open_state({keys.SHARD_MAP_KEY: ShardMap(shards={2: DataShard({})})})
    tuning = Tuning(backup_tick_bytes=3 * COST, backup_log_bytes=16 * 2048)
    clock = Fake(ClusterClock, now_ms=700, is_known=True, epoch=ClockEpoch())
    source = BackupSource(store, engine, clock, tuning, lambda: source.now_s, 0)
    source.now_s = 100
    source.engine, source.sender, source.responses = engine, sender, []
    return source


def ask(source, request, is_damaged=False):
    source.responses.clear()
    source.on_request("backup", request, source.responses.append)
    for _ in range(2):
        source.step(is_damaged=is_damaged)
    return source.responses


@table(
    "after, size, expected, terms",
    dropped=(3, 1, None, None),
    oldest=(4, 9 * COST, (0, 0), [5, 6, 7]),
    same_history=(5, COST + 1, (5, 500), [6, 7]),
    other_term=(5, 1, (4, 500), None),
    rewritten_later=(5, 1, (5, 499), None),
    last=(8, 9 * COST, None, [9]),
    up_to_date=(9, 1, None, []),
    ahead=(10, 1, None, None),
)
def test_backup_gets_only_applied_entries_that_continue_its_log(source, after, size, expected, terms):
    source.engine.journal.last_index = source.engine.log.commit_index = 12
    response = BackupLogResponse(1, "a", terms and [(term, PAYLOAD) for term in terms], 9, True, 700, [2])
    assert ask(source, BackupLogRequest(1, after, size, None, expected)) == [response]


@pytest.mark.parametrize("missing", ["is_leader", "has_applied_own_term", "is_known"])
def test_backup_is_current_only_from_an_established_leader(source, missing):
    holders = {"is_leader": source.engine.core, "has_applied_own_term": source.engine, "is_known": source._clock}
    setattr(holders[missing], missing, False)
    assert not ask(source, BackupLogRequest(1, 9, 1, None))[0].is_current


def test_backup_gets_nothing_from_a_damaged_replica(source):
    assert ask(source, BackupLogRequest(1, 5, 1, None), True) == [BackupLogResponse(1, "a", None)]
    assert ask(source, BackupHoldRequest(2, False), True) == [BackupHoldResponse(2, "has a damaged leader")]
    assert source.sender.calls[-1] == ("step", 0, refusal := "the store of a is damaged", 100)
    assert refusal_of("a", BackupSnapshotRequest(3, None, False)).chunk == SnapshotChunk(0, 3, refusal=refusal)


@table("term, refusal", confirmed=(3, ""), reelected=(4, "has changed its leader, or was released too late"))
def test_backup_hold_is_confirmed_once_the_leader_is(source, term, refusal):
    assert (ask(source, BackupHoldRequest(1, False)), source.next_s) == ([BackupHoldResponse(1, "", 9)], inf)
    source.on_request("another", BackupLogRequest(1, 9, 1, None), lambda response: None)
    assert (ask(source, BackupHoldRequest(2, True)), source.next_s) == ([], 100 + CONFIRM_POLL_S)
    source.engine.leader_role.confirmed_since, source.engine.core.current_term = 101, term
    source.step(is_damaged=False)
    assert source.responses == [BackupHoldResponse(2, refusal, 0, [2])]


@table(
    "is_fenced, refusal",
    no_leader=(False, "has changed its leader"),
    split=(True, "is handing names over to another shard"),
)
def test_backup_hold_is_refused_during_a_change(source, monkeypatch, is_fenced, refusal):
    monkeypatch.setattr(backup_source, "find_ownership", lambda store: SimpleNamespace(is_fenced=is_fenced))
    source.engine.leader_role.confirmed_since = -inf
    assert ask(source, BackupHoldRequest(1, False)) == [BackupHoldResponse(1, refusal)]


def test_backup_retains_the_log_from_its_earliest_state_until_it_has_been_gone_for_a_minute(source):
    requests = (False, True, 1, []), (True, False, 1, []), (True, True, 6, [7]), (True, True, 8, [7])
    for of_state, keeps_log, after, floors in requests:
        ask(source, BackupSnapshotRequest(1, SnapshotRequest(0, 1, of_state, after, 0, 1), keeps_log))
        assert source.floors(is_low_on_space=False) == floors
        assert source.sender.calls[-3:-1] == [("on_request", "0", ANY, 100), ("step", 0, "", 100)]
    ask(source, BackupHoldRequest(1, False))
    source.forget("backup")
    assert (source.holds.until_s, source.sender.calls[-1]) == (-inf, ("forget", "0"))
    for source.now_s, floors in ((159, [7]), (160, [])):
        assert source.floors(is_low_on_space=False) == floors


def test_backup_retains_a_bounded_log_and_none_while_space_is_low(source):
    ask(source, BackupLogRequest(1, 9, 1, 4))
    source.sender.floors = [12]
    for floors in [[5, 12]] * 17 + [[11, 12], [12, 12], [13, 13]]:
        assert source.floors(is_low_on_space=False) == floors
        source.engine.journal.last_index += 1
        source.engine.journal.appended_bytes += 1024
    assert source.floors(is_low_on_space=True) == []
