"""Host name resolution that does not need asyncio's thread pool, which Python shuts down when the main thread ends."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Any

from aiohttp.abc import AbstractResolver, ResolveResult

from trimaran.client.threads import start_thread, unpatched


class Resolver(AbstractResolver):
    """Resolves each name in a thread of its own, or on the event loop where no thread can be started."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of a host. Raises `OSError`."""
        loop = asyncio.get_running_loop()
        found: asyncio.Future[Any] = loop.create_future()

        def look_up() -> None:
            result: Any
            try:
                result = unpatched("_socket", "getaddrinfo")(host, port, family, socket.SOCK_STREAM)
            except (OSError, UnicodeError) as error:
                result = error if isinstance(error, OSError) else OSError(None, str(error))
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(lambda: None if found.done() else found.set_result(result))

        if not start_thread(look_up, "trimaran-resolver"):
            look_up()
        if isinstance(addresses := await found, OSError):
            raise addresses
        return [
            ResolveResult(
                hostname=host,
                host=f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else address[0],
                port=address[1],
                family=address_family,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address_family, _, protocol, _, address in addresses
        ]

    async def close(self) -> None:
        """Do nothing, because the resolver holds no resources."""
