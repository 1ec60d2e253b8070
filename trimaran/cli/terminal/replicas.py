"""Reads the shards and their replicas from a response of `GET /v1/cluster`, from any release."""

from __future__ import annotations

from typing import Any


def replicas_by_shard(cluster: dict[str, Any]) -> dict[int, list[dict[str, Any]]]:
    """Return the replicas of each shard. Each has the name of its node."""
    return {0: cluster["nodes"]} | {shard["shard"]: shard["replicas"] for shard in cluster.get("shards", [])[1:]}


def leader_of(cluster: dict[str, Any], shard: int) -> str | None:
    """Return the node that leads a shard, or None if none is known."""
    return next((each["leader"] for each in cluster["shards"] if each.get("shard", 0) == shard), None)


def in_shard(shard: int, text: str) -> str:
    """Prefix a statement about a data shard with its number."""
    return f"shard {shard}: {text}" if shard else text
