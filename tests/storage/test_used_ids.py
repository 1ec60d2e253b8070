"""A queue or topic never reuses a message id of a deleted one of the same name."""

import random

import pytest

from tests.storage.shards.harness import Splittable
from tests.storage.test_machine import Shard
from trimaran.storage import keys
from trimaran.storage.block import encode_block
from trimaran.storage.operations.backup import MarkRestored, ResumeCluster
from trimaran.storage.operations.messages import GetMessage
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.shards.operations import GetUsedIds, SkipUsedIds
from trimaran.storage.operations.topics import DeleteTopic, GetTopic, PutTopic
from trimaran.storage.queries.answer import answer
from trimaran.storage.settings import MINUTE_MS, QueueSettings
from trimaran.storage.work import used_ids


def use(shard, name, count=1):
    """Create a queue, send to it, and delete it. Return its first id."""
    shard.do(PutQueue(name, QueueSettings()))
    first_id = shard.send(*["x"] * count, queue=name).message_id
    shard.do(DeleteQueue(name))
    return first_id


def test_ids_continue_in_a_recreated_queue_and_begin_at_one_in_another():
    shard = Shard()
    assert [use(shard, "q", 3), use(shard, "other"), use(shard, "q", 2), use(shard, "q")] == [1, 1, 4, 6]
    shard.do(PutQueue("q", QueueSettings()))
    assert answer(shard.store, GetMessage("q", 1))[0].final_state.what == "forgotten"


@pytest.mark.parametrize(("level", "first_ids"), [(12, [1, 1, 1]), (13, [1, 3, 5])])
def test_ids_continue_in_a_recreated_topic_which_counts_only_its_own_messages(level, first_ids):
    shard = Shard(level)
    use(shard, "t", 7)
    for first_id in first_ids:
        shard.do(PutTopic("t"))
        assert shard.do(Publish("t", 2, targets=[]), encode_block([(b"", b"")] * 2)).message_id == first_id
        assert answer(shard.store, GetTopic("t"))[0].published == 2
        shard.do(DeleteTopic("t"))


def test_ids_continue_after_a_queue_has_deleted_itself():
    shard = Shard()
    shard.do(PutQueue("q", QueueSettings(delete_unused_after_ms=1000)))
    shard.send("x")
    for _ in range(3):
        shard.after(2 * MINUTE_MS)
    assert use(shard, "q") == 2


def test_ids_continue_after_those_that_a_restore_skips():
    shard = Shard()
    use(shard, "q", 3)
    shard.do(MarkRestored(1000, False, shard.now_ms))
    shard.do(ResumeCluster())
    assert [use(shard, "q"), use(shard, "q")] == [1004, 1005]


def test_ids_continue_in_the_shard_that_a_name_is_split_off_or_assigned_to():
    parent, target = Splittable(), Splittable()
    use(parent, "b", 3)
    target.do(SkipUsedIds(parent.ask(GetUsedIds()).count))
    assert [use(parent.split("b*"), "b"), use(target, "b")] == [4, 4]


def test_ids_of_many_deleted_queues_take_bounded_space_and_are_never_reused(monkeypatch):
    monkeypatch.setattr(used_ids, "BUCKETS", 4)
    shard, rng, next_ids = Shard(), random.Random(1), {}
    for _ in range(600):
        name, count = f"q{rng.randrange(200)}", rng.randint(1, 9)
        first_id = use(shard, name, count)
        assert first_id >= next_ids.get(name, 1)
        next_ids[name] = first_id + count
    assert sum(len(value) for _, value in shard.store.scan(keys.USED_IDS)) < 4 * 120
