"""Ends the pause after a restore in every shard, including one that a split is founding at the same time.

A new shard is a copy of its parent up to the fence. It is therefore paused if the fence came before the resume.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.shards.gathering import all_of
from trimaran.storage.operations.backup import ResumeCluster
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.shards.operations import GetPlacement, ShardPlacement
from trimaran.storage.records.shards import ShardMap

if TYPE_CHECKING:
    from trimaran.cluster.client.router import ShardRouter

SPLIT_UNDECIDED = "a split has not been decided in time, and its new shard may still be paused"


async def resume_all(router: ShardRouter, timeout_ms: int) -> Reply[Any]:
    """Resume all shards, and return the last reply or the first refusal. Raises `ClusterError`."""
    deadline_s = time.monotonic() + timeout_ms / 1000
    resumed = set[int]()
    while True:
        # Shard 0 comes last, because releases up to 0.2.0 look only there for a pause.
        for shards in (router.data_shards.keys() - resumed, {0} - resumed):
            replies = await all_of(router.submit_to(each, ResumeCluster(), timeout_ms=timeout_ms) for each in shards)
            resumed |= shards
            for reply in replies:
                if type(reply.outcome) is Refused:
                    return reply
        shard_map = await router.read_map(timeout_ms=timeout_ms)
        if shard_map.shards.keys() <= resumed:
            if not await _may_be_founding(router, shard_map, timeout_ms):
                return reply
            if time.monotonic() >= deadline_s:
                raise ClusterError("unknown", SPLIT_UNDECIDED)
            await router.wait_for_map(shard_map.version, deadline_s - time.monotonic())


async def _may_be_founding(router: ShardRouter, shard_map: ShardMap, timeout_ms: int) -> bool:
    """Whether a split that `shard_map` shows as undecided has reached its fence."""
    change = shard_map.change
    if change is None or (change.task.kind, change.phase) != ("split", "copying"):
        return False
    found = (await router.submit_to(change.task.shard, GetPlacement(), timeout_ms=timeout_ms)).outcome
    if not isinstance(found, ShardPlacement):
        return True
    split = found.placement.split
    return found.placement.ended >= change.number or (split is not None and split.fence_index > 0)
