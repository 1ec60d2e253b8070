"""`Progress`, `Window` and `Replication` without an engine: what is in flight, and what is sent next."""

from types import SimpleNamespace

import pytest

from tests.cluster.raft.exact import open_store
from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.messages import AckReminder, AppendEntries, EntryPart, SnapshotNeeded, SnapshotProgress
from trimaran.cluster.raft.progress import Progress
from trimaran.cluster.raft.replication import Replication
from trimaran.cluster.raft.retention import Retention
from trimaran.cluster.raft.tuning import MIB, Tuning
from trimaran.cluster.raft.window import MEASURED_BYTES_MIN, WINDOW_S, Window
from trimaran.storage.base.protocols import LogEntry

LARGE = LogEntry(8, 1, b"large")


@pytest.mark.parametrize(
    ("in_flight_mib", "windows", "size_mib"), [(4, 2, 2), (1, 2, 1), (2, 1, 4), (2, 0.5, 4), (3, 0.5, 5)]
)
def test_window_follows_the_throughput(in_flight_mib, windows, size_mib):
    window = Window()
    window.size = 4 * MIB
    window.update(MIB, in_flight_mib * MIB, windows * WINDOW_S)
    assert window.size == size_mib * MIB


@pytest.mark.parametrize(("size", "growth"), [(MEASURED_BYTES_MIN - 1, 0), (MEASURED_BYTES_MIN, MEASURED_BYTES_MIN)])
def test_window_ignores_small_messages(size, growth):
    progress = Progress(5)
    progress.sent(5, 0, size, 100)
    progress.accepted(5, 0, 100)
    assert progress.window.size == MIB + growth


def test_window_closes_at_each_limit():
    progress = Progress(5, probing=False)
    progress.sent(5, 0, 10, 0)
    assert [progress.can_send(*limits) for limits in ((2, 11), (1, 11), (2, 10))] == [True, False, False]
    progress.sent(6, 0, MIB - 10, 0)
    assert not progress.can_send(9, 9 * MIB)
    progress.accepted(5, 0, 0)
    assert progress.can_send(2, MIB - 9)


def test_progress_stalls_after_the_oldest_message_or_the_last_ack():
    progress = Progress(5, probing=False)
    progress.sent(5, 0, 1, 10)
    progress.sent(6, 0, 1, 11)
    assert [progress.is_stalled(now_s, 3) for now_s in (13, 14)] == [False, True]
    progress.accepted(5, 0, 12)
    assert [progress.is_stalled(now_s, 3) for now_s in (15, 16)] == [False, True]


def test_progress_keeps_only_the_acknowledged_index_on_a_new_connection():
    progress = Progress(8, 5, 3, False, False, True, admit_index=4, split_entry=LARGE, part_end=2)
    progress.sent(7, 2, 2, 0)
    progress.update_caught_up(5, 0, 1)
    progress.restart(9)
    assert progress == Progress(9, acked_index=5, window=progress.window)


@pytest.mark.parametrize(("match_index", "next_index"), [(0, 8), (3, 4)])
def test_progress_resends_after_the_last_ack(match_index, next_index):
    progress = Progress(8, match_index, probing=False)
    progress.resend()
    assert (progress.next_index, progress.probing) == (next_index, True)


@pytest.mark.parametrize(
    ("index", "expected"),
    [
        (2, (3, 8, True, LARGE, 2)),
        (6, (6, 8, True, LARGE, 2)),
        (7, (7, 8, False, LARGE, 2)),
        (8, (8, 9, False, None, 0)),
    ],
    ids=["stale", "before the probe", "at the probe", "beyond the probe"],
)
def test_progress_after_an_ack(index, expected):
    each = Progress(8, 3, split_entry=LARGE, part_end=2)
    each.accepted(index, 0, 0)
    assert (each.match_index, each.next_index, each.probing, each.split_entry, each.part_end) == expected


@pytest.mark.parametrize("index", [0, 1])
def test_progress_learns_nothing_from_index_zero(index):
    progress = Progress(1)
    progress.accepted(index, 0, 0)
    assert progress.probing is (index == 0)


REJECTIONS = {
    "already acknowledged": (False, 3, 2, 8),
    "not sent": (False, 8, 5, 8),
    "earlier probe": (True, 6, 5, 8),
    "current probe": (True, 7, 5, 5),
    "hint below the match": (False, 6, 2, 4),
    "hint above the rejection": (False, 6, 7, 6),
}


@pytest.mark.parametrize(("probing", "prev_index", "hint", "next_index"), REJECTIONS.values(), ids=REJECTIONS)
def test_progress_after_a_rejection(probing, prev_index, hint, next_index):
    progress = Progress(8, 3, probing=probing)
    progress.rejected(prev_index, hint)
    assert progress.next_index == next_index


def test_progress_is_caught_up_after_a_short_round_or_with_the_whole_log():
    progress, found = Progress(1), []
    for held, last_index, now_s in [(1, 5, 10), (4, 6, 11), (5, 7, 12), (7, 8, 13), (9, 9, 20)]:
        progress.accepted(held, 0, now_s)
        progress.update_caught_up(last_index, now_s, 2)
        found.append(progress.keeps_up(now_s + 1, 2))
    assert (found, progress.keeps_up(22, 2)) == ([False, False, False, True, True], False)


class Sender(Replication):
    """Replicates in term 2 a log that starts with `payloads` at index 3. Only b and c are connected."""

    def __init__(self, *payloads, **followers):
        store, self.sent = open_store(), []
        self.journal = Journal(store, 0)
        for index, payload in enumerate((b"compacted", *payloads), 2):
            self.journal.append(index, 1, payload)
        self.journal.set_applied(2, 1)
        store.commit()
        store.begin()
        store.keep_from(3)
        host = SimpleNamespace(send=lambda _, message: self.sent.append(message), cluster_time_ms=lambda: 77)
        host.clock_epoch = lambda: None
        tuning = Tuning(batch_bytes=4, batch_entries=3, defer_s=1)
        context = Context("a", host, float, tuning, {"b", "c"})
        self.retention = Retention(context, self.journal)
        super().__init__(context, self.journal, self.retention)
        self.start(2, ())
        self.followers = followers

    def floor(self):
        return self.retention.floor(self.followers, [], is_low_on_space=False)

    def run(self, now_s=0, needed=None):
        self.sent.clear()
        self.replicate(lambda _: ["a"], 2, now_s, needed)
        return self.sent


def append(prev_index, *payloads, now_s=0, **fields):
    return AppendEntries(2, prev_index, min(prev_index, 1), [(1, each) for each in payloads], 2, 77, now_s, **fields)


def test_replication_fills_batches_and_splits_only_oversized_entries():
    progress = Progress(3, probing=False)
    sender = Sender(b"a", b"b", b"c", b"d", b"efg", b"12345678", b"abcde", z=Progress(3), b=progress)
    parts = [(7, 8, 0, b"1234"), (7, 8, 4, b"5678"), (8, 5, 0, b"abcd"), (8, 5, 4, b"e")]
    batches = [append(2, b"a", b"b", b"c"), append(5, b"d", b"efg")]
    assert sender.run() == batches + [append(index, part=EntryPart(1, *part)) for index, *part in parts]
    for index, part_end, left_bytes in [(5, 0, 17), (7, 0, 13), (7, 4, 9), (8, 0, 5), (9, 0, 0)]:
        progress.accepted(index, part_end, 0)
        assert [progress.can_send(9, left_bytes + extra) for extra in (0, 1)] == [False, True]


def test_replication_probes_with_a_fingerprint_and_repeats_after_the_timeout():
    sender = Sender(b"x", b"y", c=Progress(5, heartbeat_due=False), b=Progress(4, heartbeat_due=False))
    fingerprint = sender.journal.fingerprint(3)
    assert sender.run(needed=()) == [append(3, b"y", prev_fingerprint=fingerprint)]
    assert sender.run(3) == []
    assert sender.run(4) == [append(3, b"y", now_s=4, prev_fingerprint=fingerprint)]


def test_replication_defers_only_entries_that_it_could_send():
    idle, blocked = (Progress(index, probing=False, heartbeat_due=False) for index in (5, 3))
    blocked.sent(3, 0, MIB, 0)
    Sender(b"x", b"y", b=idle, c=blocked).run(needed=())
    assert (idle.is_deferred, blocked.is_deferred) == (False, False)


def test_replication_starts_at_the_end_of_the_log():
    sender = Sender(b"x")
    sender.start(2, "bcd")
    sender.journal.append(4, 2, b"y")
    sender.reconfigure(["b", "c", "e"])
    sender.connected("c")
    assert {name: each.next_index for name, each in sender.followers.items()} == {"b": 4, "c": 5, "e": 5}


def test_ack_reminder_has_no_term_for_a_compacted_entry():
    sender = Sender(b"x", b=Progress(4, 2), c=Progress(4, 3), d=Progress(4))
    for name in "bcd":
        sender.connected(name)
    assert sender.sent == [AckReminder(2, 2, None), AckReminder(2, 3, 1)]


def test_replication_waits_for_a_snapshot_and_retains_the_log_after_it():
    progress = Progress(2)
    sender = Sender(b"x", b=progress, z=Progress(3))
    assert sender.run() == [SnapshotNeeded(2, 3, 2, ["a"]), append(0)]
    assert (sender.run(), sender.floor()) == ([], sender.journal.last_index + 1)
    for name in ("b", "unknown"):
        sender.on_snapshot_progress(name, SnapshotProgress(2, 2, 40, 2))
    assert (progress.snapshot_percent, sender.floor()) == (40, 3)
    for next_index in (3, 2):
        sender.on_snapshot_progress("b", SnapshotProgress(2, next_index, 90, 6))
        assert (progress, sender.floor()) == (Progress(3, window=progress.window), 1)


@pytest.mark.parametrize(("count", "expected"), [(2, ["d", "c"]), (3, ["d", "c", "b"]), (4, None)])
def test_fastest_followers_are_responsive_candidates(count, expected):
    def held(index, at_s=0, echo_s=10, probing=False):
        return Progress(10, index, probing=probing, echo_s=echo_s, last_ack_s=at_s)

    sender = Sender(b=held(5, 2), c=held(5, 1), d=held(6, 3), e=held(9, echo_s=9), f=held(9, probing=True), z=held(9))
    assert sender.fastest(set("bcdef"), count, 10) == expected
