"""TCP proxies in front of one node. A client takes each for a node of its own."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress


def response(status: int, body: str, *headers: str) -> bytes:
    head = [f"HTTP/1.1 {status} Failed", f"Content-Length: {len(body)}", "Connection: close", *headers]
    return "\r\n".join([*head, "", body]).encode()


class Link:
    """Forwards everything, until a test sets one of the faults."""

    def __init__(self, port: int) -> None:
        self.url = ""
        self.loses: bytes | None = None
        """The connection breaks instead of carrying a response with these bytes."""
        self.is_silent = False
        """Nothing passes, and no connection closes."""
        self.canned: bytes | None = None
        """Every new connection gets this response, and does not reach the node."""
        self.lost = 0
        self.requests: list[tuple[float, str]] = []
        """The time and the last word of the path of each HTTP request."""
        self._port = port
        self._writers: list[asyncio.StreamWriter] = []

    def times(self, word: str) -> list[float]:
        return [at_s for at_s, each in self.requests if each == word]

    def disconnect(self) -> None:
        for writer in self._writers:
            writer.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        if self.canned is not None:
            canned = self.canned
            with suppress(ConnectionError, asyncio.IncompleteReadError):
                self._record(await reader.readuntil(b"\r\n\r\n"))
                writer.write(canned)
                await reader.read()
            writer.close()
            return
        responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers.append(requests)
        await asyncio.gather(self._pump(reader, requests), self._pump(responses, writer, is_response=True))

    def _record(self, data: bytes) -> None:
        self.requests += [(time.monotonic(), word.decode()) for word in re.findall(rb"(\w+) HTTP/1.1\r", data)]

    async def _pump(self, reader, writer, *, is_response: bool = False) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                self._record(data)
                if is_response and self.loses is not None and self.loses in data:
                    self.lost += 1
                    break
                if not self.is_silent:
                    writer.write(data)
        if not self.is_silent:
            writer.close()


@asynccontextmanager
async def linked(port: int) -> AsyncIterator[Link]:
    link = Link(port)
    async with await asyncio.start_server(link.serve, "127.0.0.1", 0) as server:
        link.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield link
        finally:
            link.disconnect()
