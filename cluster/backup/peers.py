"""Before a node is restored from a backup, asks the node's peers whether they are running, and in which cluster.

A restore into a running cluster is unsafe. The node may have been a member of that cluster, and then lost its disk with
the record of its votes. A restored node may vote at once, so it could vote a second time in the same term
(`cluster.raft.voting_eligibility`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.sockets import dial
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import HELLO, HELLO_TIMEOUT_S, REPORT, VERSION, Hello, hello_decoder, report_decoder
from trimaran.storage.levels import LEVEL_MAX


async def started_peers(node: str, peers: Mapping[str, str], cluster: str, term: int, tls: Tls | None) -> list[str]:
    """Return the reachable peers that belong to `cluster` and are in a later term than `term`."""
    hello = Hello(VERSION, cluster, 0, "gateway", node, level_max=LEVEL_MAX, is_backup=True)
    terms = await asyncio.gather(*(_term_of(name, address, hello, tls) for name, address in peers.items()))
    return [name for name, found in zip(peers, terms, strict=True) if found > term]


async def _term_of(name: str, address: str, hello: Hello, tls: Tls | None) -> int:
    """Return a replica's term, or 0 if it is unreachable or in another cluster."""
    term = 0
    done = asyncio.Event()

    def on_frame(connection: Connection, kind: int, payload: memoryview) -> None:
        nonlocal term
        if kind == HELLO:
            connection.introduce(hello_decoder.decode(payload))
        elif kind == REPORT:
            term = report_decoder.decode(payload).term
            done.set()

    connection = Connection(on_frame, lambda connection: done.set())
    with suppress(ConnectionError, TimeoutError):
        await dial(connection, address, name, tls)
        connection.send(HELLO, msgspec.json.encode(hello))
        await asyncio.wait_for(done.wait(), HELLO_TIMEOUT_S)
    connection.close()
    return term
