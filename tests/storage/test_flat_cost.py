"""The cost of a request does not depend on the backlog."""

import pytest

from tests.costs import calls
from tests.storage.test_machine import Shard
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.options import Options, Run
from trimaran.storage.queries.answer import answer
from trimaran.storage.settings import QueueSettings


def costs(settings, backlog):
    shard = Shard()
    shard.do(PutQueue("q", settings))

    def send(number):
        group = f"g{number}" if settings.fifo or settings.fair else ""
        shard.do(Send("q", 1, [Run(1, Options(group=group))]), encode_block([(b"body", b"")]))

    def receive():
        assert shard.receive(2) == ["body"] * 2

    for number in range(backlog):
        send(number)
    return {
        "send": calls(lambda: send(backlog)),
        "receive": calls(receive),
        "extend": calls(lambda: shard.do(Extend("q", [Claim(1, 1, 1)], 5000))),
        "ack": calls(lambda: shard.do(Ack("q", [Claim(1, 1, 1)]))),
        "nack": calls(lambda: shard.do(Nack("q", [Claim(1, 2, 1)], 0))),
        "timers": calls(lambda: shard.do(RunTimers(100))),
        "counts": calls(lambda: answer(shard.store, GetQueue("q"))),
    }


@pytest.mark.parametrize("kind", [{}, {"fifo": True}, {"fair": True}], ids=["plain", "fifo", "fair"])
def test_requests_cost_the_same_with_ten_times_the_backlog(kind):
    short, long = (costs(QueueSettings(**kind), backlog) for backlog in (20, 200))
    assert {name: (short[name], cost) for name, cost in long.items() if cost > 1.2 * short[name]} == {}
