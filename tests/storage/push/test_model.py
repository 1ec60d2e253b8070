"""Random operations on push targets and HTTP subscriptions, compared with the naive model."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule
from msgspec.structs import replace

from tests.storage.model.comparison import ModelComparison
from tests.storage.push.harness import name
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.push import commands
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import PutQuota
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import StartRedrive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Nack
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic, PutSubscription, PutTopic
from trimaran.storage.records import Quota
from trimaran.storage.records.push import PushSettings
from trimaran.storage.settings import Backoff, QueueSettings, Rate
from trimaran.storage.subscription_queues import PENDING_PATTERN, subscription_queue

pytestmark = pytest.mark.slow

NAMES = st.sampled_from([name(0), name(0), name(1)])
QUEUES = st.just("a") | NAMES.map(lambda each: subscription_queue("t", each))
SETTINGS = st.sampled_from([PushSettings(b"one"), PushSettings(b"other", 100, 1, "message")])
RARELY = st.sampled_from([False, False, False, True])
MORE = st.booleans()
CHANGES = st.sampled_from([{"paused": True}, {"paused": False}, {"delete_unused_after_ms": 5000}, {"attempts_max": 1}])
SUBSCRIPTIONS = st.builds(
    commands.PutHttpSubscription,
    *(st.just("t"), NAMES, SETTINGS, st.just(0)),
    enveloped=st.booleans(),
    dead_letter_queue=st.sampled_from(["", "dead", "dead", "none"]),
    attempts_max=st.integers(0, 2),
    backoff=st.sampled_from([None, Backoff("fixed", 1000, 1000, 0)]),
    rate=st.sampled_from([None, Rate(2)]),
)
STATES = st.sampled_from(["active", "throttled", "failing", "probing", "disabled"])
BODY = (b"a", b"")


class Push(ModelComparison):
    """A queue, and a topic with up to two HTTP subscriptions."""

    @initialize(subscription=SUBSCRIPTIONS, chosen=SETTINGS, quota=st.integers(1, 2), is_pending=RARELY)
    def begin(self, subscription, chosen, quota, is_pending):
        self.prepare(queues_max=4)
        queues = [PutQueue(each, QueueSettings()) for each in ("a", "dead")]
        for operation in (*queues, PutQuota(Quota("t", queues=quota, stored_bytes=10**6)), PutTopic("t"), subscription):
            self.add(1, operation, more=True)
        self.add(1, commands.PutPushTarget("a", chosen, 0))
        self.confirm(subscription_queue("t", subscription.name), is_stale=is_pending)

    def version(self, queue, is_stale):
        return self.model.push.version_of(queue) + is_stale

    @rule(queue=QUEUES, chosen=SETTINGS, is_stale=RARELY, keeps_health=st.booleans(), more=MORE)
    def put_target(self, queue, chosen, is_stale, keeps_health, more):
        self.add(1, commands.PutPushTarget(queue, chosen, self.version(queue, is_stale), keeps_health), more=more)

    @rule(
        kind=st.sampled_from([commands.ResumePushTarget, commands.DeletePushTarget, PurgeQueue, DeleteQueue]),
        queue=QUEUES,
        more=MORE,
    )
    def manage(self, kind, queue, more):
        self.add(1, kind(queue), more=more)

    @rule(queue=QUEUES, states=st.lists(STATES, max_size=3), pause_ms=st.sampled_from([0, 500]), is_stale=RARELY)
    def report(self, queue, states, pause_ms, is_stale):
        for state in states:
            self.now_ms += 1
            self.add(1, commands.ReportPushHealth(queue, self.version(queue, is_stale), state, "why", pause_ms))

    @rule(queue=QUEUES, changes=CHANGES, replaces=RARELY, more=MORE)
    def put_queue(self, queue, changes, replaces, more):
        old = self.model.queues[queue].settings if queue in self.model.queues else QueueSettings()
        self.add(1, PutQueue(queue, replace(old, **changes), instead_of=None if replaces else old), more=more)

    @rule(subscription=SUBSCRIPTIONS, is_stale=RARELY, more=MORE)
    def subscribe(self, subscription, is_stale, more):
        version = self.version(subscription_queue("t", subscription.name), is_stale)
        self.add(1, replace(subscription, instead_of=version), more=more)

    @rule(queue=QUEUES, is_stale=RARELY)
    def confirm(self, queue, is_stale):
        self.add(1, commands.ConfirmHttpSubscription(queue, self.version(queue, is_stale)))

    @rule(subscription=NAMES, fifo=RARELY, more=MORE, data=st.data())
    def change_topic(self, subscription, fifo, more, data):
        changes = [DeleteSubscription("t", subscription), PutSubscription("t", subscription, "dead"), DeleteTopic("t")]
        self.add(1, data.draw(st.sampled_from(changes)), more=more)
        self.add(1, PutTopic("t", fifo), more=more)

    @rule(key=st.sampled_from(["", PENDING_PATTERN]), more=MORE)
    def produce(self, key, more):
        self.add(1, Send("a", 1), [BODY], more=True)
        self.publish(Publish("t", 1, routing_keys=[key], enveloped=True), [BODY, (b"envelope", b"")], more=more)

    @rule(queue=QUEUES, is_stale=RARELY, only_wait=RARELY, kind=st.sampled_from([Nack, Ack, None]))
    def deliver(self, queue, is_stale, only_wait, kind):
        self.produce("", more=True)
        self.tokens += 1
        self.add(1, Receive(queue, 2, 0, self.tokens, push_version=self.version(queue, is_stale), only_wait=only_wait))
        if kind and self.claims:
            self.add(1, kind(self.claims[-1][0], [self.claims[-1][1]]))

    @rule()
    def redrive(self):
        self.add(1, StartRedrive("dead"))
        self.scan_for_redrive()
        self.propose()

    @rule(pause_ms=st.sampled_from([1000, 40_000, 400_000]))
    def let_time_pass(self, pause_ms):
        self.propose()
        for _ in range(2):
            self.run_all_timers(pause_ms, 100)


TestPush = Push.TestCase
TestPush.settings = settings(max_examples=30, stateful_step_count=30, deadline=None)
