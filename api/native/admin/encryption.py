"""The route that shows which storage keys the nodes use. It reveals only their ids, and no route changes them."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.fields import describe
from trimaran.api.http.request import respond
from trimaran.api.openapi.route import Route
from trimaran.cluster.diagnosis.encryption import ClusterState, Encryption, NodeState
from trimaran.cluster.network.wire import NodeKeys
from trimaran.storage.rights import Right


class NodeEncryptionOut(msgspec.Struct):
    """The storage keys of one node."""

    node: str
    state: Annotated[NodeState, describe("key-missing: its key file lacks a key that it needs for its next start.")]
    key_ids: Annotated[list[str], describe("The keys in its key file, the current one first.")]
    stores: Annotated[dict[str, str | None], describe("The key of each store, by folder; null without encryption.")]
    next_step: Annotated[str | None, describe("The reason for its state, and the remedy.")]


class EncryptionOut(msgspec.Struct):
    """The progress of storage encryption."""

    state: Annotated[ClusterState, describe("complete: every store on every node has the current key.")]
    key_id: Annotated[str | None, describe("The current key; null if no node has one.")]
    nodes: list[NodeEncryptionOut]


async def get_encryption(request: web.Request) -> web.Response:
    """Get the storage keys that each node has and uses."""
    client = request.config_dict[CLIENT]
    nodes = []
    found = Encryption(client.status(), client.shard_0.self_checks())
    for name, (state, cause, remedy) in found.verdicts.items():
        keys = found.nodes[name] or NodeKeys()
        stores = {folder: key or None for folder, key in (keys.stores | keys.damaged).items()}
        next_step = f"{name} {cause}. {remedy}".strip() if cause else None
        nodes.append(NodeEncryptionOut(name, state, keys.configured, stores, next_step))
    return respond(request, EncryptionOut(found.state, found.key_id or None, nodes))


ROUTES = (Route("GET", "/v1/cluster/encryption", get_encryption, Right.OBSERVE, None, {200: EncryptionOut}),)
