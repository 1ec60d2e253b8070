"""A test cluster of real nodes that can be sharded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.processes.nodes import Cluster, Node, eventually, free_ports

SHARD_PORTS = 6


def give_shard_ports(node: Node) -> None:
    """Give a node ports of its own. The default ones may belong to other tests. Older releases ignore the variable."""
    node.environment.setdefault("TRIMARAN_SHARD_PORTS", ",".join(map(str, free_ports(SHARD_PORTS))))


class ShardedCluster(Cluster):
    """A `Cluster` with the operator's commands for shards. They are sent to the node `via`."""

    via = "n1"

    def __init__(self, directory: Path, count: int = 3, extra: tuple[str, ...] = ()) -> None:
        super().__init__(directory, count, extra)
        for node in self.nodes.values():
            give_shard_ports(node)

    def new_node(self, name: str) -> Node:
        node = super().new_node(name)
        give_shard_ports(node)
        return node

    async def grow(self, *names: str) -> None:
        """Add nodes, and wait until they are ready."""
        for name in names:
            node = self.join(name)

            async def is_added(node: Node = node) -> bool:
                path = f"/v1/cluster/members/{node.name}"
                return (await self.call(self.via, "PUT", path, {"address": node.raft}))[0] == 200

            await eventually(is_added, f"{name} is added")
        await self.ready(*names)

    async def plan(self, kind: str, **fields: Any) -> dict[str, Any]:
        return await self.ok(self.via, "POST", "/v1/shards/plan", {"kind": kind, "sample_ms": 0, **fields})

    async def begin(self, plan: dict[str, Any]) -> None:
        body = {"version": plan["version"], "tasks": [step["task"] for step in plan["steps"]]}
        await self.ok(self.via, "PUT", "/v1/shards/change", body | {"drained": plan["drained"]})

    async def settled(self) -> str | None:
        """Wait until the plan has ended, and return its failure."""

        async def ended() -> dict[str, Any] | None:
            status, change = await self.call(self.via, "GET", "/v1/shards/change")
            return change if status == 200 and change["current"] is None and not change["planned"] else None

        return (await eventually(ended, "the change of the shards has ended", 180))["failure"]

    async def change(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Plan a change, carry it out, and return the plan."""
        plan = await self.plan(kind, **fields)
        await self.begin(plan)
        assert await self.settled() is None
        return plan

    async def placement(self) -> dict[int, list[str]]:
        """Return the nodes of each data shard."""
        shards = (await self.ok(self.via, "GET", "/v1/shards"))["shards"]
        return {each["shard"]: [replica["node"] for replica in each["replicas"]] for each in shards[1:]}
