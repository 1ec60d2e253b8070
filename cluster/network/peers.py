"""Peers: the connections between the replicas of a shard.

Each replica dials every other and sends only on the connection it dialled. A lost connection is reported at once, and
so is a silent one: a machine that vanishes does not say goodbye. Members come and go (`follow`). A member that this
replica has not heard of yet is dialled for as long as it keeps its own connection here.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial

import msgspec
import structlog

from trimaran.cluster.network.sockets import dial, keep_dialling
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import (
    HELLO,
    HELLO_TIMEOUT_S,
    PING,
    RAFT,
    REFUSED,
    REMOVED,
    Connection,
    Hello,
    hello_decoder,
)
from trimaran.cluster.raft.messages import Message, encode_message
from trimaran.cluster.runtime.aligned_timers import sleep_until_aligned
from trimaran.cluster.runtime.process import forever

PING_S = 0.125
"""A connection on which nothing was sent for so long gets a sign of life, so that silence means something. Heartbeats
come a little more often, so only followers ping each other."""
SILENCE_S = 0.5
"""A replica not heard for so long does not count as reachable."""
DISCONNECT_AFTER_S = 3.0
"""A connection to a replica silent for so long is closed and dialled again: it may lead to nowhere."""

_log = structlog.get_logger()


class Peers:
    """Keeps this replica's connections to the others."""

    def __init__(
        self,
        hello: Callable[[], Hello],
        *,
        welcome: Callable[[Hello], str],
        removed: Callable[[str], None],
        connected: Callable[[Hello], None],
        disconnected: Callable[[str], None],
        tls: Tls | None = None,
    ) -> None:
        """Begin without any.

        hello() returns what this replica says of itself. welcome(hello) returns why a replica that answers is refused,
        or "". removed(words) is called when a member says that this replica was removed; connected(hello) and
        disconnected(name) when a replica can be sent to, and when it cannot any more.
        """
        self._hello, self._welcome, self._removed = hello, welcome, removed
        self._connected, self._disconnected, self._tls = connected, disconnected, tls
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._guests: set[str] = set()
        self._dialled: dict[str, Connection] = {}
        self._inbound: dict[str, Connection] = {}
        self._heard_s: dict[str, float] = {}
        self._spoken_to: set[str] = set()
        """Replicas that were sent a message since the last pings."""
        self._used: dict[str, str] = {}
        self._redial: dict[str, asyncio.Event] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False

    def start(self) -> None:
        """Begin to dial whom `follow` names."""
        self._tasks[""] = forever(self._ping())

    def follow(self, addresses: Mapping[str, tuple[str, ...]]) -> None:
        """Keep connections to these members, and to no others. Each has places where it may be, the likeliest first."""
        self._guests = {name for name in self._guests - addresses.keys() if name in self._inbound}
        for name in [name for name in self._addresses if name not in addresses and name not in self._guests]:
            self._leave(name)
        for name, places in addresses.items():
            self._dial_to(name, places)

    def _dial_to(self, name: str, places: tuple[str, ...]) -> None:
        is_new = name not in self._addresses
        self._addresses[name] = places
        if is_new:
            self._redial[name] = asyncio.Event()
            self._tasks[name] = forever(self._dial_on(name))

    def _leave(self, name: str) -> None:
        del self._addresses[name], self._redial[name]
        self._tasks.pop(name).cancel()
        if name in self._inbound:
            self._inbound[name].close()

    async def close(self) -> None:
        """Close every connection, and call nothing back any more."""
        self._is_closed = True
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        for connection in list(self._inbound.values()):
            connection.close()

    def reset(self) -> None:
        """Close every connection, to dial anew: this replica is not the one that the others were talking to."""
        for connection in [*self._dialled.values(), *self._inbound.values()]:
            connection.close()

    def refuse(self, node: str, words: str) -> None:
        """Close the connections to `node`, and tell it why."""
        if node in self._inbound:
            self._inbound[node].refuse(words)
        if node in self._dialled:
            self._dialled[node].close()

    def close_below(self, level: int) -> None:
        """Close the connections to replicas that do not support `level`."""
        for connection in [*self._dialled.values(), *self._inbound.values()]:
            if connection.peer is not None and connection.peer.level_max < level:
                connection.close()

    def announce(self, hello: Hello) -> None:
        """Tell all others that this replica belongs to a cluster now, and leave those of another one."""
        for connection in [*self._dialled.values(), *self._inbound.values()]:
            if connection.peer is not None and not connection.peer.blank and connection.peer.cluster != hello.cluster:
                connection.close()
        for connection in self._dialled.values():
            connection.send(HELLO, msgspec.json.encode(hello))

    def send(self, node: str, message: Message) -> None:
        """Send to `node`; nothing happens when it is not connected."""
        connection = self._dialled.get(node)
        if connection is not None:
            connection.send(RAFT, encode_message(message))
            self._spoken_to.add(node)

    def reachable(self, node: str) -> bool:
        """Whether `node` is connected and was heard lately."""
        return node in self._dialled and time.monotonic() - self._heard_s.get(node, -SILENCE_S) < SILENCE_S

    def reached(self) -> list[str]:
        """The replicas that are connected and were heard lately."""
        return [name for name in self._dialled if self.reachable(name)]

    def address(self, node: str) -> str | None:
        """Return the address at which `node` was last connected."""
        return self._used.get(node)

    def has_other_data(self, hello: Hello) -> bool:
        """Whether somebody else is connected under this name, with other data, and alive."""
        connection = self._inbound.get(hello.name)
        peer = connection.peer if connection is not None else None
        return peer is not None and peer.data != hello.data and self.reachable(hello.name)

    def present(self) -> list[Hello]:
        """The hellos of the replicas that this one can send to now."""
        return [connection.peer for connection in self._dialled.values() if connection.peer]

    def data(self) -> dict[str, str]:
        """Which data each of the replicas speaks for that this one can send to now."""
        return {name: connection.peer.data for name, connection in self._dialled.items() if connection.peer}

    def heard(self, node: str) -> None:
        """Note that something has arrived from `node`."""
        self._heard_s[node] = time.monotonic()

    def accepted(self, node: str, connection: Connection) -> None:
        """Take the connection that `node` has dialled. An older one is closed and no longer heard."""
        older = self._inbound.get(node)
        self._inbound[node] = connection
        if older is not None:
            older.close()
        self.heard(node)
        if node not in self._addresses and connection.peer is not None and connection.peer.address:
            self._guests.add(node)
            self._dial_to(node, (connection.peer.address,))
        if node in self._redial:
            self._redial[node].set()

    def lost(self, node: str, connection: Connection) -> None:
        """Forget a connection that `node` had dialled. `node` is most likely gone, so this end hangs up as well."""
        if self._inbound.get(node) is connection:
            del self._inbound[node]
            if node in self._dialled:
                self._dialled[node].close()
            if node in self._guests:
                self._guests.discard(node)
                self._leave(node)

    def is_current(self, node: str, connection: Connection) -> bool:
        """Whether this is the newest connection that `node` has dialled."""
        return self._inbound.get(node) is connection

    async def _dial_on(self, name: str) -> None:
        def failed(address: str, cause: str) -> None:
            _log.warning("cannot reach replica", peer=name, address=address, cause=cause)

        await keep_dialling(lambda: self._addresses[name], partial(self._dial, name), failed, self._redial[name])

    async def _dial(self, name: str, address: str) -> str:
        """Keep one connection from dialling to its loss. Returns why it did not come about, or an empty string."""
        greeted: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        lost = asyncio.Event()

        def on_frame(connection: Connection, kind: int, payload: memoryview) -> None:
            if greeted.done():
                return
            if kind == HELLO:
                peer = hello_decoder.decode(payload)
                connection.introduce(peer)
                greeted.set_result(self._welcome(peer) if peer.name == name else f"it is {peer.name}")
            elif kind in (REFUSED, REMOVED):
                greeted.set_result(bytes(payload).decode(errors="replace"))
                if kind == REMOVED:
                    self._removed(greeted.result())

        def on_lost(connection: Connection) -> None:
            if not greeted.done():
                greeted.set_result(connection.cause or "it closed the connection; its log may say why")
            lost.set()

        connection = Connection(on_frame, on_lost)
        try:
            await dial(connection, address, name, self._tls)
        except ConnectionError as error:
            return str(error)
        cause = "no answer"
        try:
            connection.send(HELLO, msgspec.json.encode(self._hello()))
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                cause = await greeted
        except TimeoutError:
            pass
        finally:
            if cause:
                connection.close()
        if cause or connection.peer is None:
            return cause
        self._dialled[name], self._used[name] = connection, address
        _log.info("replica connected", peer=name)
        self._connected(connection.peer)
        try:
            await lost.wait()
        finally:
            connection.close()
            del self._dialled[name]
            if not self._is_closed:
                _log.warning("replica disconnected", peer=name)
                self._disconnected(name)
        return ""

    async def _ping(self) -> None:
        while True:
            await sleep_until_aligned(PING_S)
            now_s, spoken_to, self._spoken_to = time.monotonic(), self._spoken_to, set()
            for name, connection in list(self._dialled.items()):
                if name not in spoken_to:
                    connection.send(PING)
                if now_s - self._heard_s.get(name, now_s) > DISCONNECT_AFTER_S:
                    _log.warning("replica is silent", peer=name, silent_s=DISCONNECT_AFTER_S)
                    self._heard_s[name] = now_s
                    connection.close()
