"""`SnapshotReceiver` with scripted chunks: its next request, and what it passes to the installer."""

from math import inf
from types import SimpleNamespace
from unittest.mock import Mock, PropertyMock, call

import pytest

from trimaran.cluster.raft.messages import BodiesHeader, SnapshotChunk, SnapshotRejected, StateHeader
from trimaran.cluster.raft.snapshot_receiver import DISK_FULL_REMEDY, Phase, SnapshotReceiver
from trimaran.cluster.raft.tuning import MIB, Tuning
from trimaran.cluster.raft.window import MEASURED_BYTES_MIN
from trimaran.storage.base.protocols import BodyBatch, SnapshotError
from trimaran.storage.database.formats import FORMAT_MAX

BODIES, STATE = BodiesHeader(6, 2, 10, 0, True), StateHeader(6, 10, 3, FORMAT_MAX)


class Receiver(SnapshotReceiver):
    """Has a checkpoint at index 2, and fetches from b or c, whose log ends at 20."""

    def __init__(self, request_bytes=4):
        self.now_s, self.sent, self.peers, self.request = 100, [], {"b", "c"}, None
        self.installer = Mock(bodies_upto=2, min_snapshot_index=0, is_busy=False, checked=True)
        self.installer.add.side_effect = lambda batch: setattr(self.installer, "bodies_upto", batch.upto)
        self.store = SimpleNamespace(checkpoint_index=2, start_install=lambda: self.installer)
        tuning = Tuning(snapshot_request_bytes=request_bytes, snapshot_chunk_bytes=2, snapshot_poll_s=1)
        super().__init__(self.store, tuning, lambda *sent: self.sent.append(sent), self.peers)
        self.start(["b", "c"], 20)

    def poll(self, after_s=0, commit_index=2):
        """Return the source, kind, index and offset of the next request, or None."""
        self.now_s += after_s
        self.sent.clear()
        self.step(3, commit_index, self.now_s)
        if not self.sent:
            return None
        ((self.source, self.request),) = self.sent
        return self.source, "state" if self.request.of_state else "bodies", self.request.after, self.request.offset

    def feed(self, *fields, **named):
        self.poll()
        self.on_chunk(self.source, SnapshotChunk(3, self.request.number, *fields, **named), self.now_s)
        return self

    def with_bodies(self):
        return self.feed(BODIES, 0, b"abcdef")

    def in_state(self, head=STATE):
        return self.with_bodies().feed(head, 0, b"st")

    def complete(self):
        return self.in_state().feed(STATE, 2, b"uvwx")


def test_snapshot_is_requested_piece_by_piece_and_reports_its_progress():
    each = Receiver()
    assert (each.percent, each.next_s, each.poll()) == (9, inf, ("b", "bodies", 2, 0))
    for chunk, expected in [
        ((BODIES, 0, b"ab"), (None, 4, 9, 0)),
        ((BODIES, 2, b"cd"), (("b", "bodies", 2, 4), 4, 9, 0)),
        ((BODIES, 4, b"ef"), (("b", "state", 10, 0), 2, 45, 10)),
        ((STATE, 0, b"st"), (("b", "state", 10, 2), 4, 48, 10)),
        ((STATE, 2, b"uvwx"), (None, 4, 55, 10)),
    ]:
        assert (each.is_verifying, each.finish_install(3, 2, 100)) == (False, False)
        assert (each.feed(*chunk).poll(), each.request.size, each.percent, each.resume_after) == expected
    each.installer.checked = False
    assert (each.finish_install(3, 9, 100), each.next_s, each.is_verifying) == (False, 101, True)
    each.installer.checked = True
    assert each.finish_install(3, 9, 101)
    state = [call.begin_state(6), call.write(0, b"st"), call.write(2, b"uvwx"), call.check((10, 3)), call.finish()]
    assert each.installer.mock_calls == [call.add(BodyBatch(2, 10, 0, b"abcdef")), *state]


@pytest.mark.parametrize(("last_index", "percent"), [(0, 0), (1, 90)])
def test_snapshot_progress_is_bounded_by_the_leaders_log(last_index, percent):
    each = Receiver()
    each.start(["b"], last_index)
    assert each.percent == percent


@pytest.mark.parametrize(("oldest", "commit_index", "after"), [(14, 2, 14), (0, 14, 15)])
def test_snapshot_state_must_cover_omitted_bodies_and_committed_entries(oldest, commit_index, after):
    each = Receiver().with_bodies()
    each.installer.min_snapshot_index = oldest
    assert each.poll(commit_index=commit_index) == ("b", "state", after, 0)


@pytest.mark.parametrize(("oldest", "phase"), [(12, Phase.VERIFYING), (13, Phase.BODIES)])
def test_snapshot_is_verified_only_with_the_bodies_up_to_its_state(oldest, phase):
    each = Receiver().in_state(StateHeader(2, 12, 3, 1))
    assert (each.poll(), each.resume_after) == (("b", "bodies", 10, 0), 12)
    each.installer.min_snapshot_index = oldest
    assert each.feed(BodiesHeader(1, 10, 12, oldest, True), 0, b"g").phase is phase


def test_snapshot_chunks_of_other_requests_are_ignored():
    each = Receiver()
    each.poll()
    old = SnapshotChunk(3, each.request.number, BODIES, 0, b"abcdef")
    each.on_chunk("c", old, 100)
    each.disconnected("c")
    assert each.poll() is None
    each.disconnected("b")
    each.on_chunk("b", old, 100)
    assert each.poll() == ("b", "bodies", 2, 0)
    each.on_chunk("b", old, 100)
    assert each.installer.mock_calls == []


def test_snapshot_source_times_out_after_its_last_keepalive():
    each = Receiver()
    each.poll()
    assert each.poll(10) is each.feed().poll(10) is None
    assert (each.poll(1), each.error) == (("c", "bodies", 2, 0), None)
    assert (each.poll(11), each.error) == (None, "the snapshot request to c timed out")
    assert each.next_s == each.now_s + 5
    assert (each.poll(4), each.next_s) == (None, each.now_s + 1)
    assert (each.poll(1), each.next_s) == (("b", "bodies", 2, 0), inf)


def test_snapshot_batch_that_has_changed_is_fetched_from_its_start():
    each = Receiver().feed(BODIES, 0, b"old!").feed(BodiesHeader(9, 2, 11, 0, True), 4, b"x")
    assert each.poll() == ("b", "bodies", 2, 0)
    assert each.with_bodies().installer.mock_calls == [call.add(BodyBatch(2, 10, 0, b"abcdef"))]


def test_snapshot_batch_that_a_checkpoint_has_overtaken_is_dropped():
    each = Receiver()
    each.poll()
    each.installer.bodies_upto = 4
    assert (each.with_bodies().poll(), each.installer.mock_calls) == (("b", "bodies", 4, 0), [])


def test_snapshot_state_that_has_changed_is_fetched_from_its_start():
    each = Receiver().in_state().feed(StateHeader(6, 11, 3, 1), 2, b"x")
    assert (each.poll(), each.installer.mock_calls[-1]) == (("b", "state", 10, 0), call.abandon())


def test_snapshot_moves_to_a_better_source_except_during_the_state():
    early, late = Receiver().feed(BODIES, 0, b"abcd"), Receiver().in_state()
    for each in (early, late):
        each.start(["c", "b"], 20)
    assert (early.poll(), late.poll()) == (("c", "bodies", 2, 0), ("b", "state", 10, 2))
    late.peers.remove("b")
    late.disconnected("b")
    assert (late.poll(), late.installer.abandon.call_count) == (("c", "bodies", 10, 0), 1)


def test_snapshot_returns_to_a_failed_source_if_no_other_is_left():
    each = Receiver().in_state().feed(refusal="busy")
    each.peers.remove("c")
    assert [each.poll(), each.poll()] == [None, ("b", "state", 10, 0)]


def test_snapshot_of_a_newer_format_is_refused():
    each = Receiver().in_state(StateHeader(6, 10, 3, FORMAT_MAX + 1))
    assert (each.poll(), each.installer.begin_state.called) == (("c", "bodies", 10, 0), False)


def test_snapshot_waits_for_a_busy_installer():
    each = Receiver()
    each.installer.is_busy = True
    assert (each.poll(), each.next_s) == (None, 101)
    each.stop()
    assert (each.next_s, each.is_active) == (inf, False)


def test_snapshot_that_is_stopped_keeps_only_its_bodies():
    each = Receiver().in_state()
    each.poll()
    each.stop()
    assert (each.poll(), each.resume_after, each.installer.mock_calls[-1]) == (None, 0, call.abandon())
    each.start(["b"], 20)
    assert each.poll() == ("b", "bodies", 10, 0)


def test_snapshot_at_the_commit_index_is_not_installed():
    each = Receiver().complete()
    assert (each.finish_install(3, 10, 100), each.installer.mock_calls[-1]) == (False, call.abandon())


@pytest.mark.parametrize("step", ["check", "checked"])
def test_snapshot_that_fails_verification_is_reported_to_its_source_and_the_leader(step):
    each = Receiver()
    each.start(["b", "d", "c"], 20)
    setattr(type(each.installer), step, PropertyMock(side_effect=ValueError("corrupt")))
    assert not each.complete().finish_install(3, 2, 100)
    assert each.sent[1:] == [("b", SnapshotRejected(3)), ("c", SnapshotRejected(3))]
    assert each.poll() == ("c", "bodies", 10, 0)


@pytest.mark.parametrize("step", ["is_busy", "write", "check", "checked"])
def test_snapshot_backs_off_on_a_full_disk(step):
    each = Receiver().in_state()
    setattr(type(each.installer), step, PropertyMock(side_effect=SnapshotError("full")))
    assert not each.feed(STATE, 2, b"uvwx").finish_install(3, 2, 100)
    assert (each.error, each.next_s, each.resume_after) == (f"full. {DISK_FULL_REMEDY}", 105, 0)


@pytest.mark.parametrize(
    ("failures", "checkpoint_index", "expected"),
    [("full", 2, False), ("full full", 2, True), ("full full", 1, False), ("full busy full", 2, False)],
)
def test_snapshot_claims_the_old_store_after_two_full_disks_in_a_row(failures, checkpoint_index, expected):
    each = Receiver()
    each.peers.remove("c")
    each.store.checkpoint_index = checkpoint_index
    each.installer.add.side_effect = SnapshotError("full")
    for failure in failures.split():
        each.feed(BODIES, 0, b"abcdef", "" if failure == "full" else failure).poll(600)
    assert each.needs_old_space is expected


COMMITS = {
    "stuck": (Receiver.with_bodies, {100: 9, 105: 9, 111: 9}, True),
    "at the timeout": (Receiver.with_bodies, {100: 9, 110: 9}, False),
    "advancing": (Receiver.with_bodies, {100: 8, 111: 9}, False),
    "caught up": (Receiver.with_bodies, {100: 10, 111: 10}, False),
    "caught up in between": (Receiver.with_bodies, {100: 9, 105: 10, 111: 9}, False),
    "state found": (Receiver.in_state, {100: 9, 111: 9}, False),
}


@pytest.mark.parametrize(("prepare", "commits", "discards"), COMMITS.values(), ids=COMMITS)
def test_snapshot_bodies_ahead_of_the_leader(prepare, commits, discards):
    each = prepare(Receiver())
    for now_s, commit_index in commits.items():
        each.on_leader_commit(commit_index, now_s)
    assert (each.installer.forget.called, each.poll()[1]) == (discards, "bodies" if discards else "state")


@pytest.mark.parametrize(("size", "growth"), [(MEASURED_BYTES_MIN - 1, 0), (MEASURED_BYTES_MIN, MEASURED_BYTES_MIN)])
def test_snapshot_requests_grow_on_a_fast_link(size, growth):
    each = Receiver(4 * MIB).feed(BodiesHeader(size, 2, 5, 0, False), 0, bytes(size))
    assert (each.poll(), each.request.size) == (("b", "bodies", 5, 0), MIB + growth)


def test_snapshot_failure_is_logged_only_when_its_cause_changes(monkeypatch):
    monkeypatch.setattr("trimaran.cluster.raft.snapshot_receiver._log", log := Mock())
    each = Receiver()
    each.peers.remove("c")
    for cause in ("busy", "busy", "damaged"):
        each.feed(refusal=cause).poll(600)
    assert [line.kwargs["cause"] for line in log.error.mock_calls] == ["busy", "damaged"]
