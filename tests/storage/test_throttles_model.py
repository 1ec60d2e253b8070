"""Random nacks that throttle their queue, with resumes, purges and deletions, compared with the naive model."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.storage.model.comparison import ModelComparison
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.settings import QueueSettings, Rate

pytestmark = pytest.mark.slow


class Throttles(ModelComparison):
    @initialize(rate=st.sampled_from([None, Rate(6, 60_000)]))
    def start(self, rate):
        self.prepare()
        self.queue_settings = QueueSettings(rate=rate)
        self.add(1, PutQueue("a", self.queue_settings))
        self.send_and_receive()

    @rule()
    def send_and_receive(self):
        self.tokens += 1
        self.add(1, Send("a", 5), [(b"x", b"")] * 5)
        self.add(1, Receive("a", 4, 60_000, self.tokens, consumer=f"worker-{self.tokens}"))

    @rule(
        delays_ms=st.lists(st.sampled_from([0, 1, 500, 5000, 7_200_000]), min_size=1, max_size=3),
        unseen=st.booleans(),
        is_rolled_back=st.sampled_from([False, False, True]),
        data=st.data(),
    )
    def throttle(self, delays_ms, unseen, is_rolled_back, data):
        """Some of the claims are stale."""
        for delay_ms in delays_ms:
            _, claim = data.draw(st.sampled_from(self.claims))
            one = Claim(claim.token, claim.message_id + data.draw(st.integers(0, claim.count - 1)), 1)
            nack = Nack("a", [one], delay_ms, "429", unseen=unseen, whole_queue=True)
            self.add(1, Transaction([nack, Ack("a", [Claim(1, 999, 1)])]) if is_rolled_back else nack)

    @rule(ends_throttle=st.booleans(), before=st.sampled_from([None, None, PurgeQueue("a"), DeleteQueue("a")]))
    def declare(self, ends_throttle, before):
        if before is not None:
            self.add(1, before)
        self.add(1, PutQueue("a", self.queue_settings, ends_throttle=ends_throttle))

    @rule(pause_ms=st.sampled_from([0, 499, 500, 1000, 5000, 3_600_000]))
    def pass_time(self, pause_ms):
        self.run_all_timers(pause_ms, 4)


TestThrottles = Throttles.TestCase
TestThrottles.settings = settings(max_examples=20, stateful_step_count=15, deadline=None)
