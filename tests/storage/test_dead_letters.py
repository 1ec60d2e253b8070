"""Default backoff, full dead-letter queues, and the dead letters of subscriptions. The model checks every step too."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.storage.model.comparison import ModelComparison
from trimaran.storage.operations import refusals
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import StartRedrive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Nack
from trimaran.storage.operations.topics import PutSubscription, PutTopic
from trimaran.storage.options import Options, Run
from trimaran.storage.settings import Backoff, QueueSettings

PLAIN = Options()


class Shard(ModelComparison):
    def create(self, name, **chosen):
        self.add(1, PutQueue(name, QueueSettings(**chosen)))

    def send(self, name, *bodies, options=PLAIN):
        self.add(1, Send(name, len(bodies), [Run(len(bodies), options)]), [(b"%d" % each, b"") for each in bodies])

    def subscribe(self, *names, fifo=False):
        self.add(1, PutTopic("t", fifo=fifo))
        for name in names:
            self.add(1, PutSubscription("t", name, name, dead_letter_queue="dead", early=True))

    def announce(self, *bodies, options=PLAIN):
        self.publish(Publish("t", len(bodies), runs=[Run(len(bodies), options)]), [(b"%d" % n, b"") for n in bodies])

    def take(self, name, count=100):
        self.tokens += 1
        self.claims.clear()
        self.add(1, Receive(name, count, 60_000, self.tokens))
        return [claim for _, claim in self.claims]

    def fail(self, name, count=100, **fields):
        self.add(1, Nack(name, self.take(name, count), **fields))

    def redrive(self, name, **fields):
        self.add(1, StartRedrive(name, **{"selection": "dead_letters"} | fields))
        *_, task = self.model.redrives.of(self.model.queues[name]).values()
        while task.state == "running":
            self.scan_for_redrive()
            self.propose()
        return task

    def messages(self, name):
        return self.model.queues[name].messages

    def bodies(self, name):
        return [int(message.content[0]) for message in self.messages(name)]


class Overflows(Shard):
    """Chains and cycles of small queues. Messages fail one at a time, because the model moves them that way."""

    NAMES = st.sampled_from(["a", "b", "dead"])

    @initialize(data=st.data())
    def start(self, data):
        self.prepare()
        for name in ("a", "b", "dead"):
            self.change(name, data)
        self.subscribe("a", "b")

    @rule(name=NAMES, data=st.data())
    def change(self, name, data):
        self.create(
            name,
            attempts_max=1,
            messages_max=data.draw(st.sampled_from([1, 2, 3])),
            overflow=data.draw(st.sampled_from(["reject", "drop_oldest", "dead_letter"])),
            dead_letter_queue=data.draw(self.NAMES.filter(lambda other: other != name)),
        )

    @rule(name=NAMES, fails=st.booleans())
    def send_one(self, name, fails):
        self.send(name, 1)
        claims = self.take(name, 1)
        if fails and claims:
            self.add(1, Nack(name, claims))

    @rule(delay_ms=st.sampled_from([-1, 900]))
    def publish_one(self, delay_ms):
        self.announce(1, options=Options(delay_ms=delay_ms))

    @rule(name=NAMES)
    def return_all(self, name):
        self.redrive(name)


@pytest.fixture
def level():
    return 14


@pytest.fixture
def shard(level):
    shard = Overflows()
    shard.prepare(queues_max=5, level=level)
    yield shard
    shard.teardown()


# --- backoff ----------------------------------------------------------------------------------------------------------


def test_default_backoff_doubles_from_one_second_to_fifteen(shard):
    shard.create("a")
    shard.send("a", 1)
    delays_ms = []
    for _ in range(6):
        shard.fail("a")
        delays_ms.append(shard.messages("a")[0].due_ms - shard.now_ms)
        shard.run_all_timers(delays_ms[-1], 4)
    assert delays_ms == [1000, 2000, 4000, 8000, 15_000, 15_000]


@pytest.mark.parametrize(
    ("level", "backoff", "nack", "delay_ms"),
    [
        (14, None, {"delay_ms": 0}, 0),
        (14, None, {"delay_ms": 7}, 7),
        (14, Backoff(base_ms=0), {}, 0),
        (14, Backoff("fixed", 50, jitter_percent=0), {}, 50),
        (14, None, {"unseen": True}, 0),
        (14, Backoff("fixed", 50, jitter_percent=0), {"unseen": True}, 0),
        (14, None, {"unseen": True, "delay_ms": 7}, 7),
        (14, None, {"unseen": True, "delay_ms": 1}, 0),
        (13, None, {}, 0),
        (13, Backoff("fixed", 50, jitter_percent=0), {"unseen": True}, 50),
    ],
)
def test_default_backoff_yields_to_a_delay_a_backoff_and_a_release(shard, backoff, nack, delay_ms):
    shard.create("a", backoff=backoff)
    shard.send("a", 1)
    shard.fail("a", **nack)
    assert shard.messages("a")[0].due_ms == (delay_ms and shard.now_ms + delay_ms)


# --- full dead-letter queues ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_once", [1, 3, 8])
@pytest.mark.parametrize("limit", [{"messages_max": 3}, {"bytes_max": 3}])
def test_full_dead_letter_queue_drops_its_oldest(shard, limit, at_once):
    shard.create("dead", overflow="drop_oldest", **limit)
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    shard.send("a", *range(8))
    while shard.messages("a"):
        shard.fail("a", at_once)
    assert shard.bodies("dead") == [5, 6, 7]


@pytest.mark.parametrize(("level", "overflow"), [(13, "drop_oldest"), (14, "reject"), (14, "dead_letter")])
def test_dead_letters_stay_if_their_full_dead_letter_queue_cannot_evict(shard, overflow):
    shard.create("dead", messages_max=1, overflow=overflow, dead_letter_queue="missing")
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    for body in range(2):
        shard.send("a", body)
        shard.fail("a")
    assert (shard.bodies("dead"), shard.bodies("a")) == ([0], [1])


def test_full_dead_letter_queue_evicts_neither_leased_messages_nor_all_for_one_that_is_too_large(shard):
    shard.create("dead", messages_max=1, bytes_max=2, overflow="drop_oldest")
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    for body in (1, 222):
        shard.send("a", body)
        shard.fail("a")
    shard.take("dead")
    shard.send("a", 3)
    shard.fail("a")
    assert (shard.bodies("dead"), shard.bodies("a")) == ([1], [222, 3])


def test_full_dead_letter_queues_pass_on_their_oldest_but_not_in_a_cycle(shard):
    shard.create("b", messages_max=1, overflow="dead_letter", dead_letter_queue="a")
    shard.create("dead", messages_max=1, overflow="dead_letter", dead_letter_queue="b")
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    for body in range(3):
        shard.send("a", body)
        shard.fail("a")
    assert [shard.bodies(name) for name in ("b", "dead", "a")] == [[0], [1], [2]]


def test_full_queue_overflows_into_a_dead_letter_queue_that_drops_its_oldest(shard):
    shard.create("dead", messages_max=2, overflow="drop_oldest")
    shard.create("a", messages_max=2, overflow="dead_letter", dead_letter_queue="dead")
    for body in range(7):
        shard.send("a", body)
    assert (shard.bodies("dead"), shard.bodies("a")) == ([3, 4], [5, 6])


# --- options ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("level", "priority"), [(13, 0), (14, 9)])
def test_priority_survives_a_fair_dead_letter_queue_without_changing_its_order(shard, priority):
    shard.create("dead", fair=True)
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    for body, options in enumerate([PLAIN, Options(priority=9)]):
        shard.send("a", body, options=options)
        shard.fail("a")
    (first,) = shard.take("dead", 1)
    assert first.message_id == 1
    shard.add(1, Nack("dead", [first], unseen=True))
    shard.redrive("dead")
    assert [message.options.priority for message in shard.messages("a")] == [0, priority]


# --- subscriptions ----------------------------------------------------------------------------------------------------


def test_copies_that_full_subscribers_missed_return_to_each_once(shard):
    shard.create("dead", dedup_window_ms=60_000)
    for name in "ab":
        shard.create(name, messages_max=2)
    shard.subscribe("a", "b")
    for body in (0, 1, 2, 3, 3):
        shard.announce(body, options=Options(dedup_id=str(body)))
    assert [(each.dead.queue, each.dead.reason) for each in shard.messages("dead")] == 2 * [
        ("a", "the queue was full"),
        ("b", "the queue was full"),
    ]
    for name in "ab":
        shard.add(1, Ack(name, shard.take(name)))
    assert shard.redrive("dead").state == "done"
    assert [shard.bodies(name) for name in ("a", "b", "dead")] == [[2, 3], [2, 3], []]


def test_missed_copy_returns_with_its_priority_delay_and_time_to_live(shard):
    shard.create("dead", fair=True)
    shard.create("a", body_bytes_max=1)
    shard.subscribe("a")
    shard.announce(22, options=Options(priority=4, delay_ms=5000, ttl_ms=700, key="k"))
    due_ms = shard.now_ms + 5000
    shard.redrive("dead")
    (copy,) = shard.messages("a")
    assert (copy.options.priority, copy.options.key, copy.due_ms, copy.expires_ms) == (4, "k", due_ms, due_ms + 700)


@pytest.mark.parametrize("is_fifo", [True, False])
def test_missed_copy_returns_from_a_dead_letter_queue_of_the_other_kind(shard, is_fifo):
    shard.create("dead", fifo=not is_fifo)
    shard.create("a", fifo=is_fifo, body_bytes_max=1)
    shard.subscribe("a", fifo=True)
    shard.announce(22, options=Options(group="g"))
    shard.redrive("dead")
    assert shard.bodies("a") == [22]


def test_copy_for_a_missing_queue_returns_when_that_queue_exists(shard):
    shard.create("dead")
    shard.subscribe("a")
    shard.announce(1, 2)
    assert shard.redrive("dead").cause == refusals.REDRIVE_TO_NOT_FOUND
    shard.create("a")
    shard.redrive("dead")
    assert shard.bodies("a") == [1, 2]


@pytest.mark.parametrize(("overflow", "kept"), [("reject", [1]), ("drop_oldest", [2])])
def test_full_dead_letter_queue_of_a_subscription_obeys_its_overflow(shard, overflow, kept):
    shard.create("dead", messages_max=1, overflow=overflow)
    shard.create("a", messages_max=1)
    shard.subscribe("a")
    for body in range(3):
        shard.announce(body)
    assert (shard.bodies("a"), shard.bodies("dead")) == ([0], kept)


# --- redrives that move nothing ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("level", "cause"), [(13, ""), (14, refusals.REDRIVE_NOTHING_MOVED)])
def test_redrive_that_can_move_none_of_the_messages_stops(shard, cause):
    shard.create("dead")
    shard.create("a", attempts_max=1, dead_letter_queue="dead")
    shard.send("a", 1)
    shard.fail("a")
    assert shard.redrive("dead", patterns=["dead"]).cause == cause
    claims = shard.take("dead")
    assert shard.redrive("dead").cause == cause
    shard.add(1, Nack("dead", claims, unseen=True))
    moved = shard.redrive("dead")
    shard.take("a")
    assert (moved.state, shard.redrive("dead", undo=moved.number, selection="all").cause) == ("done", cause)
    shard.send("dead", 2)
    assert shard.redrive("dead").cause == cause


def test_redrive_of_a_queue_without_dead_letters_succeeds(shard):
    shard.create("a")
    assert shard.redrive("a").state == "done"
    shard.send("a", 1, 2)
    shard.add(1, Ack("a", shard.take("a", 1)))
    assert shard.redrive("a").state == "done"


TestOverflows = pytest.mark.slow(Overflows.TestCase)
TestOverflows.settings = settings(max_examples=40, stateful_step_count=20, deadline=None)
