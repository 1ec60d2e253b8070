"""The cluster page: the health of each node, whether it is safe to stop, and membership changes."""

from __future__ import annotations

from urllib.parse import quote

import msgspec
from aiohttp import web

from trimaran.api.access.submitter import CLIENT
from trimaran.api.console.visit import Page, Visit
from trimaran.api.http.meter import METER
from trimaran.api.http.problem import invalid
from trimaran.api.overview.problems import problem_out
from trimaran.cluster.client.problems import BEHIND_ENTRIES, sort_by_severity
from trimaran.cluster.client.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.raft.membership import VOTERS_MAX

RESOURCES_TIMEOUT_MS = 500
"""How long the page waits for the nodes' disk and memory figures. It must open quickly when a node hangs."""


async def show(visit: Visit) -> web.Response:
    """Show the members as this node sees them."""
    client = visit.request.app[CLIENT]
    problems = msgspec.to_builtins([problem_out(each) for each in sort_by_severity(client.problems())])
    resources = await client.shard_0.resources(timeout_ms=RESOURCES_TIMEOUT_MS)
    cluster = client.status()
    return await visit.render(
        "cluster.html",
        problems=problems,
        resources=resources,
        meter=visit.request.app[METER],
        stoppable=stoppable_nodes(cluster),
        replicas=_replicas_by_node(cluster),
        voters_max=VOTERS_MAX,
    )


def stoppable_nodes(cluster: Status) -> set[str]:
    """Return the nodes that are safe to stop individually: each of their shards keeps a majority of healthy and current
    voters without them.
    """
    stoppable = {node.name for node in cluster.nodes}
    for shard in cluster.shards:
        replicas = cluster.replicas_of(shard.shard)
        voters = [each for each in replicas if each.role == "voter"]
        healthy = {each.name for each in voters if _is_healthy(each, shard.commit_index)}
        stoppable -= {each.name for each in replicas if 2 * len(healthy - {each.name}) <= len(voters)}
    return stoppable


def _replicas_by_node(cluster: Status) -> dict[str, list[tuple[ShardStatus, NodeStatus]]]:
    """Return each node's replicas of data shards."""
    found: dict[str, list[tuple[ShardStatus, NodeStatus]]] = {}
    for shard in cluster.shards[1:]:
        for replica in cluster.replicas_of(shard.shard):
            found.setdefault(replica.name, []).append((shard, replica))
    return found


def _is_healthy(node: NodeStatus, commit_index: int) -> bool:
    is_behind = node.held_index is not None and commit_index - node.held_index > BEHIND_ENTRIES
    return node.reachable and node.trouble is None and node.copy_percent is None and not is_behind


async def post(visit: Visit) -> web.Response:
    """Start a scrub, or add or remove a member."""
    form = visit.form
    member = f"/v1/cluster/members/{quote(form.get('member', '').strip() or ' ', safe='')}"
    match form.get("do"):
        case "scrub":
            await visit.call("POST", "/v1/cluster/scrub")
            return visit.redirect("/console/cluster", "scrubbing")
        case "add":
            await visit.call("PUT", member, {"address": form.get("address", "").strip()})
            return visit.redirect("/console/cluster", "added")
        case "remove":
            await visit.call("DELETE", member)
            return visit.redirect("/console/cluster", "removed")
    raise invalid("do", "unknown action", "Go back and use one of the page's buttons.")


PAGES = (Page("/console/cluster", show, post),)
