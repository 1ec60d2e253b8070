"""Count the CPU instructions per request in a gateway, and per message on a stream and in the state machine.

python -m benchmarks.instructions

Valgrind does the counting, so the results do not depend on machine load. Kernel instructions are not included. The
gateway gets requests on 64 fake connections, and a fake cluster responds immediately. The state machine applies entries
to an in-memory store ("rules"), and with commits to one on disk. Each case runs at two lengths, and the difference is
counted. This takes several minutes.
"""

import asyncio
import gc
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import cache
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import patch

import msgspec
import uvloop

from benchmarks.versus.stream import BINARY, HANDSHAKE, masked
from trimaran.api.app import HttpServer
from trimaran.api.gateway.receipts import receipt
from trimaran.api.http.server import GuardedServer
from trimaran.api.http.settings import HttpSettings
from trimaran.api.stream import streams
from trimaran.cli.terminal.output import print_line, print_table
from trimaran.cluster.client.client import ShardClient, _Call
from trimaran.cluster.client.links import Leader
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.runtime import time_slices
from trimaran.storage import machine
from trimaran.storage.block import encode_block
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.log.housekeeping import Housekeeping
from trimaran.storage.operations.entry import Forget, Operation, Outcome, encode_entry, encode_item
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.receive import Delivery, Receive, Received
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, Settled
from trimaran.storage.settings import QueueSettings

CONNECTIONS = 64
ROUNDS = {"gateway": (5, 25), "stream": (5, 25), "rules": (20, 70), "disk": (20, 70)}
"""The number of rounds in the short and the long run."""
BODY = 1024
TOKEN = 1 << 61
MESSAGE_ID = 12345
NOW_MS = 1_700_000_000_000
OUTCOMES: dict[type[Operation], Outcome] = {
    Send: Sent(MESSAGE_ID, 1, NOW_MS),
    Receive: Received(TOKEN, NOW_MS, [Delivery(MESSAGE_ID, 1, 1, NOW_MS)]),
    Ack: Settled([]),
}
REQUESTS: dict[str, Callable[[int], tuple[str, object, str]]] = {
    "send": lambda _: ("messages", {"body": "x" * BODY}, ""),
    "send with a key": lambda number: ("messages", {"body": "x" * BODY}, f"Idempotency-Key: {number:036}\r\n"),
    "receive": lambda _: ("receive", {"max": 1}, ""),
    "ack": lambda number: ("ack", {"receipts": [receipt(MESSAGE_ID + number, TOKEN)]}, ""),
}
"""The path, the parameters and the further headers of each case, given the number of the connection."""
CREDITS = {"credit of 1": 1, "credit of 32": 32}
ENTRIES = {"one to an entry": (1, 1), "32 single ones to an entry": (1, 32), "batches of 256": (256, 1)}
"""The messages per operation and the operations per entry of each case."""


# --- gateway ---


class _Shard(ShardClient):
    """A real client, with its merge queues, whose operations succeed instead of being sent."""

    def __init__(self) -> None:
        super().__init__("n1", "")
        self.links.note_quorum(True)
        self.links.leader = cast(Leader, self)

    def _send(self, calls: list[_Call], leader: Leader) -> None:
        for call in calls:
            self._complete(call, Reply(OUTCOMES[type(call.operation.inner)], _Cluster.block))


class _Cluster:
    """A fake cluster client that responds immediately."""

    block = memoryview(encode_block([(b"x" * BODY, b"")]))
    has_old_idempotency_keys = False

    def __init__(self) -> None:
        self.shard_0 = self
        self.begin = _Shard().begin

    def access_index(self) -> int:
        return 0

    def date_ms_for(self, name: str) -> int:
        return NOW_MS

    async def submit(self, operation: Operation, block: bytes = b"", *, timeout_ms: int) -> Reply:
        return Reply(OUTCOMES[type(operation.inner)], self.block)


class _BackloggedCluster(_Cluster):
    """A fake cluster client that gives each receive as many messages as it asks for."""

    announcer = None

    def status(self) -> SimpleNamespace:
        return SimpleNamespace(level=LEVEL_MAX)

    def release_messages(self, receive: Receive, outcome: Received) -> None:
        assert not outcome.deliveries

    async def submit(self, operation: Operation, block: bytes = b"", *, timeout_ms: int) -> Reply:
        if type(operation) is GetQueue:
            return Reply(QueueInfo(operation.queue, QueueSettings(), NOW_MS, 0, 0, 0, 0), memoryview(b""))
        if type(operation) is Receive:
            count = operation.messages_max
            return Reply(Received(TOKEN, NOW_MS, [Delivery(MESSAGE_ID, count, 1, NOW_MS)]), _block(count))
        return Reply(OUTCOMES[type(operation)], memoryview(b""))


@cache
def _block(count: int) -> memoryview:
    return memoryview(encode_block([(b"x" * BODY, b"")] * count))


class _Socket(asyncio.Transport):
    """A fake transport that releases a semaphore for each response."""

    def __init__(self, responded: asyncio.Semaphore) -> None:
        super().__init__()
        self._responded = responded

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert bytes(data).startswith(b"HTTP/1.1 20"), f"unexpected response from the gateway: {bytes(data)!r}"
        self._responded.release()

    def get_extra_info(self, name: str, default: object = None) -> object:
        return ("127.0.0.1", 1) if name == "peername" else default

    def is_closing(self) -> bool:
        return False

    def resume_reading(self) -> None:
        pass

    def pause_reading(self) -> None:
        pass


class _StreamSocket(_Socket):
    """A fake transport that releases a semaphore for the upgrade, and for each message that is delivered."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        written = bytes(data)
        for _ in range(written.startswith(b"HTTP/1.1 101") + written.count(b"receipt")):
            self._responded.release()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


async def run_stream(credit: int, rounds: int) -> None:
    """On each connection, take `credit` messages and ack them, `rounds` times."""
    time_slices.SLICE_S = streams.CHECK_S = 10**6  # otherwise the count would depend on how fast the machine is
    server = HttpServer(cast(ShardRouter, _BackloggedCluster()), HttpSettings())
    await server._runner.setup()
    accept = cast(GuardedServer, server._runner.server)
    responded = asyncio.Semaphore(0)
    connections = [accept() for _ in range(CONNECTIONS // credit)]
    receipts = [receipt(MESSAGE_ID + at, TOKEN) for at in range(CONNECTIONS)]
    acks = [["ack", 0, "orders", {"receipts": receipts[at : at + credit]}] for at in range(0, CONNECTIONS, credit)]
    subscribe = masked(BINARY, msgspec.msgpack.encode([["subscribe", 1, "orders", {"credit": credit}]]))
    settle = [masked(BINARY, msgspec.msgpack.encode([ack, ["credit", 0, 1, credit]])) for ack in acks]
    for connection in connections:
        connection.connection_made(_StreamSocket(responded))
        connection.data_received(HANDSHAKE)
        await responded.acquire()
    for messages in [[subscribe] * len(connections), *[settle] * rounds]:
        for connection, frames in zip(connections, messages, strict=True):
            connection.data_received(frames)
        for _ in range(CONNECTIONS):
            await responded.acquire()


def _request(path: str, params: object, headers: str) -> bytes:
    body = msgspec.json.encode(params)
    head = f"POST /v1/queues/orders/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\nContent-Type: application/json"
    return f"{head}\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body


async def run_gateway(kind: str, rounds: int) -> None:
    """Send `rounds` requests on each connection."""
    time_slices.SLICE_S = inf  # otherwise the count would depend on how fast the machine is
    server = HttpServer(cast(ShardRouter, _Cluster()), HttpSettings())
    await server._runner.setup()
    accept = cast(GuardedServer, server._runner.server)
    requests = [_request(*REQUESTS[kind](number)) for number in range(CONNECTIONS)]
    responded = asyncio.Semaphore(0)
    connections = [accept() for _ in range(CONNECTIONS)]
    for connection in connections:
        connection.connection_made(_Socket(responded))
    for _ in range(rounds):
        for connection, request in zip(connections, requests, strict=True):
            connection.data_received(request)
        for _ in connections:
            await responded.acquire()


# --- state machine ---


def run_state_machine(batch: int, singles: int, rounds: int, disk: DiskStore | None = None) -> None:
    """Apply a send entry, a receive entry and an ack entry, `rounds` times."""
    gc.disable()  # a full collection in only the longer run would add a tenth to the result
    store = disk or MemoryStore()
    seq = 0
    now_ms = NOW_MS
    block = encode_block([(b"x" * BODY, b"")] * batch)

    def apply(operations: list[Operation], blocks: bytes = b"") -> machine.EntryResult:
        nonlocal seq, now_ms
        now_ms += 10
        items = [encode_item(7, seq + number, each, blocks) for number, each in enumerate(operations, 1)]
        seq += len(operations)
        entry = encode_entry(now_ms, [*items, encode_item(7, 0, Forget(max(1, seq - 200)))])
        index = store.last_index + 1
        store.append(index, 1, entry)
        if disk is not None:
            disk.commit()
            disk.begin()
        return machine.apply(store, index, entry)

    store.begin()  # the memory store's commit is not state machine work
    apply([PutQueue("orders", QueueSettings())])
    for done in range(rounds):
        apply([Send("orders", batch)] * singles, block)
        tokens = range(1 + done * singles, 1 + (done + 1) * singles)
        result = apply([Receive("orders", batch, 0, token) for token in tokens])
        held = [applied.outcome for applied in result.applied if isinstance(applied.outcome, Received)]
        apply([Ack("orders", [Claim(of.token, each.message_id, each.count) for each in of.deliveries]) for of in held])


def run_on_disk(batch: int, singles: int, rounds: int) -> None:
    """The same on a disk store without encryption. Its clock stands still, so it does no periodic work."""
    with (
        tempfile.TemporaryDirectory() as directory,
        patch("time.monotonic", lambda: 0.0),
        closing(DiskStore(Path(directory), bytes_max=1 << 30)) as store,
        patch.object(Housekeeping, "step"),
    ):
        run_state_machine(batch, singles, rounds, store)


# --- counting ---


def instructions(what: str, name: str, rounds: int) -> int:
    """Return the instructions of one run, from interpreter start to exit."""
    tool = ["valgrind", "--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"]
    run = [*tool, sys.executable, "-m", "benchmarks.instructions", what, name, str(rounds)]
    result = subprocess.run(run, env={**os.environ, "PYTHONHASHSEED": "0"}, capture_output=True, text=True, check=True)
    found = re.search(r"I\s+refs:\s+([\d,]+)", result.stderr)
    assert found is not None, result.stderr
    return int(found[1].replace(",", ""))


def count(what: str, name: str, per_round: int) -> int:
    """Return the instructions per request, or per message from send to ack."""
    print_line(f"{what}: {name} …")
    few, many = ROUNDS[what]
    return (instructions(what, name, many) - instructions(what, name, few)) // (many - few) // per_round


def main() -> None:
    """Count all cases and print a table, or run the single case that the arguments name."""
    runs: dict[str, Callable[[str, int], None]] = {
        "gateway": lambda name, rounds: uvloop.run(run_gateway(name, rounds)),
        "stream": lambda name, rounds: uvloop.run(run_stream(CREDITS[name], rounds)),
        "rules": lambda name, rounds: run_state_machine(*ENTRIES[name], rounds),
        "disk": lambda name, rounds: run_on_disk(*ENTRIES[name], rounds),
    }
    if len(sys.argv) == 4:
        with patch("trimaran.api.access.checks.peer_uid", lambda _: 0):  # a fake socket has no user
            runs[sys.argv[1]](sys.argv[2], int(sys.argv[3]))
        return
    if shutil.which("valgrind") is None:
        raise SystemExit("valgrind is not installed. Run: apt-get install valgrind")
    rows = [("gateway", name, count("gateway", name, CONNECTIONS)) for name in REQUESTS]
    rows += [("stream", name, count("stream", name, CONNECTIONS)) for name in CREDITS]
    for what in ("rules", "disk"):
        rows += [(what, name, count(what, name, batch * singles)) for name, (batch, singles) in ENTRIES.items()]
    print_table(("component", "case", "instructions"), [(what, name, f"{found:,}") for what, name, found in rows])


if __name__ == "__main__":
    main()
