"""Light, steady traffic postpones checkpoints. The replay stays short, and the log's end still has durable evidence."""

import os
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.storage.database.disk_helpers import opened, raise_disk_full
from tests.storage.harness import tick
from trimaran.storage.database import disk_store
from trimaran.storage.database.checkpoint_policy import (
    INTERVAL_S,
    POSTPONED_CHANGES_MAX,
    POSTPONED_LOG_BYTES_MAX,
    POSTPONED_S_MAX,
)
from trimaran.storage.log.end_marker import MARKER_FILE, read_marked_frame

STEP_S = 1 / 32
"""The time between two entries. It is exact in binary, so that the times add up."""


class Traffic:
    """Applies entries to a store under a stepped clock, and notes when evidence of the log's end becomes durable."""

    def __init__(self, directory, monkeypatch):
        self.now_s = 1000.0
        self.index = 0
        self.checkpoints_s = []
        self.marker_syncs = []
        """For each sync of the log-end marker, its time and how many frames the file is behind."""
        self.folder = directory / "store"
        self.store = opened(directory, on_checkpoint=lambda seconds: self.checkpoints_s.append(self.now_s))
        self.before_marker_sync = lambda: None
        sync = os.fdatasync

        def fdatasync(descriptor):
            if Path(f"/proc/self/fd/{descriptor}").readlink().name.startswith(MARKER_FILE):
                self.before_marker_sync()
                self.marker_syncs.append((self.now_s, self.store._log.frame - read_marked_frame(self.folder)))
            sync(descriptor)

        monkeypatch.setattr(os, "fdatasync", fdatasync)
        monkeypatch.setattr(disk_store, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        self.run(STEP_S)  # the first commit writes a checkpoint
        self.start_s = self.checkpoints_s.pop()
        self.marker_syncs.clear()

    def run(self, seconds, *, size=10, records=1, waits_for_sync=True):
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            self.index += 1
            with tick(self.store):
                self.store.append(self.index, 1, bytes(size))
                for number in range(records):
                    self.store.put(b"key %d %d" % (self.index, number), b"value")
                self.store.set_applied(self.index, 1)
            if waits_for_sync and (syncing := self.store._end_marker._syncing):
                syncing.join()

    def idle(self, seconds):
        end_s = self.now_s + seconds
        while self.store.due_s <= end_s:
            self.now_s = max(self.now_s, self.store.due_s)
            with tick(self.store):
                pass

    @property
    def first_checkpoint_s(self):
        """The time from the first change to the first checkpoint."""
        return self.checkpoints_s[0] - self.start_s - STEP_S


@pytest.fixture
def traffic(tmp_path, monkeypatch):
    traffic = Traffic(tmp_path, monkeypatch)
    with closing(traffic.store):
        yield traffic


def test_light_traffic_postpones_the_checkpoint_and_syncs_the_marker_in_its_place(traffic):
    traffic.run(POSTPONED_S_MAX + 1)
    assert (len(traffic.checkpoints_s), traffic.first_checkpoint_s) == (1, POSTPONED_S_MAX)
    expected = [(traffic.start_s + STEP_S + INTERVAL_S * number, 0) for number in range(1, 10)]
    assert set(expected) <= set(traffic.marker_syncs)  # the first frame of a segment causes one more


def test_checkpoint_follows_within_an_interval_when_the_traffic_stops(traffic):
    traffic.run(1.25)
    traffic.idle(INTERVAL_S)
    assert traffic.store.checkpoint_index == traffic.index


@pytest.mark.parametrize(
    "load", [{"size": POSTPONED_LOG_BYTES_MAX // 16}, {"records": POSTPONED_CHANGES_MAX // 16}], ids=["log", "state"]
)
def test_checkpoint_is_not_postponed_if_the_replay_would_be_long(traffic, load):
    traffic.store._checkpoint_policy._changes_max = 10 * POSTPONED_CHANGES_MAX
    traffic.run(1, **load)
    assert traffic.first_checkpoint_s == INTERVAL_S


def test_requested_checkpoint_is_not_postponed(traffic):
    traffic.run(0.75)
    traffic.store.request_checkpoint()
    traffic.run(STEP_S)
    assert traffic.store.checkpoint_index == traffic.index


@pytest.mark.parametrize("fault", ["deleted", "sync fails", "sync hangs"])
def test_checkpoints_return_if_the_marker_gives_no_evidence(traffic, fault):
    may_finish = threading.Event()
    if fault == "deleted":
        (traffic.folder / MARKER_FILE).unlink()
    else:
        traffic.before_marker_sync = raise_disk_full if fault == "sync fails" else may_finish.wait
    try:
        traffic.run(3, waits_for_sync=fault != "sync hangs")
    finally:
        may_finish.set()
    assert traffic.first_checkpoint_s == 2 * INTERVAL_S, "the first attempt shows the fault"
    assert len(traffic.checkpoints_s) == 4
