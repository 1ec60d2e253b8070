"""The records of owners against the naive model, while programs, files and operators change and delete resources."""

from types import SimpleNamespace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.storage.model.comparison import ModelComparison
from trimaran.storage import keys, records
from trimaran.storage.operations.owners import ListOwners, SetOwner
from trimaran.storage.operations.push.commands import DeletePushTarget, PutPushTarget
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.schedules import DeleteSchedule, PutSchedule
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic, PutSubscription, PutTopic
from trimaran.storage.options import Options, Plan
from trimaran.storage.queries.owners import answer
from trimaran.storage.records import Quota
from trimaran.storage.records.owners import ResourceOwner
from trimaran.storage.records.push import PushSettings
from trimaran.storage.records.shards import Placement
from trimaran.storage.settings import Backoff, QueueSettings

SETTINGS = st.builds(
    QueueSettings,
    attempts_max=st.sampled_from([0, 1, 5]),
    backoff=st.sampled_from([None, Backoff()]),
    tags=st.dictionaries(st.sampled_from("xy"), st.sampled_from(["", "v"])),
    paused=st.sampled_from([False, False, True]),
    delete_unused_after_ms=st.sampled_from([0, 0, 1000]),
)
RESOURCES = ["queue:a", "push:a", "topic:t", "schedule:x", "subscription:t:s", "subscription:t:u", "quota:a*"]
CREATIONS = [
    PutQueue("a", QueueSettings()),
    PutPushTarget("a", PushSettings(b"sealed"), 0),
    PutTopic("t"),
    PutSubscription("t", "s", "a"),
    PutSchedule("x", Plan("a", b"", b"", Options(), every_ms=60_000)),
    PutQuota(Quota("a*", 5)),
    PutPushTarget("a", PushSettings(b"sealed"), 0, by_program=True),
    *(PutSchedule(name, Plan("a", b"", b"", Options(), every_ms=60_000), by_program=True) for name in "xy"),
]
REMOVALS = [
    *(DeleteQueue("a"), PurgeQueue("a"), DeletePushTarget("a"), DeleteQuota("a*")),
    *(DeleteTopic("t"), DeleteSubscription("t", "s"), DeleteSchedule("x")),
]


class Owners(ModelComparison):
    @initialize()
    def begin(self):
        self.prepare()
        for each in CREATIONS:
            self.add(1, each)

    @rule(chosen=SETTINGS, only_new=st.booleans(), by_program=st.booleans())
    def put_queue(self, chosen, only_new, by_program):
        self.add(1, PutQueue("a", chosen, only_new, by_program=by_program))

    @rule(chosen=SETTINGS, declared=st.lists(st.sampled_from(["attempts_max", "backoff", "tags", "other"])))
    def declare_existing_settings(self, chosen, declared):
        self.add(1, PutQueue("a", chosen))
        self.add(1, PutQueue("a", chosen, by_program=True, declared=declared))

    @rule(labels=st.dictionaries(st.sampled_from("kl"), st.sampled_from(["", "v", "w"])), by_program=st.booleans())
    def put_topic(self, labels, by_program):
        self.add(1, PutTopic("t", labels=labels, by_program=by_program))

    @rule(name=st.sampled_from("su"), pattern=st.sampled_from("#xy"), enveloped=st.booleans(), by_program=st.booleans())
    def subscribe(self, name, pattern, enveloped, by_program):
        self.add(1, PutSubscription("t", name, "a", pattern, enveloped=enveloped, early=True, by_program=by_program))

    @rule(
        resource=st.sampled_from(RESOURCES),
        scope=st.sampled_from([[], ["*"], ["a", "t"]]),
        patterns=st.sampled_from([[], ["a*"], ["b"]]),
    )
    def set_owner(self, resource, scope, patterns):
        self.add(1, SetOwner(resource, scope, ["paused"] * len(scope), patterns))

    @rule(operation=st.sampled_from(CREATIONS + REMOVALS))
    def create_or_remove(self, operation):
        self.add(1, operation)

    @rule()
    def let_time_pass(self):
        self.run_all_timers(60_000, 4)


TestOwners = Owners.TestCase
TestOwners.pytestmark = [pytest.mark.slow]
TestOwners.settings = settings(max_examples=40, stateful_step_count=30, deadline=None)


@pytest.mark.parametrize(("shard", "patterns", "count"), [(0, [], 1), (0, ["b*"], 0), (1, [], 0)])
def test_owner_of_a_quota_is_listed_only_by_shard_0(shard, patterns, count):
    owners = [(keys.resource_owner_key("quota:a*"), records.encode(ResourceOwner("quota:a*", ["a*"])))]
    state = SimpleNamespace(get={keys.PLACEMENT_KEY: records.encode(Placement(shard))}.get, scan=lambda *_: owners)
    assert len(answer(state, ListOwners(patterns=patterns)).owners) == count
