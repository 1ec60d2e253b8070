"""A client that throttles a queue starts none of its other messages, and releases them once the queue is throttled."""

import pytest

from tests.client.rules.cluster import Cluster, Reply, problem
from tests.client.rules.consumers import Consumer, Worker, hold, process
from trimaran import RetryLater


def refuse(message: object) -> None:
    raise RetryLater(10, whole_queue=True)


def test_throttle_keeps_prefetched_and_arriving_messages_until_the_cluster_has_it(cluster: Cluster, stream) -> None:
    cluster.put(3)
    cluster.put(1, "p")
    worker = Worker(cluster, 10, "qp", stream=stream)
    cluster.script("nack", Reply(after_s=1))
    cluster.start(process(worker.take("r1"), RetryLater(10, whole_queue=True)))
    cluster.advance()
    cluster.put()
    cluster.advance(0.9)
    assert (list(worker.fetched), cluster.released) == (["r4"], [])
    cluster.advance(0.2)
    assert (cluster.values("nack", "whole_queue"), cluster.released) == ([True, None], ["r2", "r3", "r5"])
    cluster.put()
    cluster.advance()
    assert list(worker.fetched) == ["r4", "r6"]


def test_throttle_of_a_handler_releases_its_prefetched_messages(cluster: Cluster, stream) -> None:
    cluster.put(3)
    consumer = Consumer(cluster, cluster.client(stream=stream), finish=refuse, prefetch=3)
    cluster.advance(1)
    assert (list(consumer.started), sorted(cluster.released), cluster.credit) == ([1], ["r2", "r3"], {"q": 3})


@pytest.mark.parametrize("refusal", [problem(409, "upgrade-not-finished"), problem(400, "invalid")])
def test_throttle_that_is_refused_still_postpones_the_message(cluster: Cluster, caplog, refusal: Reply) -> None:
    cluster.script("nack", refusal)
    cluster.run(process(hold(cluster)[0], RetryLater(10, whole_queue=True)))
    fields = [(body["delay_ms"], body["failed"], "whole_queue" in body) for body in cluster.bodies("nack")]
    assert fields == [(10_000, False, True), (10_000, False, False)]
    assert "not the whole queue q" in caplog.text
