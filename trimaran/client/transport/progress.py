"""HTTP transfers whose timeout restarts with every piece, so that a slow link is not mistaken for a dead node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import aiohttp

from trimaran.client.transport.pieces import PIECE_BYTES, limit_unsent


class _Upload(aiohttp.Payload):
    """A request body that reports each piece that the connection has taken."""

    _autoclose = True

    def __init__(self, data: bytes, on_progress: Callable[[], None]) -> None:
        super().__init__(data)
        self._data = data
        self._size = len(data)
        self._on_progress = on_progress

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._data, encoding, errors)

    async def write(self, writer: Any) -> None:
        if writer.transport is not None:
            limit_unsent(writer.transport.get_extra_info("socket"))
        view = memoryview(self._data)
        for start in range(0, len(view), PIECE_BYTES):
            await writer.write(view[start : start + PIECE_BYTES])
            await writer.drain()
            self._on_progress()


async def exchange(
    http: aiohttp.ClientSession, method: str, url: str, data: bytes | None, timeout_s: float, **options: Any
) -> tuple[aiohttp.ClientResponse, bytes]:
    """Return the response to a request, with its body. Raises `TimeoutError` after `timeout_s` without progress."""

    def restart_timeout() -> None:
        with suppress(RuntimeError):  # The request has already ended.
            timeout.reschedule(asyncio.get_running_loop().time() + timeout_s)

    body = _Upload(data, restart_timeout) if data is not None and len(data) > PIECE_BYTES else data
    async with asyncio.timeout(timeout_s) as timeout, http.request(method, url, data=body, **options) as response:
        pieces = []
        while not response.content.is_eof():
            restart_timeout()
            pieces.append(await response.content.readany())
        return response, b"".join([*pieces, await response.read()])
