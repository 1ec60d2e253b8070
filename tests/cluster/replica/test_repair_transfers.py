"""Whom an entry repair and a state resync ask, how long they wait, and when they give up."""

from types import SimpleNamespace
from unittest.mock import ANY

import pytest

from tests.cluster.replica.fakes import Fake, Mail, calls, table
from trimaran.cluster.raft.messages import PatchRequest, PatchResponse, SnapshotChunk, StateHeader
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.replica.entry_repair import BATCH_BYTES, BATCH_ENTRIES, PASSES_MAX, EntryRepairer, read_patches
from trimaran.cluster.replica.resync import StateResync
from trimaran.cluster.replica.side_files import DamageRecord
from trimaran.storage.base.protocols import DamagedEntry, EntryRepair, Patch
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.format import Fingerprint, encode_fingerprint


def patch(index, source="intact"):
    return Patch(index, source.encode(), [])


class Repair:
    """The entry repair of replica a. Entries in `dead` need no bytes."""

    def __init__(self, entries=(1,), size=1, dead=()):
        fingerprint = encode_fingerprint(Fingerprint(1, size, 0))
        self.log = Fake(EntryRepair)
        self.log.damaged_entry = lambda index: DamagedEntry(index, fingerprint, [] if index in dead else [(0, size)])
        self.log.read_damaged_copy = lambda hole: patch(hole.entry, "a")
        self.log.salvaged_patch = lambda hole, copies: patch(hole.entry)
        self.log.apply_patches = lambda patches: [each.entry for each in patches]
        self.mail, self.patched = Mail(), []
        self.repairer = EntryRepairer("a", self.log, entries, post=self.mail, on_patched=self.patched.extend)

    def step(self, now_s=None, connected="bc", voters="bc", learners=""):
        """Run a step, by default when the next is due. Return its requests."""
        self.now_s = max(self.repairer.next_s, 0) if now_s is None else now_s
        self.is_done = self.repairer.step(set(connected), set(voters), set(learners), self.now_s)
        return self.mail.take()


@table("wants_damaged", intact_only=False, salvaging=True)
def test_entry_repair_sends_damaged_copies_only_on_request(wants_damaged):
    log = Fake(EntryRepair, read_patch=lambda hole: patch(1) if hole.entry == 1 else None)
    log.read_damaged_copy = lambda hole: patch(hole.entry) if hole.entry < 3 else None
    request = PatchRequest(7, [DamagedEntry(index, b"", []) for index in (1, 2, 3)], wants_damaged)
    assert read_patches(log, request) == PatchResponse(7, [patch(1)], [patch(2)] * wants_damaged)
    assert read_patches(None, request) == PatchResponse(7, [])


def test_entry_repair_asks_the_next_peer_after_a_timeout_and_uses_a_late_response():
    repair = Repair([1, 2])
    [(first, old)] = repair.step(10, "bcde")
    assert not repair.step(12.9, "bcde")
    [(second, new)] = repair.step(13, "bce")
    repair.repairer.on_message(first, PatchResponse(old.number, [patch(1), patch(8)]), 14)
    assert (repair.patched, repair.repairer.next_s) == ([1], 16)
    repair.repairer.on_message(second, PatchResponse(new.number, []), 14)
    [(third, last)] = repair.step(14)
    assert (first + second + third, [hole.entry for hole in last.holes]) == ("ecb", [2])
    assert (repair.step(17), repair.repairer.next_s, repair.is_done) == ([], 18, False)


@table(
    "count, size, dead, batches",
    many=(BATCH_ENTRIES + 1, 1, (), [BATCH_ENTRIES, 1]),
    large=(3, BATCH_BYTES // 2, (), [2, 1]),
    oversized=(2, BATCH_BYTES + 1, (), [1, 1]),
    dead=(4, BATCH_BYTES // 2, (0,), [2, 1]),
)
def test_entry_repair_sends_bounded_batches_without_a_pause(count, size, dead, batches):
    repair = Repair(range(count), size, dead)
    assert [len(request.holes) for now_s in (0, 3, 3) for _, request in repair.step(now_s, "b")] == batches


def test_entry_repair_needs_no_peer_if_a_second_read_succeeds():
    repair = Repair()
    repair.log.read_patch = patch(1)
    assert (repair.step(), repair.is_done) == ([], True)


@table("event", nothing=None, new_peer="connection", progress="patch")
def test_entry_repair_fails_only_after_many_passes_without_any_change(event):
    repair = Repair([1, 2])
    for _ in range(4 * bool(event)):
        repair.step(connected="c" if event == "connection" else "b")
    repair.repairer.on_message("b", PatchResponse(-1, [patch(2)] * (event == "patch")), 0)
    for _ in range(2 * PASSES_MAX):
        repair.step(connected="b")
    assert not repair.repairer.has_failed
    repair.step(connected="b")
    assert repair.repairer.has_failed


@table(
    "connected, voters, learners, confirms, passes",
    all_confirm=("bc", "bc", "", lambda node, number: True, 2),
    absent_learner=("bc", "bc", "d", lambda node, number: True, 8),
    alone=("", "", "", None, 1),
    only_voter=("", "", "d", None, 8),
    absent_voter=("b", "bc", "", lambda node, number: True, None),
    silent_voter=("bc", "bc", "", lambda node, number: node == "b", None),
    never_in_one_pass=("bc", "bc", "", lambda node, number: node == "bc"[number % 2], None),
)
def test_salvage_waits_until_no_member_can_have_an_intact_copy(connected, voters, learners, confirms, passes):
    repair = Repair()
    for number in range(passes or 10):
        assert not repair.patched
        for _ in range(len(connected) + 1):
            for node, request in repair.step(None, connected, voters, learners):
                assert connected == voters or not request.wants_damaged
                if request.wants_damaged and confirms(node, number):
                    repair.repairer.on_message(node, PatchResponse(request.number, [], [patch(1, node)]), repair.now_s)
    assert calls(repair.log, "salvaged_patch") == [(ANY, [patch(1, node) for node in "a" + voters])] * bool(passes)
    assert repair.is_done is bool(passes)


@pytest.fixture
def receiver(monkeypatch):
    fake = Fake(SnapshotReceiver, error=None, is_verifying=False)
    fake.stop = lambda: setattr(fake, "error", None)

    def create(store, tuning, post, sources):
        fake.sources = sources
        return fake

    monkeypatch.setattr("trimaran.cluster.replica.resync.SnapshotReceiver", create)
    return fake


def resync_at_100(attempt=0, source=""):
    resync = StateResync(Fake(DiskStore, last_index=9), attempt, Mail(), 100, DamageRecord("bad", source=source))
    assert not resync.has_failed
    resync.step({"b", "c"}, 100)
    return resync


@table("attempt, source, order", first=(0, "", "bc"), fourth=(3, "", "cb"), named_source=(0, "c", "c"))
def test_resync_asks_settled_peers_and_begins_each_attempt_with_another(receiver, attempt, source, order):
    resync = resync_at_100(attempt, source)
    resync.step({"b", "c", "d"}, 100.5)
    assert (calls(receiver, "start"), receiver.sources) == ([(list(order), 9)], set(order))
    receiver.calls.clear()
    receiver.finish_install = True
    assert resync.step({"b"}, 101)
    assert (calls(receiver, "disconnected"), receiver.sources) == ([("c",)], set(order) - {"c"})
    assert receiver.calls[-2:] == [("step", 0, 0, 101), ("finish_install", 0, 0, 101)]


HEAD = StateHeader(1, 9, 3, 10)


@table("head", declined=None, broken_off=HEAD)
def test_resync_retries_after_a_refusal_but_fails_once_the_transfer_has_begun(receiver, head):
    resync = resync_at_100()
    resync.on_message("b", chunk := SnapshotChunk(0, 1, head), 101)
    assert calls(receiver, "on_chunk") == [("b", chunk, 101)]
    receiver.error = "failed"
    for now_s in 101, 102.9, 103:
        resync.step({"b"}, now_s)
    assert (resync.has_failed, len(calls(receiver, "start"))) == ((True, 3) if head else (False, 1))


@table("event, deadline_s", silent=("", 160), chunk=("chunk", 190), verifying=("check", 190), new_peer=("peer", 190))
def test_resync_times_out_only_while_it_waits_for_a_source(receiver, event, deadline_s):
    resync = resync_at_100()
    resync.on_message("b", SnapshotChunk(0, 1, HEAD if event == "chunk" else None), 130)
    for now_s in 130, deadline_s, deadline_s + 1:
        receiver.is_verifying = (event, now_s) == ("check", 130)
        resync.step({"d" if event == "peer" else "b"}, now_s)
        assert resync.has_failed is (now_s > deadline_s)


@table("is_diverged", damaged=False, diverged=True)
def test_resync_accepts_missing_bodies_only_for_a_diverged_state(receiver, is_diverged):
    install = SimpleNamespace(allows_missing_bodies=False, missing_entries={4})
    record = DamageRecord("bad", is_diverged=is_diverged)
    resync = StateResync(Fake(DiskStore, start_install=install), 0, Mail(), 0, record)
    assert (install.allows_missing_bodies, resync.missing_entries) == (is_diverged, {4} if is_diverged else set())
