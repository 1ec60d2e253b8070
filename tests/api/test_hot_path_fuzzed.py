"""Differential test: two gateways get the same bytes, one with a hot path, and must behave identically."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack
from random import Random

import msgspec
import pytest

from tests.api.fake_client import Gateway, gateway
from tests.api.validated_requests import JSON, MSGPACK, ask
from trimaran.api import app
from trimaran.api.gateway.receipts import receipt
from trimaran.api.native.messages import receive

SEEDS = int(os.environ.get("FUZZ_EXAMPLES", "4"))
CONNECTIONS, REQUESTS = 50, 8
PASSES = 25
"""Event-loop iterations after which a gateway is idle, given that its cluster responds immediately."""
TOKEN = 77

REQUEST_BODIES: dict[str, list[object]] = {
    "messages": [
        *({"body": text} for text in ("x", "x" * 5000, "x" * 9000, "\r\n\r\nContent-Length: 1\r\n", 5)),
        {"messages": [{"body": "a", "priority": 3}, {"body": "[1]", "attributes": {"a": 1}}]},
        {"messages": [{"body": "a"}], "key": "beside"},
    ],
    "receive": [{}, {"max": 9}, {"max": 0}, {"body_json": True}, {"filter": {"a": [1]}}, {"filter": 5}],
    "ack": [{"receipts": [receipt(number, TOKEN) for number in range(1, 9)]}, {"receipts": ["none"]}, {}],
}
EVENT = "ce-specversion: 1.0\r\nce-id: 1\r\nce-source: s\r\nce-type: t"
HEADERS = (
    *("Content-Length: 3", "content-length: 0", "Transfer-Encoding: chunked", "Content-Encoding: gzip", " folded"),
    *("Connection: close", "Expect: 100-continue", "Upgrade: websocket", "X-Said: Content-Length: 2"),
    *("Idempotency-Key: k", f"Accept: {MSGPACK}", "Origin: http://far", "X-Forwarded-For: 10.0.0.1"),
    f"traceparent: 00-{'1' * 32}-{'2' * 16}-01",
    EVENT,
    "IDEMPOTENCY-KEY: 1",
    "ce-type: t",
)
ODD_KEYS = ("", '"1"', '1"', "1 ", " 1", "1 1", "\x7f", "é", "k" * 255, "k" * 256)


class Wire(asyncio.Transport):
    """An in-memory connection to a gateway that delivers each chunk of data separately."""

    def __init__(self, node: Gateway, remote: str) -> None:
        super().__init__({"peername": (remote, 1)})
        self._written, self._is_closed = b"", False
        self.protocol = node.connect(self)

    async def say(self, pieces: list[bytes]) -> tuple[list[bytes], bool]:
        """Return the sorted lines of the responses without dates, and whether the connection has closed."""
        self._written = b""
        await asyncio.sleep(0)
        for piece in pieces:
            if not self._is_closed:
                self.protocol.data_received(piece)
            for _ in range(PASSES):
                await asyncio.sleep(0)
        return sorted(re.sub(rb"Date: .*\n", b"", self._written).split(b"\r\n")), self._is_closed

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._written += data

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.close()

    def resume_reading(self) -> None:
        pass

    def pause_reading(self) -> None:
        pass


def some_request(rng: Random, header: str, key_line: int) -> bytes:
    what, form = rng.choice(list(REQUEST_BODIES)), rng.choice([JSON, MSGPACK])
    body = (msgspec.json if form == JSON else msgspec.msgpack).encode(rng.choice(REQUEST_BODIES[what]))
    if rng.random() < 0.1:
        body = rng.choice([b"", body[:-1], b'{"body":"a","body":"b"}'])
    length = rng.choice(["0{}", "+{}", "{} ", "{}0", "1", "{0},{0}", "-{}"]) if rng.random() < 0.05 else "{}"
    lines = [f"POST /v1/queues/jobs/{what} HTTP/1.1", "Host: localhost", f"Content-Type: {form}", header]
    lines.append(f"Content-Length: {length.format(len(body))}")
    if key_line:
        lines.insert(key_line, f"Idempotency-Key: {rng.choice(ODD_KEYS) if rng.random() < 0.15 else rng.randrange(30)}")
    head = bytearray("\r\n".join((*lines, "\r\n")).encode())
    if rng.random() < 0.05:
        place = rng.randrange(len(head))
        head[place : place + rng.randrange(2)] = rng.choice([b"", b"\r", b"\n", b"\r\n", b" ", b"\0", b":", b"9"])
    return bytes(head) + body


def some_pieces(rng: Random) -> Iterator[list[bytes]]:
    header = rng.choice(HEADERS) if rng.random() < 0.5 else "Accept: */*"
    key_line = rng.choice([0, 0, 4, 5])  # none, before the length, or after it
    for _ in range(REQUESTS):
        one, other = some_request(rng, header, key_line), some_request(rng, header, key_line)
        cut = rng.randrange(1, min(len(one), 150))
        odd = [[one[:cut], one[cut:]], [one + other], [other + one[:cut]], [one[:cut]]]
        yield rng.choice(odd) if rng.random() < 0.15 else [one]


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_hot_path_never_disagrees_with_the_parser(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    monkeypatch.setattr(receive, "new_token", lambda: TOKEN)
    async with AsyncExitStack() as stack:
        hot = await stack.enter_async_context(gateway())
        monkeypatch.setattr(app, "shortcut_for", lambda _: None)
        usual = await stack.enter_async_context(gateway())
        for node in (hot, usual):
            await ask(node, "PUT", "/v1/queues/jobs", {})
        for _ in range(CONNECTIONS):
            remote = "127.0.0.1" if rng.random() < 0.9 else "10.0.0.1"
            one, other = Wire(hot, remote), Wire(usual, remote)
            for pieces in some_pieces(rng):
                assert await one.say(pieces) == await other.say(pieces), pieces
            one.close()
            other.close()
        assert hot.client.asked == usual.client.asked
        assert list(hot.client.store.scan(b"")) == list(usual.client.store.scan(b""))
        assert parsed(hot) < parsed(usual) - REQUESTS, "the hot path was hardly taken"


def parsed(node: Gateway) -> int:
    server = node._server._runner.server
    assert server is not None
    return server.requests_count
