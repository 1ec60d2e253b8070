"""The configuration of a shard's process: apart from the shard, so that a supervisor need not load all of that."""

from __future__ import annotations

import msgspec

from trimaran.cluster.network.tls import TlsFiles


class ShardConfig(msgspec.Struct, frozen=True):
    """The configuration of a shard's process. `socket` is for this node's gateways, `listen` for other nodes, if any.

    `peers` are the configured replicas, itself included: they are the members until the log says otherwise. `founders`
    are those that were configured when the data directory was made, `cluster` is the identity that they gave it.
    """

    parent: int
    node: str
    cluster: str
    shard: int
    directory: str
    socket: str
    listen: str
    peers: dict[str, str]
    founders: list[str]
    store_bytes_max: int
    room_reserve_bytes: int
    scrub_interval_ms: int
    scrub_bytes_per_s: int
    heartbeat_ms: int
    election_min_ms: int
    election_max_ms: int
    log_format: str
    log_level: str
    tls: TlsFiles | None = None
    auto_finish_upgrade: bool = False
