"""Responses of the shard routes, for tests of the command line and the console. They are built from the real types."""

import msgspec

from trimaran.api.native.admin.shards import formats

MIB = 1024 * 1024
SPLIT = msgspec.to_builtins(formats.TaskBody("split", 1, 2, ["shop-*"], ["n4", "n5", "n6"]))
MOVE = msgspec.to_builtins(formats.TaskBody("move", 2, nodes=["n7"], leaving="n4"))


def load():
    return msgspec.to_builtins(formats.Load(2, 0, 0, 3 * MIB, 1234.4))


def plan(*tasks, notes=(), drained=()):
    steps = [formats.PlannedTask(task, load(), 192 * MIB) for task in tasks]
    return msgspec.to_builtins(formats.PlanOut(5, steps, list(drained), list(notes)))


def current(task, phase="copying", percent=0):
    return formats.CurrentTask(3, task, phase, percent)


def change(current=None, planned=(), failure=None):
    return msgspec.to_builtins(formats.ShardChangeOut(6, current, list(planned), failure))


def replica(node, problem=None, core_percent=None):
    return msgspec.to_builtins(formats.ReplicaOut(node, "a:1", "follower", problem, MIB, core_percent))


def shard(number, patterns, leader, *followers):
    replicas = [replica(leader, core_percent=37.2), *(replica(node, core_percent=9.0) for node in followers)]
    return msgspec.to_builtins(formats.ShardOut(number, patterns, leader, replicas, load()))


def unsharded():
    return msgspec.to_builtins(formats.ShardsOut(False, [shard(0, ["*"], "n1", "n2", "n3")], [], change()))


def sharded(progress=None, drained=(), patterns=("shop-*",)):
    shards = [shard(0, [], "n1", "n2"), shard(1, ["*"], "n1", "n2", "n3"), shard(2, list(patterns), "n4", "n5", "n6")]
    return msgspec.to_builtins(formats.ShardsOut(True, shards, list(drained), progress or change()))
