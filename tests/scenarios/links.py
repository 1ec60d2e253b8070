"""TCP proxies in front of one node. A client takes each for a node of its own."""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

PIECE_BYTES = 16 * 1024
TRICKLE_PIECES = 20


def response(status: int, body: str, *headers: str) -> bytes:
    head = [f"HTTP/1.1 {status} Failed", f"Content-Length: {len(body)}", "Connection: close", *headers]
    return "\r\n".join([*head, "", body]).encode()


BAD_GATEWAY = response(502, "<html>Bad Gateway</html>", "Content-Type: text/html")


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
        self.bytes_per_s = 0.0
        """All connections share this rate in each direction."""
        self.delay_s = 0.0
        """Responses are this late."""
        self.trickles: tuple[bytes, float] | None = None
        """The body of the next response with these bytes takes this many seconds."""
        self.lost = self.trickled = 0
        self.responses = bytearray()
        self.requests: list[tuple[float, str]] = []
        """The time and the last word of the path of each HTTP request."""
        self._port = port
        self._free_at_s = {True: 0.0, False: 0.0}
        self.connections: list[asyncio.Task] = []
        self._writers: list[asyncio.StreamWriter] = []

    def times(self, word: str) -> list[float]:
        return [at_s for at_s, each in self.requests if each == word]

    def disconnect(self) -> None:
        for writer in self._writers:
            writer.close()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        self.connections.append(asyncio.create_task(self._serve(reader, writer)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.canned is not None:
            canned = self.canned
            with suppress(ConnectionError, asyncio.IncompleteReadError):
                self._record(await reader.readuntil(b"\r\n\r\n"))
                await self._respond(writer, canned)
                await reader.read()
            writer.close()
            return
        responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
        # A buffer that grows would hide a slow link from the node.
        requests.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        self._writers.append(requests)
        await asyncio.gather(self._pump(reader, requests), self._pump(responses, writer, is_response=True))

    def _record(self, data: bytes) -> None:
        self.requests += [(time.monotonic(), word.decode()) for word in re.findall(rb"\b(\w+) HTTP/1.1\r", data)]

    async def _pump(self, reader, writer, *, is_response: bool = False) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(PIECE_BYTES if self.bytes_per_s else 65536):
                self._record(data)
                if is_response and self.loses is not None and self.loses in data:
                    self.lost += 1
                    break
                if self.bytes_per_s:
                    start_s = max(self._free_at_s[is_response], time.monotonic() - 0.1)
                    self._free_at_s[is_response] = end_s = start_s + len(data) / self.bytes_per_s
                    await asyncio.sleep(end_s - time.monotonic())
                if self.is_silent or writer.is_closing():
                    continue
                if is_response:
                    await self._respond(writer, data)
                else:
                    writer.write(data)
        if not self.is_silent:
            writer.close()

    async def _respond(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        self.responses += data
        if self.trickles and self.trickles[0] in data:
            (_, seconds), self.trickles = self.trickles, None
            head, separator, body = data.rpartition(b"\r\n\r\n")
            writer.write(head + separator)
            for piece in range(TRICKLE_PIECES):
                await asyncio.sleep(seconds / TRICKLE_PIECES)
                writer.write(body[len(body) * piece // TRICKLE_PIECES : len(body) * (piece + 1) // TRICKLE_PIECES])
                await writer.drain()
            self.trickled += 1
        elif self.delay_s:
            asyncio.get_running_loop().call_later(self.delay_s, lambda: writer.is_closing() or writer.write(data))
        else:
            writer.write(data)


@asynccontextmanager
async def linked(port: int) -> AsyncIterator[Link]:
    link = Link(port)
    listener = socket.socket(proto=socket.IPPROTO_TCP)
    # With the large segments and windows of loopback, the kernel would buffer megabytes, unlike on a slow link.
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    with suppress(OSError):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    listener.bind(("127.0.0.1", 0))
    async with await asyncio.start_server(link.accept, sock=listener, limit=PIECE_BYTES) as server:
        link.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield link
        finally:
            link.disconnect()
            for connection in link.connections:
                connection.cancel()
