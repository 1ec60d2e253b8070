"""Long polls on a throttled queue wait without writing, and are served when the throttle ends."""

import pytest

from tests.cluster.leader.test_long_polling import WAIT_MS, ready, written
from tests.cluster.memory_cluster import MemoryCluster
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Claim, Nack
from trimaran.storage.operations.timers import SetCalendar
from trimaran.storage.settings import DAY_MS, QueueSettings


def throttled(delay_ms: int) -> MemoryCluster:
    cluster = ready(QueueSettings(), 1)
    cluster.do(Receive("q", 1, 0, 1))
    cluster.do(Nack("q", [Claim(1, 1, 1)], delay_ms, unseen=True, whole_queue=True))
    return cluster


@pytest.mark.parametrize("wanted", ["", '{"a":[{"exists":false}]}'], ids=["plain", "filtered"])
@pytest.mark.parametrize("is_resumed", [False, True])
def test_throttle_keeps_a_long_poll_waiting_until_it_ends(wanted: str, is_resumed: bool) -> None:
    cluster = throttled(15_000 if is_resumed else 4000)
    poll = cluster.ask(Receive("q", 10, 0, 2, WAIT_MS, filter=wanted))
    cluster.run(0.2)
    cluster.do(Send("q", 1), encode_block([(b"x", b"")]))
    cluster.run(0.3)
    assert (written(cluster, 3.0), cluster.answer(poll)) == (0, None)
    if is_resumed:
        cluster.do(PutQueue("q", QueueSettings(), ends_throttle=True))
    cluster.run(0.7)
    assert sum(each.count for each in cluster.answer(poll).deliveries) == 2


def test_throttle_outlasts_a_step_of_the_calendar_and_a_failover() -> None:
    cluster = throttled(10_000)
    ends_s = cluster.now_s + 10
    cluster.do(SetCalendar(DAY_MS))
    cluster.crash(cluster.leader)
    cluster.run(5.0)
    poll = cluster.ask(Receive("q", 1, 0, 2, WAIT_MS))
    cluster.run(ends_s - cluster.now_s - 0.2)
    assert cluster.answer(poll) is None
    cluster.run(0.5)
    assert cluster.answer(poll).deliveries
