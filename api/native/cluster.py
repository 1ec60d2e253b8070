"""Routes for the cluster's status, state digests and scrubs."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, describe
from trimaran.api.http.request import SETTINGS, respond
from trimaran.api.native.submit import CLIENT
from trimaran.api.openapi.route import Route
from trimaran.cluster.client.control import ShardDigest
from trimaran.cluster.client.status import Status


class DigestOut(msgspec.Struct):
    """The state digests of a node's replicas."""

    node: str
    shards: list[ShardDigest]


class ScrubStartedOut(msgspec.Struct):
    """The time at which the scrub was requested."""

    asked_ms: Annotated[Count, describe("A node has finished when its scrub.began_ms in /v1/cluster is at least this.")]


async def get_cluster(request: web.Request) -> web.Response:
    """Get the cluster's status as this node sees it."""
    return respond(request, request.config_dict[CLIENT].status())


async def get_digest(request: web.Request) -> web.Response:
    """Get the digest of this node's replica. Replicas at the same applied index have the same digest."""
    app = request.config_dict
    found = await app[CLIENT].digest(timeout_ms=app[SETTINGS].request_timeout_ms)
    return respond(request, DigestOut(app[CLIENT].status().node, [found]))


async def start_scrub(request: web.Request) -> web.Response:
    """Start a scrub, which verifies all stored data and compares the nodes."""
    app = request.config_dict
    asked_ms = await app[CLIENT].scrub(timeout_ms=app[SETTINGS].request_timeout_ms)
    return respond(request, ScrubStartedOut(asked_ms), 202)


ROUTES = (
    Route("GET", "/v1/cluster", get_cluster, Right.OBSERVE, None, {200: Status}),
    Route("POST", "/v1/cluster/scrub", start_scrub, Right.ADMINISTER, None, {202: ScrubStartedOut}),
    Route("GET", "/v1/cluster/digest", get_digest, Right.INSPECT, None, {200: DigestOut}),
)
