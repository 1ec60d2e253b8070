"""Sockets: dials and accepts connections, with TLS where the node has certificates.

A *stranger* is a connection that has not said yet who it is. It costs little. Handshake and hello have one deadline
together, and the number of strangers is limited: one more ends the one that has waited longest, for an honest node is a
stranger only for a moment. Nothing that a stranger does reaches further than this file and the hello.
"""

from __future__ import annotations

import asyncio
import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import structlog

from trimaran.cluster.network.tls import Tls, describe_error
from trimaran.cluster.network.wire import HELLO_TIMEOUT_S, Connection
from trimaran.cluster.runtime.process import RateLimitedWarning, forever

UNIDENTIFIED_MAX = 64
"""Strangers at a time: about as many as gateways and replicas dial at once after a start. Each may come to cost the
buffer of 256 KiB that uvloop reads TLS into, so all together cost 20 MiB at worst."""
BACKLOG = 1024
"""Connections that the kernel keeps until they are accepted."""
GOODBYE_S = 1.0
"""Time that the other end may take to close an encrypted connection properly."""
PAUSE_S = 0.1
"""Pause when the system has no room for another connection."""
REDIAL_S = (0.05, 1.0)
"""Pause before dialling again, from the first time to the last: it doubles while dialling fails."""

_log = structlog.get_logger()


def split_address(address: str) -> tuple[str, int]:
    """Host and port of "HOST:PORT"."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


async def dial(connection: Connection, address: str, name: str, tls: Tls | None) -> None:
    """Connect to the node `name` at `address`: "HOST:PORT", or "unix:PATH" for the own one, which is never encrypted.

    Raises `ConnectionError`, whose text says why, when it does not come about within `HELLO_TIMEOUT_S`.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(HELLO_TIMEOUT_S):
            if address.startswith("unix:"):
                await loop.create_unix_connection(lambda: connection, address.removeprefix("unix:"))
            elif tls is None:
                await loop.create_connection(lambda: connection, *split_address(address))
            else:
                connection.needs_certificate, connection.expects = True, name
                await loop.create_connection(
                    lambda: connection,
                    *split_address(address),
                    ssl=tls.client_context(),
                    server_hostname=name,
                    ssl_handshake_timeout=HELLO_TIMEOUT_S,
                    ssl_shutdown_timeout=GOODBYE_S,
                )
    except (OSError, TimeoutError, UnicodeError) as error:
        connection.close()
        raise ConnectionError(connection.cause or describe_error(error)) from error


async def keep_dialling(
    places: Callable[[], Sequence[str]],
    dial: Callable[[str], Awaitable[str]],
    failed: Callable[[str, str], None],
    sooner: asyncio.Event | None = None,
) -> None:
    """Keep a connection to a node that is at one of `places`: dial it again whenever there is none.

    dial(address) returns when the connection is lost, or the reason why there was none; then the next place is tried.
    failed(address, cause) is called for each new reason. Setting `sooner` ends a pause.
    """
    pause_s, known, turn, sooner = REDIAL_S[0], dict[str, str](), 0, sooner or asyncio.Event()
    while True:
        addresses = places()
        address = addresses[turn % len(addresses)]
        cause = await dial(address)
        if cause and cause != known.get(address):
            failed(address, cause)
        known[address] = cause
        turn += bool(cause)
        pause_s = min(2 * pause_s, REDIAL_S[1]) if cause else REDIAL_S[0]
        sooner.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await sooner.wait()


class Listener(ABC):
    """Accepts connections until closed. There are `strangers_max` at most whom it has not met yet."""

    def __init__(self, strangers_max: int) -> None:
        self._strangers_max = strangers_max
        self._sockets: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._strangers: dict[asyncio.Task[None], None] = {}
        self._closed = False

    @abstractmethod
    async def _identify(self, accepted: socket.socket, address: str) -> None:
        """Wait until the other end is no stranger any more, or is gone. Raises nothing."""

    async def listen(self, host: str, port: int, *, shared: bool = False) -> int:
        """Listen on every address of `host`; `shared`: others may, too. Returns the port.

        Raises `OSError` when one cannot be had.
        """
        found = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        for family, _, _, _, address in dict.fromkeys(found):
            listening = socket.socket(family, socket.SOCK_STREAM)
            self._sockets.append(listening)
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if shared:
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            self._serve(listening, address)
        return int(self._sockets[0].getsockname()[1])

    def _serve(self, listening: socket.socket, address: Any) -> None:
        listening.setblocking(False)
        listening.bind(address)
        listening.listen(BACKLOG)
        self._tasks.append(forever(self._accept_on(listening)))

    async def close(self, patience_s: float = 0.0) -> None:
        """Accept no more, and leave those who are strangers still after `patience_s`."""
        self._closed = True
        await _end(self._tasks)
        for listening in self._sockets:
            listening.close()
        if self._strangers and patience_s:
            await asyncio.wait(self._strangers, timeout=patience_s)
        await _end(list(self._strangers))

    async def _accept_on(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, address = await loop.sock_accept(listening)
            except ConnectionError:
                continue  # it went before it was let in
            except OSError as error:
                _log.error("cannot accept a connection", cause=error.strerror)
                await asyncio.sleep(PAUSE_S)
                continue
            if len(self._strangers) >= self._strangers_max:
                longest = next(iter(self._strangers))
                del self._strangers[longest]
                longest.cancel("too many do not say who they are")
            stranger = asyncio.create_task(self._identify(accepted, str(address[0]) if address else "local"))
            self._strangers[stranger] = None
            stranger.add_done_callback(lambda task: self._strangers.pop(task, None))


async def _end(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class ShardListener(Listener):
    """The port of a shard: every connection is made by `make`, and met when it has said who it is."""

    def __init__(self, make: Callable[[], Connection], tls: Tls | None = None) -> None:
        super().__init__(UNIDENTIFIED_MAX)
        self._make, self._tls = make, tls
        self._refusals = RateLimitedWarning("connections refused")

    def listen_unix(self, path: str) -> None:
        """Listen on a Unix socket, for this user alone, in the place of whatever is there. Raises `OSError`."""
        with suppress(FileNotFoundError):
            os.unlink(path)
        self._sockets.append(listening := socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        umask = os.umask(0o177)  # a socket has no mode of its own before it is bound, and is open from then on
        try:
            self._serve(listening, path)
        finally:
            os.umask(umask)

    @property
    def refused(self) -> int:
        """Number of connections that were turned away since the process began."""
        return self._refusals.total

    async def _identify(self, accepted: socket.socket, address: str) -> None:
        """Wait until the other end has said who it is, or is gone."""
        connection, cause = self._make(), ""
        loop, options = asyncio.get_running_loop(), dict[str, Any]()
        if self._tls is not None:
            connection.needs_certificate = True
            options = {"ssl": self._tls.server_context(), "ssl_handshake_timeout": HELLO_TIMEOUT_S}
            options["ssl_shutdown_timeout"] = GOODBYE_S
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                await loop.connect_accepted_socket(lambda: connection, accepted, **options)
                await connection.decided.wait()
        except TimeoutError:
            cause = f"it did not say who it is within {HELLO_TIMEOUT_S} s"
        except OSError as error:
            cause = describe_error(error)
        except asyncio.CancelledError as error:
            cause = str(error)
            raise
        finally:
            if connection.peer is None:
                connection.close()
                if not self._closed:
                    cause = connection.cause or cause or "it said nothing that makes sense"
                    self._refusals.warn(last=address, cause=cause)
