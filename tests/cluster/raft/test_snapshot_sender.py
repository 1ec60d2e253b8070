"""`SnapshotSender` with scripted requests: its chunks, its pace, and the reads and copies that it holds."""

from math import inf
from types import SimpleNamespace

import pytest

from trimaran.cluster.raft.messages import BodiesHeader, SnapshotChunk, SnapshotRequest, StateHeader
from trimaran.cluster.raft.snapshot_sender import SnapshotSender
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import BodyBatch
from trimaran.storage.database.formats import format_of
from trimaran.storage.levels import read_level

DATA = b"abcdefg"


class Store:
    """Serves the bodies in batches of ten entries. `open` lists the reads, by index, and the copies."""

    def __init__(self):
        self.checkpoint_index, self.ready, self.open, self.wants_checkpoint = 30, True, [], False

    def get(self, key):
        return None

    def request_checkpoint(self):
        self.wants_checkpoint = True

    def start_body_read(self, after, size):
        return self._start(after, result=BodyBatch(after, after + 10, 5, DATA))

    def start_snapshot(self, reserve_bytes):
        applied = self.checkpoint_index, 2
        return self._start("copy", applied=applied, size=len(DATA), read=lambda offset, size: DATA[offset:][:size])

    def _start(self, name, **results):
        self.open.append(name)
        return SimpleNamespace(ready=self.ready, close=lambda: self.open.remove(name), **results if self.ready else {})


class Sender(SnapshotSender):
    def __init__(self, **options):
        self.store, self.sent, self.now_s = Store(), [], 100
        tuning = Tuning(snapshot_chunk_bytes=2, snapshot_tick_bytes=4, snapshot_poll_s=0.5)
        super().__init__(self.store, tuning, lambda _, chunk: self.sent.append(chunk), **options)

    def poll(self, after_s=0.5, refusal=""):
        self.sent = []
        self.now_s += after_s
        self.step(3, refusal, self.now_s)
        return self.sent

    def ask(self, kind, after, offset=0, size=2, node="b", **options):
        self.on_request(node, SnapshotRequest(3, 7, kind == "state", after, offset, size), self.now_s)
        return self.poll(**options)


def test_snapshot_chunks_cover_the_requested_range_at_a_limited_pace():
    sender, head = Sender(), BodiesHeader(7, 0, 10, 5, False)
    assert sender.ask("bodies", 0, 1, 5) == [SnapshotChunk(3, 7, head, 1, b"bc"), SnapshotChunk(3, 7, head, 3, b"de")]
    assert [sender.poll(0.25), sender.poll(0.25)] == [[], [SnapshotChunk(3, 7, head, 5, b"f")]]
    assert sender.ask("bodies", 0, 6, 5, after_s=0) == []
    assert [sender.poll(), sender.poll()] == [[SnapshotChunk(3, 7, head, 6, b"g")], []]


def test_snapshot_source_reads_ahead_and_retains_the_log_only_at_the_end():
    sender = Sender()
    for request, held, floors in [
        (("bodies", 0), [0, 10], []),
        (("bodies", 0), [0, 10], []),
        (("bodies", 10), [10, 20], []),
        (("bodies", 20), [10, 20], [31]),
        (("state", 25), ["copy"], [31]),
        (("bodies", 29), ["copy", 29], [40]),
        (("bodies", 30), [30], [41]),
    ]:
        sender.ask(*request)
        assert (sender.store.open, sender.floors) == (held, floors), request
    sender.store.ready = False
    sender.ask("bodies", 35)
    assert sender.floors == [36]


def test_snapshot_source_sends_a_keepalive_each_second_while_it_prepares():
    sender = Sender()
    sender.store.ready = False
    for kind in ("state", "bodies"):
        assert [sender.ask(kind, 30), *(sender.poll() for _ in range(3))] == [[], [SnapshotChunk(3, 7)]] * 2


def test_snapshot_source_replaces_a_copy_that_is_too_old():
    sender = Sender()
    sender.ask("state", 30)
    assert sender.ask("state", 31) == sender.store.open == []
    sender.poll()
    assert (sender.store.wants_checkpoint, sender.store.open) == (True, [])
    sender.store.checkpoint_index = 31
    assert sender.poll() == [SnapshotChunk(3, 7, StateHeader(7, 31, 2, format_of(read_level(sender.store))), 0, b"ab")]


@pytest.mark.parametrize(("after", "expected"), [(30, (4, b"ef")), (29, (0, b"ab"))], ids=["same", "earlier"])
def test_snapshot_source_continues_only_the_same_copy(after, expected):
    assert [(chunk.offset, chunk.data) for chunk in Sender().ask("state", after, 4)] == [expected]


def test_snapshot_refusal_is_sent_once_and_releases_the_copy():
    sender = Sender()
    sender.ask("state", 30)
    assert sender.ask("state", 30, refusal="damaged") == [SnapshotChunk(3, 7, refusal="damaged")]
    assert sender.poll() == sender.store.open == []


def test_snapshot_transfers_expire_independently():
    sender = Sender()
    sender.ask("state", 30)
    sender.ask("bodies", 20, node="c")
    for after_s, held, next_s in [(1, ["copy", 20], 110.5), (8.5, [20], 111), (0.5, [], inf)]:
        sender.poll(after_s)
        assert (sender.store.open, sender.next_s) == (held, next_s)
    sender.forget("b")
    sender.on_rejected("b")
    sender.on_connected()
    assert sender.next_s == inf


def test_snapshot_source_sends_a_newer_copy_without_restarting_at_each_tick():
    sender = Sender()
    assert [chunk.offset for chunk in sender.ask("state", 25, size=7) + sender.poll()] == [0, 2, 4, 6]


def test_snapshot_source_reads_each_batch_once():
    sender = Sender()
    sender.ask("bodies", 0)
    sender.store.start_body_read = None
    assert [chunk.data for chunk in sender.ask("bodies", 0, 2)] == [b"cd"]


def test_snapshot_request_that_is_held_renews_the_transfer():
    sender = Sender(connected=())
    for expires_s in (110, 116):
        assert (sender.ask("state", 30, after_s=6), sender.next_s) == ([], expires_s)
