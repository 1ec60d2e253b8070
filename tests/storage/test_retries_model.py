"""Random failures, retries and moves of batches, compared with the naive model, which also compares their origins."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.storage.model.comparison import ModelComparison
from trimaran.storage.operations.bulk import ChangeInBulk
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage
from trimaran.storage.operations.queues import PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import RetryDeadLetter
from trimaran.storage.operations.retries import RetryNow
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Nack
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

QUEUES = st.sampled_from(["a", "dead"])
IDS = st.integers(1, 6)


class Retries(ModelComparison):
    @initialize()
    def start(self):
        self.prepare()
        self.add(1, PutQueue("dead", QueueSettings(attempts_max=2)))
        self.add(1, PutQueue("a", QueueSettings(attempts_max=2, dead_letter_queue="dead")))
        self.send()
        self.fail("a", 3, 0, is_final=True)
        self.fail("a", 2, 5000, is_final=False)

    @rule()
    def send(self):
        self.add(1, Send("a", 5), [(b"x", b"")] * 5)

    @rule(queue=QUEUES, count=st.integers(1, 3), delay_ms=st.sampled_from([0, 5000]), is_final=st.booleans())
    def fail(self, queue, count, delay_ms, is_final):
        self.tokens += 1
        self.claims.clear()
        self.add(1, Receive(queue, count, 60_000, self.tokens))
        self.add(1, Nack(queue, [claim for _, claim in self.claims], delay_ms, give_up=is_final))

    @rule(queue=QUEUES, first=IDS, count=st.sampled_from([1, 2, 256]))
    def retry_now(self, queue, first, count):
        self.add(1, RetryNow(queue, [(first, count)]))

    @rule(queue=QUEUES, message_id=IDS, change=st.sampled_from([{"priority": 1}, {"delay_ms": 5000}]))
    def edit(self, queue, message_id, change):
        self.add(1, ChangeMessage(queue, message_id, **change))

    @rule(queue=QUEUES, message_id=IDS)
    def retry_dead_letter(self, queue, message_id):
        self.add(1, RetryDeadLetter(queue, message_id))

    @rule(queue=QUEUES, patterns=st.sampled_from([[], ["other"]]), data=st.data())
    def change_in_bulk(self, queue, patterns, data):
        kinds = {
            "deleted": lambda number: CancelMessage(queue, number),
            "dead": lambda number: RetryDeadLetter(queue, number),
            "retrying": lambda number: RetryNow(queue, [(number, 2)]),
            "scheduled": lambda number: ChangeMessage(queue, number, delay_ms=0),
        }
        chosen = data.draw(st.lists(st.tuples(st.sampled_from(list(kinds)), IDS), max_size=5))
        if self.model.level >= 13:
            self.add(1, ChangeInBulk(queue, [(kind, kinds[kind](number)) for kind, number in chosen], b"x", patterns))

    @rule(pause_ms=st.sampled_from([0, 1, 5000]), purges=st.sampled_from([False] * 9 + [True]))
    def pass_time(self, pause_ms, purges):
        if purges:
            self.add(1, PurgeQueue("dead"))
        self.run_all_timers(pause_ms, 4)


TestRetries = Retries.TestCase
TestRetries.settings = settings(max_examples=20, stateful_step_count=20, deadline=None)
