"""The cluster as this node knows it, its digest, and its scrub."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, said
from trimaran.api.http.request import SETTINGS, answer
from trimaran.api.native.submit import CLIENT
from trimaran.api.openapi.route import Route
from trimaran.cluster.client.control import ShardDigest
from trimaran.cluster.client.status import Status


class DigestOut(msgspec.Struct):
    """The digests of a node's replicas."""

    node: str
    shards: list[ShardDigest]


class ScrubAskedOut(msgspec.Struct):
    """When the scrub was asked for."""

    asked_ms: Annotated[Count, said("A node is through when its scrub.began_ms in /v1/cluster is not earlier.")]


async def get_cluster(request: web.Request) -> web.Response:
    """The cluster as this node knows it."""
    return answer(request, request.config_dict[CLIENT].status())


async def get_digest(request: web.Request) -> web.Response:
    """The digest of this node's own replica. Those that have applied the same have the same."""
    app = request.config_dict
    found = await app[CLIENT].digest(timeout_ms=app[SETTINGS].request_timeout_ms)
    return answer(request, DigestOut(app[CLIENT].status().node, [found]))


async def start_scrub(request: web.Request) -> web.Response:
    """Read everything stored again, and compare the nodes."""
    app = request.config_dict
    asked_ms = await app[CLIENT].scrub(timeout_ms=app[SETTINGS].request_timeout_ms)
    return answer(request, ScrubAskedOut(asked_ms), 202)


ROUTES = (
    Route("GET", "/v1/cluster", get_cluster, Right.OBSERVE, None, {200: Status}),
    Route("POST", "/v1/cluster/scrub", start_scrub, Right.ADMINISTER, None, {202: ScrubAskedOut}),
    Route("GET", "/v1/cluster/digest", get_digest, Right.INSPECT, None, {200: DigestOut}),
)
