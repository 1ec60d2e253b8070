"""Push targets: their level, their listings, and their effect on unused queues."""

import pytest

from tests.storage.push.harness import SETTINGS, listed, name, subscribe
from tests.storage.shards.harness import Splittable
from tests.storage.test_machine import Shard
from trimaran.storage.limits import LIST_BYTES_MAX, PUSH_ENDPOINT_BYTES_MAX
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.push import commands
from trimaran.storage.operations.push.commands import DeletePushTarget, PutPushTarget
from trimaran.storage.operations.push.queries import ListHttpSubscriptions, ListPushTargets
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.topics import PutTopic
from trimaran.storage.records.push import PushSettings
from trimaran.storage.settings import MINUTE_MS, QueueSettings
from trimaran.storage.subscription_queues import subscription_queue

QUEUE = subscription_queue("t", name())


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (PutPushTarget("q", SETTINGS, 0), MALFORMED),
        (DeletePushTarget("q"), MALFORMED),
        (commands.ResumePushTarget("q"), MALFORMED),
        (commands.ReportPushHealth("q", 1, "failing", "500"), MALFORMED),
        (commands.PutHttpSubscription("t", name(), SETTINGS, 0), MALFORMED),
        (commands.ConfirmHttpSubscription(QUEUE, 1), MALFORMED),
        (PutQueue(QUEUE, QueueSettings()), MALFORMED),
        (DeleteQueue(QUEUE), QUEUE_NOT_FOUND),
    ],
)
def test_push_operation_is_refused_at_level_8_as_by_releases_of_that_level(operation, code):
    shard = Shard(level=8)
    shard.do(PutQueue("q", QueueSettings()))
    shard.do(PutTopic("t"))
    assert shard.do(operation) == Refused(code)


def test_push_targets_are_listed_in_pages_by_pattern_and_by_topic():
    shard = Splittable("a", "t", "without", "z")
    for queue in "atz":
        shard.do(PutPushTarget(queue, SETTINGS, 0))
    other, mine = subscribe(shard, "t2"), [subscribe(shard, "t", number) for number in range(3)]
    assert listed(shard, ListPushTargets("", 3)) == ["a", "t", other]
    assert listed(shard, ListPushTargets(other)) == [*mine, "z"]
    assert listed(shard, ListPushTargets("", 2, ["t"])) == ["t", mine[0]]
    assert listed(shard, ListHttpSubscriptions("t", "", 2)) == mine[:2]
    assert listed(shard, ListHttpSubscriptions("t", mine[1])) == mine[2:]
    assert listed(shard, ListHttpSubscriptions("t", mine[2])) == []


def test_push_listing_of_large_targets_ends_early_and_continues():
    queues = [f"q{number:04}" for number in range(LIST_BYTES_MAX // PUSH_ENDPOINT_BYTES_MAX + 2)]
    shard = Splittable(*queues)
    for queue in queues:
        shard.do(PutPushTarget(queue, PushSettings(bytes(PUSH_ENDPOINT_BYTES_MAX)), 0))
    first = listed(shard, ListPushTargets("", 1000))
    assert len(first) < len(queues)
    assert first + listed(shard, ListPushTargets(first[-1], 1000)) == queues


def test_push_target_keeps_an_unused_queue_until_a_full_period_after_its_deletion():
    shard = Splittable()
    shard.queue("q", delete_unused_after_ms=10 * MINUTE_MS)
    shard.do(PutPushTarget("q", SETTINGS, 0))

    def exists_after(minutes: int) -> bool:
        for _ in range(minutes):
            shard.after(MINUTE_MS)
        return find_queue(shard.store, "q") is not None

    assert exists_after(29)
    shard.do(DeletePushTarget("q"))
    assert exists_after(10)
    assert not exists_after(2)
