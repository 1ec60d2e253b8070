"""Subscription queues follow their topic: in patterns, quotas and splits, and with the longest names."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from tests.storage.harness import ALL_KINDS, Place, at_level
from tests.storage.model.invariants import check_records
from tests.storage.push.harness import SETTINGS, listed, name, routed, subscribe
from tests.storage.shards.harness import BODY, Splittable
from tests.storage.test_machine import Shard
from trimaran.cluster.shards.patterns import patterns_for
from trimaran.storage import keys
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.push.commands import PutHttpSubscription
from trimaran.storage.operations.push.queries import GetPushTarget, ListPushTargets
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.quotas import PutQuota
from trimaran.storage.operations.redrive import StartRedrive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import PutRegistration
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic
from trimaran.storage.operations.transactions import Committed
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import Quota, Usage
from trimaran.storage.roles import matcher, matches
from trimaran.storage.rules import splits
from trimaran.storage.settings import DAY_MS
from trimaran.storage.subscription_queues import PENDING_PATTERN, subscription_queue
from trimaran.storage.work.usage import used_by

QUEUE = subscription_queue("news", name())


@pytest.mark.parametrize(
    ("pattern", "is_match"), [("news", True), ("*ws", True), ("n*", True), ("*sns*", False), ("*0", False)]
)
def test_subscription_queue_matches_the_patterns_of_its_topic(pattern, is_match):
    assert matches(pattern, QUEUE) == bool(matcher([pattern])(QUEUE)) == is_match


def test_subscription_queue_counts_against_the_quotas_of_its_topic():
    shard = Splittable()
    shard.do(PutQuota(Quota("news", queues=1, stored_bytes=1000)))
    subscribe(shard, "news")
    assert shard.do(PutHttpSubscription("news", name(1), SETTINGS, 0)).code == refusals.QUOTA_EXCEEDED
    shard.do(routed(shard, "news"), BODY)
    assert used_by(shard.store, "news").stored_bytes
    assert shard.send("x" * 1000, queue=QUEUE).code == refusals.QUOTA_EXCEEDED
    check_records(shard.store)
    shard.do(DeleteTopic("news"))
    assert used_by(shard.store, "news") == Usage()


@pytest.mark.parametrize("level", [7, 8, LEVEL_MAX])
def test_subscription_queue_name_as_a_consumer_id_is_matched_whole_as_by_earlier_releases(level):
    shard = Shard(level)
    shard.do(PutQuota(Quota("news")))
    shard.do(PutQuota(Quota("*0")))
    shard.do(PutRegistration("consumer", QUEUE, "", ""))
    assert [used_by(shard.store, pattern).parties for pattern in ("news", "*0")] == [0, 1]
    check_records(shard.store)


def test_subscription_that_is_pending_gets_no_message_even_by_its_pattern():
    shard = Splittable()
    subscribe(shard, "news", confirms=False)
    assert routed(shard, "news", PENDING_PATTERN).targets == []


def test_subscription_that_is_pending_gets_no_message_that_was_routed_to_its_predecessor():
    shard = Splittable()
    subscribe(shard, "news")
    publish = routed(shard, "news")
    shard.do(DeleteSubscription("news", name()))
    subscribe(shard, "news", confirms=False)
    assert shard.do(publish, BODY) == Refused(refusals.TARGETS_CHANGED)


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_subscription_queue_of_the_longest_topic_dead_letters_and_is_redriven(kind, tmp_path):
    topic, dead = "t" * 256, "d" * 80
    with closing(Place(kind, tmp_path / "store")) as place:
        shard = Splittable(store=at_level(place.store))
        shard.queue(dead)
        queue = subscribe(shard, topic, dead_letter_queue=dead)
        shard.dead_letter(queue)
        shard.do(routed(shard, topic), BODY)
        shard.store.request_checkpoint()
        shard.after(0)

        def ready() -> list[int]:
            check_records(shard.store)
            return [shard.counts(each)[0] for each in (queue, dead)]

        assert ready() == [1, 1]
        shard.do(StartRedrive(dead))
        shard.run_redrives()
        assert ready() == [2, 0]
        shard.after(30 * DAY_MS)
        assert ready() == [2, 0]
        settings = answer(shard.store, GetQueue(queue))[0].settings
        shard.do(PutQueue(queue, replace(settings, retention_ms=DAY_MS), instead_of=settings))
        shard.after(0)
        assert ready() == [0, 2]
        shard.do(DeleteTopic(topic))
        shard.after(0)
        assert not [key for key, _ in shard.store.scan(b"") if topic.encode() in key]


@pytest.mark.parametrize("length", [158, 159, 256])
def test_subscription_queues_with_long_names_share_a_transaction(length):
    shard = Splittable()
    queues = [subscribe(shard, letter * length) for letter in "ab"]
    assert isinstance(shard.transact(*queues), Committed)
    assert (" ".join(queues) in shard.links()) == (length == 158)


def test_subscription_queue_moves_with_the_exact_name_of_its_topic(monkeypatch):
    monkeypatch.setattr(splits, "CLEANUP_NAMES_MAX", 1)
    parent = Splittable()
    leaving, staying = subscribe(parent, "news"), subscribe(parent, "news2")
    for topic in ("news", "news2"):
        parent.do(routed(parent, topic), BODY)
    child = parent.split("news")
    for shard, mine, other in ((parent, staying, leaving), (child, leaving, staying)):
        assert listed(shard, ListPushTargets()) == [mine]
        assert shard.ask(GetPushTarget(other)) == Refused(refusals.MOVED)
        shard.clean_up()
        assert [key for key, _ in shard.store.scan(keys.PUSH_TARGETS)] == [keys.push_target_key(mine)]
        assert shard.counts(mine)[0] == 1
        check_records(shard.store)


@pytest.mark.parametrize(("leaving", "staying"), [("news", "news2"), ("news2", "news"), ("news", "news-x")])
def test_subscription_queues_do_not_change_the_patterns_of_a_split(leaving, staying):
    families = [[topic, subscription_queue(topic, name())] for topic in (leaving, staying)]
    assert patterns_for(*families) == patterns_for([leaving], [staying])
