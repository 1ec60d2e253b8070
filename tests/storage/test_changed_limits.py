"""Rate limits, their refunds, and limits that change while a queue holds messages."""

import random

import pytest

from tests.costs import calls
from tests.storage.model.invariants import check_records
from tests.storage.test_machine import Shard
from trimaran.storage.block import encode_block
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.messages import ChangeMessage, ExplainMessage, GetHistory
from trimaran.storage.operations.queues import PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.options import Options, Run
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.queues import receivable
from trimaran.storage.settings import DAY_MS, QueueSettings, Rate

HOUR_MS = 3_600_000
both_rates = pytest.mark.parametrize("setting", ["rate", "group_rate"])
both_kinds = pytest.mark.parametrize("has_burst", [False, True])


class Queue(Shard):
    def __init__(self, messages=0, level=13, **settings):
        super().__init__(level)
        self.put(**settings)
        self.add(["g"] * messages)

    def put(self, **settings):
        self.do(PutQueue("q", QueueSettings(**settings)))

    def add(self, groups, **options):
        """Send one message to each of `groups`, each in a chunk of its own."""
        for group in groups:
            self.do(Send("q", 1, [Run(1, Options(group=group, **options))]), encode_block([(b"", b"")]))

    def take(self, count=1000):
        deliveries = self.do(Receive("q", count, 10 * DAY_MS, 1)).deliveries
        return [each.message_id + offset for each in deliveries for offset in range(each.count)]

    def release(self, ids, delay_ms=0):
        self.do(Nack("q", [Claim(1, each, 1) for each in ids], delay_ms, unseen=True))

    def fail(self, message_id, delay_ms=0, **fields):
        self.do(Nack("q", [Claim(1, message_id, 1)], delay_ms, **fields))


@both_rates
@pytest.mark.parametrize("seed", range(3))
def test_rate_is_never_exceeded_in_any_period_and_is_nearly_reached(setting, seed):
    queue, rng, times = Queue(130, **{setting: Rate(10, 10_000)}), random.Random(seed), []
    end_ms = queue.now_ms + 100_000
    while queue.now_ms < end_ms:
        times += [queue.now_ms] * len(queue.take(rng.randint(1, 4)))
        queue.after(rng.randint(0, 400))
    assert min(later - first for first, later in zip(times, times[10:], strict=False)) >= 10_000
    assert len(times) >= 95


@both_rates
def test_rate_with_a_burst_is_an_average(setting):
    queue = Queue(30, **{setting: Rate(10, 10_000, 10)})
    assert len(queue.take()) == 10
    queue.after(3000)
    assert len(queue.take()) == 3


@both_rates
def test_rate_tells_when_it_allows_the_next_delivery(setting):
    queue = Queue(3, **{setting: Rate(2, 10_000)})
    due_ms = queue.now_ms + 10_000
    queue.take(1)
    queue.after(4000)
    queue.take(1)
    assert [each.until_ms for each in answer(queue.store, ExplainMessage("q", 3))[0].reasons] == [due_ms]
    queue.after(5999)
    assert (receivable(queue.store, "q", queue.now_ms).messages, queue.take()) == (0, [])
    queue.after(1)
    assert (receivable(queue.store, "q", queue.now_ms).messages, queue.take()) == (1, [3])


@both_kinds
def test_rate_outlasts_a_purge(has_burst):
    queue = Queue(5, rate=Rate(5, HOUR_MS, 5 if has_burst else 0))
    queue.take(3)
    queue.do(PurgeQueue("q"))
    queue.add("g" * 5)
    assert len(queue.take()) == 2
    queue.after(0)
    check_records(queue.store)


def test_group_rate_outlasts_an_empty_group_and_leaves_nothing_behind():
    queue = Queue(2, group_rate=Rate(2, 10_000))
    queue.do(Ack("q", [Claim(1, each, 1) for each in queue.take()]))
    queue.after(9000)
    queue.add("g")
    assert queue.take() == []
    queue.after(1000)
    queue.do(Ack("q", [Claim(1, each, 1) for each in queue.take()]))
    queue.after(10_000)
    assert [*queue.store.scan(b"g"), *queue.store.scan(b"h")] == []


@both_rates
@pytest.mark.parametrize("old_has_burst", [False, True])
@both_kinds
@pytest.mark.parametrize(
    ("old", "new", "allowed"),
    [((5, DAY_MS), (20, 1000), 15), ((20, 1000), (8, DAY_MS), 3), ((20, 1000), (2, 1000), 0)],
    ids=["raised", "lowered", "lowered below the use"],
)
def test_changed_rate_counts_the_recent_deliveries(setting, old_has_burst, has_burst, old, new, allowed):
    queue = Queue(50, **{setting: Rate(*old, old[0] if old_has_burst else 0)})
    queue.take(5)
    queue.put(**{setting: Rate(*new, new[0] if has_burst else 0)})
    queue.after(0)
    assert len(queue.take()) == allowed
    queue.after(new[1])
    assert len(queue.take()) == new[0]


@both_rates
def test_rate_of_an_earlier_level_still_counts_and_can_be_raised(setting):
    queue = Queue(30, level=12, **{setting: Rate(5, DAY_MS)})
    queue.take()
    queue.do(RaiseLevel(13))
    assert queue.take() == []
    queue.put(**{setting: Rate(20, 1000)})
    queue.after(0)
    queue.after(1000)
    assert len(queue.take()) == 20


@both_rates
@both_kinds
@pytest.mark.parametrize(("delay_ms", "refunded"), [(0, 9), (-1, 9), (1, 0)])
def test_released_messages_are_refunded_unless_they_are_postponed(setting, has_burst, delay_ms, refunded):
    queue = Queue(30, **{setting: Rate(10, HOUR_MS, 10 if has_burst else 0)})
    first, *others = queue.take()
    queue.after(500)
    queue.fail(first)
    queue.release(others, delay_ms)
    queue.after(1)
    assert len(queue.take()) == refunded


@both_rates
@both_kinds
def test_delivery_that_no_longer_counts_is_not_refunded(setting, has_burst):
    queue = Queue(30, **{setting: Rate(5, 1000, 5 if has_burst else 0)})
    old = queue.take()
    queue.after(1000)
    assert len(queue.take()) == 5
    queue.release(old)
    assert queue.take() == []


@pytest.mark.parametrize("others", [0, 100], ids=["short backlog", "long backlog"])
def test_new_group_limit_counts_leased_ready_delayed_and_dead_messages(others):
    queue = Queue()
    queue.add([""] * others)
    queue.add("gggh", priority=1)
    queue.add("h", delay_ms=1000)
    dead, leased = queue.take(2)
    queue.fail(dead, give_up=True)
    queue.put(group_concurrency_max=1)
    taken = queue.take()
    queue.do(ChangeMessage("q", dead, delay_ms=0))
    queue.after(1000)
    assert [each for each in taken + queue.take() if each > others] == [others + 4]
    queue.do(Ack("q", [Claim(1, leased, 1)]))
    assert queue.take() == [dead]
    check_records(queue.store)


@pytest.mark.parametrize("limit", [{"group_concurrency_max": 1}, {"group_rate": Rate(1, HOUR_MS)}])
def test_new_group_limit_holds_while_the_backlog_is_regrouped(limit):
    queue, taken = Queue(), []
    queue.add("ab" * 100 + "c")
    queue.add("ad", priority=9)
    queue.put(**limit)
    for _ in range(20):
        taken += queue.take()
        check_records(queue.store)
        queue.do(RunTimers(5))
    assert sorted(taken) == [1, 2, 201, 203]


def test_deliveries_resume_as_soon_as_the_old_leases_are_counted():
    queue = Queue()
    queue.add("g" * 20 + "h" * 200)
    queue.take(20)
    queue.put(group_concurrency_max=1)
    assert (receivable(queue.store, "q", queue.now_ms).messages, queue.take()) == (0, [])
    queue.do(RunTimers(20))
    assert queue.take() == [21]


def test_fair_queue_delivers_in_order_while_its_backlog_is_regrouped():
    queue, groups = Queue(), "ab" * 200 + "c"
    queue.add(groups)
    queue.put(fair=True)
    queue.add("cd")
    batches = [queue.take(20) for _ in range(5)]
    assert all(batches)
    queue.after(0)
    taken = [each for batch in (*batches, queue.take()) for each in batch]
    assert sorted(taken) == list(range(1, 404))
    for name in "abc":
        ids = [each for each in taken if (groups + "cd")[each - 1] == name]
        assert ids == sorted(ids)
    check_records(queue.store)


def test_fair_applies_to_the_backlog_and_its_removal_restores_priorities():
    queue = Queue(100)
    queue.add("h")
    queue.add("g", priority=9)
    queue.put(fair=True)
    queue.after(0)
    assert 101 in queue.take(9)
    queue.put()
    queue.after(0)
    assert queue.take(2) == [102, 9]
    check_records(queue.store)


@pytest.mark.parametrize("others", [0, 100], ids=["short backlog", "long backlog"])
def test_lowered_attempts_max_dead_letters_the_messages_that_have_none_left(others):
    queue = Queue()
    queue.add([""] * others)
    queue.add([""] * 3, priority=1)
    ready, delayed = queue.take(2)
    queue.fail(ready, traceback="line 1")
    queue.fail(delayed, HOUR_MS)
    queue.put(attempts_max=1)
    assert queue.take(1) == [others + 3]
    queue.after(0)
    assert find_queue(queue.store, "q").dead == 2
    assert answer(queue.store, GetHistory("q", ready))[0].traceback == "line 1"


def test_changed_limit_costs_the_same_with_ten_times_the_backlog():
    def costs(backlog):
        queue = Queue(backlog)
        steps = (lambda: queue.put(group_concurrency_max=1), queue.take, lambda: queue.do(RunTimers(10)))
        return list(map(calls, steps))

    assert all(long < 1.2 * short for short, long in zip(costs(100), costs(1000), strict=True))
