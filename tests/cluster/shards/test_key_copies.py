"""A data shard stops a resource by its copy of the keys' rights, and never because that copy is too old."""

import pytest

from tests.cluster.shards.test_gathering import Shards
from tests.storage.shards.harness import ENABLED, Splittable
from tests.storage.test_machine import Shard
from trimaran.cluster.client.shards.key_copies import KeyCopier
from trimaran.storage.operations.access_keys import CreateAccessKey, RevokeAccessKey
from trimaran.storage.operations.authorities import FindInterruptions, GetKeyRights, NameSuccessor
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.shards.operations import EndSplit
from trimaran.storage.options import Plan
from trimaran.storage.records import KeyGrant
from trimaran.storage.records.authorities import Actor

ADMIN, OLD, NEW = "A" * 16, "B" * 16, "C" * 16


def create(directory, key_id):
    directory.do(CreateAccessKey(key_id, b"sealed", ["admin"], ["*"]))
    return Actor(key_id, directory.ask(GetKeyRights()).changed_index, (KeyGrant(("admin",), ("*",)),))


def declare(shard, name, actor):
    shard.do(PutSchedule(name, Plan(name, b"x", every_ms=1000), actor=actor))


def stopped(shard):
    return [each.resource for each in shard.ask(FindInterruptions()).found]


@pytest.fixture
def shards():
    shards = Shards("b*")
    create(shards.shards[0], ADMIN)
    return shards


async def test_revocation_reaches_a_shard_that_was_down(shards):
    directory, shard, copier = shards.shards[0], shards.shards[2], KeyCopier(shards.ask, lambda _: 0)

    async def copy():
        await copier.copy([1, 2], directory.ask(GetKeyRights()).changed_index)

    declare(shard, "b1", create(directory, OLD))
    assert stopped(shard) == [], "the shard has no copy yet"
    await copy()
    declare(shard, "b2", create(directory, NEW))
    assert stopped(shard) == [], "the copy is older than the key"
    directory.do(RevokeAccessKey(OLD))
    shards.down.add(2)
    await copy()
    shards.down.clear()
    await copy()
    assert stopped(shard) == ["schedule:b1"]
    directory.do(NameSuccessor(OLD, NEW))
    await copy()
    assert stopped(shard) == []
    shards.asked.clear()
    await copy()
    assert shards.asked == []


def test_first_split_neither_stops_nor_resumes_a_resource():
    directory = Splittable(store=Shard().store)
    for name, key_id in (("a", ADMIN), ("b", OLD)):
        declare(directory, name, create(directory, key_id))
    directory.do(RevokeAccessKey(OLD))
    directory.fence("*", change=1)
    child = directory.copy()
    child.do(EndSplit(1, 1, ENABLED))
    assert stopped(child) == ["schedule:b"]
