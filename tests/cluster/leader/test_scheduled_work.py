"""When the leader runs timers. Cleanups share entries, but delay no other timer."""

from unittest.mock import Mock

import pytest

from tests.storage.test_idempotency import BLOCK
from tests.storage.test_identifiers import added_by, with_id, with_queue
from trimaran.cluster.leader.scheduled_work import ScheduledWork
from trimaran.storage.limits import KEY_WINDOW_MS, TIMER_STEPS_MAX
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.settings import QueueSettings


def runs_until_empty(shard, start_ms):
    """Act as the leader until all identifiers are deleted. Return the times of its entries, after the first expiry."""
    idle = Mock(is_due=False, next_ms=lambda: None, due=lambda *_: [], take_step=list)
    work, runs = ScheduledWork(shard.store, idle, idle, idle), []
    while shard.store.key_index.count:
        shard.now_ms = max(shard.now_ms, work.next_ms())
        (item,) = work.due(shard.now_ms, "")
        shard.entry(item)
        work.done(RunTimers(TIMER_STEPS_MAX))
        runs.append(shard.now_ms - start_ms - KEY_WINDOW_MS)
    return [each for each in runs if each >= 0]


@pytest.mark.parametrize(("has_lease", "expected"), [(False, [0, 250, 500]), (True, [0, 111, 361, 611])])
def test_expired_identifiers_share_entries_and_delay_no_lease(has_lease, expected):
    shard = with_queue()
    start_ms = shard.now_ms
    if has_lease:
        shard.send("leased")
        shard.receive(lease_ms=KEY_WINDOW_MS + 111)
    for number in range(100):
        added_by(shard, number)
        shard.now_ms += 5
    assert runs_until_empty(shard, start_ms) == expected


def test_backlog_of_expired_identifiers_does_not_wait():
    shard = with_queue()
    added_by(shard, *range(TIMER_STEPS_MAX))
    assert runs_until_empty(shard, shard.now_ms) == [0, 0, 0]


def test_search_for_the_next_timer_passes_over_a_bounded_number_of_queues():
    shard = with_queue()
    start_ms = shard.now_ms
    for number in range(20):
        shard.do(PutQueue(f"q{number}", QueueSettings(dedup_window_ms=KEY_WINDOW_MS + number)))
        shard.do(Send(f"q{number}", 1, with_id(1).runs), BLOCK)
    assert runs_until_empty(shard, start_ms) == [0, 17, 267]
