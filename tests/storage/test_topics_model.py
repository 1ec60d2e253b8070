"""Topics compared with the naive model: publishes to queues of all kinds, while subscriptions and queues change."""

from typing import Literal
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule
from msgspec.structs import replace

from tests.storage.harness import identifiers_of
from tests.storage.model.comparison import TOPICS, ModelComparison, item
from tests.storage.model.invariants import check_records
from tests.storage.model.state import Body
from tests.storage.test_rules_model import MORE, PAUSES, Runs, sending
from trimaran.storage.block import encode_block
from trimaran.storage.filters.budget import Budget, run_to_completion
from trimaran.storage.filters.subscriptions import compile_subscriptions, find_topic
from trimaran.storage.limits import TOPIC_DEDUP_MS
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage
from trimaran.storage.operations.publish import Publish, Target
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import SendKey
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.operations.topics import (
    DeleteSubscription,
    DeleteTopic,
    GetRoutes,
    MessageRoutes,
    PutSubscription,
    PutTopic,
    TopicPut,
)
from trimaran.storage.options import Options, Run
from trimaran.storage.queries.answer import answer
from trimaran.storage.rules import publish as publishing
from trimaran.storage.rules import topics
from trimaran.storage.settings import QueueSettings

SETTINGS = {
    "a": [
        QueueSettings(),
        QueueSettings(messages_max=6),
        QueueSettings(attempts_max=1, dead_letter_queue="dead"),
        QueueSettings(body_bytes_max=1),
    ],
    "b": [QueueSettings(fair=True), QueueSettings(delay_ms=500), QueueSettings(bytes_max=9, overflow="drop_oldest")],
    "b.fifo": [QueueSettings(fifo=True), QueueSettings(fifo=True, dedup_window_ms=1000, attempts_max=1)],
    "dead.fifo": [QueueSettings(fifo=True)],
    "dead": [
        QueueSettings(),
        QueueSettings(dedup_window_ms=60_000, dedup_by="content"),
        QueueSettings(fair=True),
    ],
}
PLAIN, FIFO = ["a", "a", "b", "b", "dead", "b.fifo"], ["b.fifo", "b.fifo", "dead.fifo", "a"]
NAMES = st.sampled_from(["s", "u", "v"])
ROUTING_KEYS = ["", "x", "x.y", "y.x.y", "x.y", ""]
OPTIONS = st.builds(
    Options,
    priority=st.sampled_from([0, 0, 5]),
    group=st.sampled_from(["g", "g", "g", "h", ""]),
    key=st.sampled_from(["", "", "k"]),
    delay_ms=st.sampled_from([-1, -1, -1, 900]),
    dedup_id=st.sampled_from(["", "", "1"]),
)
BODIES = st.tuples(st.sampled_from([b"", b"a", b"aa"]), st.sampled_from([b"", b"\x81\xa1a\x81\xa4kind\xa1x", b"\x80"]))
RUNS = st.lists(st.tuples(OPTIONS, st.lists(BODIES, min_size=1, max_size=3)), min_size=1, max_size=2)
PATTERNS = st.sampled_from(["#", "#", "#", "x.*", "#.y", "x"])
FILTERS = st.sampled_from(["", "", '{"kind": ["x"]}'])
WHEN = st.sampled_from(["ever", "new", "there"])
LABELS = st.dictionaries(st.sampled_from(["k", "l"]), st.sampled_from(["", "v"]))


class Topics(ModelComparison):
    """Two topics and their subscribed queues."""

    @initialize(data=st.data())
    def begin(self, data: st.DataObject) -> None:
        self.prepare(queues_max=5)
        for queue, kinds in SETTINGS.items():
            self.add(1, PutQueue(queue, data.draw(st.sampled_from(kinds))), more=True)
        for topic, queues in zip(TOPICS, (PLAIN, FIFO), strict=True):
            self.add(1, PutTopic(topic, topic == "t.fifo"), more=True)
            for name in ("s", "u", "v"):
                subscription = PutSubscription(topic, name, data.draw(st.sampled_from(queues)), data.draw(PATTERNS))
                subscription = replace(subscription, needs_queue=self.model.level >= 13 and name != "v")
                self.add(1, subscription, more=True)
        self.propose()

    @rule(topic=st.sampled_from(TOPICS), runs=RUNS, keyed=MORE, enveloped=MORE, more=MORE)
    def publish_runs(self, topic: str, runs: Runs, keyed: bool, enveloped: bool, more: bool) -> None:
        send, bodies = sending("", runs)
        keys = ROUTING_KEYS[: len(bodies)] if keyed else []
        second = [(b"e" + body, properties) for body, properties in bodies] if enveloped else []
        operation = Publish(topic, len(bodies), keys, send.runs, enveloped)
        operation = replace(operation, skips_missing_queues=enveloped and self.model.level >= 13)
        self.publish(operation, bodies + second, more=more)

    @rule(topic=st.sampled_from(TOPICS), runs=RUNS, names=st.lists(st.integers(0, 20), min_size=3), labels=LABELS)
    def publish_combined_and_retry(self, topic: str, runs: Runs, names: list[int], labels: dict[str, str]) -> None:
        """Each run is a request with a key. Each is then repeated alone."""
        if self.model.level < 13:
            return
        counts = [len(bodies) for _, bodies in runs]
        keys = [
            SendKey(sum(counts[:at]), count, bytes([names[at]]) * 16, b"f" * 16, "") for at, count in enumerate(counts)
        ]
        send, bodies = sending("", runs)
        self.publish(
            Publish(topic, len(bodies), [], send.runs, keys=keys, is_combined=True, assumed_labels=labels), bodies
        )
        for each, run in zip(keys, runs, strict=True):
            send, bodies = sending("", [run])
            self.publish(Keyed(each.key, each.fingerprint, Publish(topic, len(bodies), [], send.runs)), bodies)

    @rule(topic=st.sampled_from(TOPICS), bodies=st.lists(BODIES, min_size=1, max_size=4), more=MORE)
    def publish_plainly(self, topic: str, bodies: list[Body], more: bool) -> None:
        self.publish(Publish(topic, len(bodies)), bodies, more=more)

    @rule(topic=st.sampled_from(TOPICS), name=NAMES, pattern=PATTERNS, wants=FILTERS, enveloped=MORE, data=st.data())
    def subscribe(self, topic: str, name: str, pattern: str, wants: str, enveloped: bool, data: st.DataObject) -> None:
        queue = data.draw(st.sampled_from([*(PLAIN if topic == "t" else FIFO), "none"]))
        spare, early = data.draw(st.sampled_from(["", "", "dead", "dead.fifo", "none"])), data.draw(st.booleans())
        wanted = PutSubscription(topic, name, queue, pattern, wants, "attributes", enveloped, -1, spare, early)
        wanted = replace(wanted, needs_queue=self.model.level >= 13 and data.draw(st.booleans()))
        self.add(1, wanted, more=True)

    @rule(topic=st.sampled_from(TOPICS), name=NAMES, runs=RUNS)
    def subscribe_during_a_publish(self, topic: str, name: str, runs: Runs) -> None:
        """The leader's routing result is invalid once the subscription is replaced or deleted."""
        self.propose()
        send, bodies = sending("", runs)
        self.add(1, DeleteSubscription(topic, name), more=True)
        self.publish_without_flush(Publish(topic, len(bodies), [], send.runs), bodies)

    @rule(topic=st.sampled_from(TOPICS), name=NAMES, everything=st.sampled_from([False, False, True]))
    def unsubscribe(self, topic: str, name: str, everything: bool) -> None:
        self.add(1, DeleteTopic(topic) if everything else DeleteSubscription(topic, name))

    @rule(name=NAMES, own=st.sampled_from(PLAIN), deletes=st.booleans())
    def change_as_subscriber(self, name: str, own: str, deletes: bool) -> None:
        self.add(
            1, DeleteSubscription("t", name, [own]) if deletes else PutSubscription("t", name, own, patterns=[own])
        )

    @rule(topic=st.sampled_from(TOPICS), other=st.sampled_from([False, False, False, True]), when=WHEN, labels=LABELS)
    def put_topic(self, topic: str, other: bool, when: Literal["ever", "new", "there"], labels: dict[str, str]) -> None:
        self.add(1, PutTopic(topic, (topic == "t.fifo") != other, labels, when))

    @rule(topic=st.sampled_from(TOPICS), name=NAMES, pattern=PATTERNS, other=st.sampled_from([0, 0, 0, 1]))
    def resubscribe(self, topic: str, name: str, pattern: str, other: int) -> None:
        """Replace a subscription on condition that its version is unchanged."""
        self.propose()
        known = self.model.topics.known[topic].versions.get(name, 0) if topic in self.model.topics.known else 0
        queue = (PLAIN if topic == "t" else FIFO)[0]
        self.add(1, PutSubscription(topic, name, queue, pattern, instead_of=known + other))

    @rule(queue=st.sampled_from(sorted(SETTINGS)), away=st.sampled_from([True, False, False]), data=st.data())
    def put_queue(self, queue: str, away: bool, data: st.DataObject) -> None:
        """A deleted queue receives nothing. A recreated one is still subscribed."""
        self.propose()
        if away:
            self.add(1, DeleteQueue(queue))
        kinds = [*SETTINGS[queue], QueueSettings(fifo=queue in PLAIN)] if away else SETTINGS[queue]
        self.add(1, PutQueue(queue, data.draw(st.sampled_from(kinds))))
        self.run_all_timers(0, 3)

    @rule(queue=st.sampled_from(sorted(SETTINGS)), change=st.integers(0, 3), data=st.data())
    def take(self, queue: str, change: int, data: st.DataObject) -> None:
        """Receive, then ack, nack, cancel or edit some of the messages, so that published chunks are split and
        moved.
        """
        self.propose()
        if change == 3 and queue in self.model.queues and self.model.queues[queue].messages:
            message = data.draw(st.sampled_from(self.model.queues[queue].messages))
            self.add(1, ChangeMessage(queue, message.message_id, 400))
            return
        self.tokens += 1
        self.add(1, Receive(queue, 9, 0, self.tokens, 0, "x"))
        mine = [claim for name, claim in self.claims if name == queue and claim.token == self.tokens]
        if not mine:
            return
        claim = data.draw(st.sampled_from(mine))
        part = Claim(claim.token, claim.message_id + data.draw(st.integers(0, claim.count - 1)), 1)
        if change == 0:
            self.add(1, Ack(queue, [part]))
        elif change == 1:
            self.add(1, Nack(queue, [part], 0, "why"))
        else:
            self.add(1, CancelMessage(queue, part.message_id))

    @rule(pause_ms=PAUSES, steps_max=st.integers(1, 4))
    def let_time_pass(self, pause_ms: int, steps_max: int) -> None:
        self.propose()
        self.run_all_timers(pause_ms, steps_max)

    @rule(keep=st.integers(0, 3))
    def compact(self, keep: int) -> None:
        self.compact_all(keep)


TestTopics = Topics.TestCase
TestTopics.pytestmark = [pytest.mark.slow]
TestTopics.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def test_publish_is_refused_if_a_subscription_was_replaced_after_routing() -> None:
    """The leader routes again, because the new subscription may match."""
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutQueue("b", QueueSettings()))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a", "x"))
    topic = find_topic(life.stores[0], "t")
    assert topic is not None
    block = memoryview(encode_block([(b"", b"")]))
    table = run_to_completion(compile_subscriptions(life.stores[0], topic, Budget()))
    targets = run_to_completion(table.targets(Publish("t", 1, ["x"]), block, Budget()))
    life.add(1, PutSubscription("t", "s", "b", "y"))
    items = [item(1, 99, Publish("t", 1, ["x"], targets=targets), [(b"", b"")])]
    (outcome,), _ = life.apply(life.now_ms, items)
    assert outcome == Refused(refusals.TARGETS_CHANGED)
    life.teardown()


def test_publish_reaches_no_queue_if_one_refuses() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutQueue("b", QueueSettings(messages_max=1)))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a"))
    life.add(1, PutSubscription("t", "u", "b"))
    life.publish(Publish("t", 1), [(b"first", b"")])
    life.publish(Publish("t", 1), [(b"second", b"")])
    assert [message.content[0] for message in life.model.queues["a"].messages] == [b"first"]
    assert life.model.topics.known["t"].next_id == 2, "an id that nothing has is given to the next"
    life.teardown()


def test_routing_records_and_copies_are_limited() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a"))
    with patch.object(publishing, "ROUTES_MAX", 2), patch.object(publishing, "PUBLISH_COPIES_MAX", 3):
        version = life.model.topics.known["t"].versions["s"]
        targets = [Target("s", version, [(0, 1)])]
        for seq in range(1, 5):
            life.apply(life.now_ms, [item(2, seq, Publish("t", 1, targets=targets), [(b"", b"")])])
        known = [answer(life.stores[0], GetRoutes("t", number))[0] for number in range(1, 5)]
        assert [isinstance(reported, MessageRoutes) for reported in known] == [False, False, True, True]
        four = [item(2, 5, Publish("t", 4, targets=[Target("s", version, [(0, 4)])]), [(b"", b"")] * 4)]
        assert life.apply(life.now_ms, four)[0] == [Refused(refusals.COPIES_LIMIT, 3)]
    check_records(life.stores[0])
    life.teardown()


def test_routing_result_does_not_apply_to_a_recreated_topic() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a"))
    targets = [Target("s", life.model.topics.known["t"].versions["s"], [(0, 1)])]
    life.add(1, DeleteTopic("t"))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a", "only.these"))
    requested = [item(2, 1, Publish("t", 1, targets=targets), [(b"", b"")])]
    assert life.apply(life.now_ms, requested)[0] == [Refused(refusals.TARGETS_CHANGED)]
    life.teardown()


def test_topic_labels_are_limited() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutTopic("t", labels={"a": "ü" * 3}))
    with patch.object(topics, "TOPIC_LABELS_BYTES_MAX", 13):
        for label, reported in (("cc", TopicPut(False, True)), ("ccc", Refused(refusals.LABELS_LIMIT, 13))):
            (outcome,), _ = life.apply(life.now_ms, [item(2, len(label), PutTopic("t", labels={"b": label * 2}), [])])
            assert outcome == reported
    life.teardown()


IMPOSSIBLE = {
    "beyond": [(0, 3)],
    "before": [(-1, 1)],
    "none": [(0, 0)],
    "back": [(1, 1), (0, 1)],
    "twice": [(0, 2), (1, 1)],
}


@pytest.mark.parametrize("wanted", IMPOSSIBLE.values(), ids=IMPOSSIBLE)
def test_invalid_targets_are_refused(wanted: list[tuple[int, int]]) -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a"))
    for targets in (None, [Target("s", 1, wanted)]):
        requested = [item(2, 1, Publish("t", 2, targets=targets), [(b"", b"")] * 2)]
        assert life.apply(life.now_ms, requested)[0] == [Refused(refusals.MALFORMED)]
    life.teardown()


def test_subscription_dead_letter_queue_receives_refused_messages() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings(messages_max=1, body_bytes_max=5)))
    life.add(1, PutQueue("dead", QueueSettings()))
    life.add(1, PutTopic("t"))
    life.add(1, PutSubscription("t", "s", "a", dead_letter_queue="dead"))
    life.add(1, PutSubscription("t", "u", "none", dead_letter_queue="dead", early=True))
    for bodies in ([b"too large", b"first"], [b"full"]):
        life.publish(Publish("t", len(bodies)), [(body, b"") for body in bodies])
    taken = {name: [message.content[0] for message in queue.messages] for name, queue in life.model.queues.items()}
    assert taken["a"] == [b"first"]
    assert sorted(taken["dead"]) == [b"first", b"full", b"full", b"too large", b"too large"]
    life.teardown()


@pytest.mark.parametrize("level", [7, 8])
def test_fifo_topic_drops_repeats_for_five_minutes_and_gives_a_plain_queue_no_groups(level: int) -> None:
    life = Topics()
    life.prepare(queues_max=5, level=level)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutTopic("t.fifo", fifo=True))
    life.add(1, PutSubscription("t.fifo", "s", "a"))
    for pause_ms in (0, TOPIC_DEDUP_MS - 1, 1):
        life.run_all_timers(pause_ms, 3)
        options = Options(group="g", dedup_id="x")
        life.publish(Publish("t.fifo", 1, runs=[Run(1, options)]), [(b"", b"")])
    assert [message.message_id for message in life.model.queues["a"].messages] == [1, 2]
    assert {message.options.group for message in life.model.queues["a"].messages} == {""}
    life.teardown()


@pytest.mark.parametrize(("scope", "arrived"), [("Topic", [1, 4]), ("MessageGroup", [1, 3, 4])])
def test_fifo_topic_compares_dedup_ids_within_its_scope(scope: str, arrived: list[int]) -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings()))
    life.add(1, PutTopic("t.fifo", True, {"FifoThroughputScope": scope}))
    life.add(1, PutSubscription("t.fifo", "s", "a"))
    runs = [Run(2, Options(group="g", dedup_id="x")), Run(1, Options(group="h", dedup_id="x"))]
    runs.append(Run(1, Options(group="h", dedup_id="y")))
    for _ in range(2):
        life.publish(Publish("t.fifo", 4, runs=runs, external_ids=list("abcd")), [(b"", b"")] * 4)
    assert [message.publish_id for message in life.model.queues["a"].messages] == arrived
    life.add(1, DeleteTopic("t.fifo"))
    life.run_all_timers(TOPIC_DEDUP_MS, 1)
    assert not identifiers_of(life.stores[0], b"P")
    life.teardown()


def test_fifo_topic_does_not_remember_the_dedup_id_of_a_refused_publish() -> None:
    life = Topics()
    life.prepare(queues_max=5)
    life.add(1, PutQueue("a", QueueSettings(body_bytes_max=1)))
    life.add(1, PutTopic("t.fifo", fifo=True))
    life.add(1, PutSubscription("t.fifo", "s", "a"))
    for body in (b"too large", b"a"):
        life.publish(Publish("t.fifo", 1, runs=[Run(1, Options(group="g", dedup_id="x"))]), [(body, b"")])
    assert [message.content[0] for message in life.model.queues["a"].messages] == [b"a"]
    life.teardown()
