"""Take the documentation's screenshots of a fictional shop during an incident: `make pictures`.

The shop's last two hours run through the real rules and the real recorder, with a simulated clock.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
import random
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from tests import programs
from tests.api.fake_client import Gateway
from tests.api.keys import keyed_gateway
from tests.cluster.network.certs import Authority
from tests.console import browser
from trimaran import __version__
from trimaran.api.native.overview.flow_history import STEP_S, FlowHistory
from trimaran.api.native.overview.flow_recorder import FlowRecorder
from trimaran.cluster.diagnosis.problems import FindingTracker, find_problems
from trimaran.cluster.diagnosis.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.network.wire import ScrubReport
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.operations.backup import RecordBackup

DIRECTORY = Path(__file__).parents[2] / "docs" / "pictures"
PICTURES = {
    "overview": ("?span=2h", "light"),
    "queues": ("/queues?sort=ready&down=1", "light"),
    "flow": ("/queues/orders/flow?span=2h", "dark"),
    "messages": ("/queues/payments-dead", "light"),
    "message": ("/queues/payments-dead/messages/1", "dark"),
    "dead-letters": ("/dead-letters/payments-dead", "light"),
    "cluster": ("/cluster", "light"),
}
"""The page and theme of each screenshot."""
WIDTH = 1280
MINUTE_MS = 60_000
TRACEBACK = """Traceback (most recent call last):
  File "/app/payments.py", line 41, in pay
    bank.charge(order)
  File "/app/bank.py", line 9, in charge
    raise CardError(response.text)
CardError: the card has expired"""


async def ask(node: Gateway, method: str, path: str, document: object) -> Any:
    """Send an API request and return the decoded response."""
    async with node.http.request(method, path, json=document, raise_for_status=True) as answer:
        return await answer.json()


async def work(node: Gateway, queue: str, sent: int, taken: int) -> None:
    """Send `sent` messages, and receive and ack `taken`."""
    path = f"/v1/queues/{queue}"
    await ask(node, "POST", f"{path}/messages", {"messages": [{"body": '{"item": "sloop", "oars": 2}'}] * sent})
    if taken:
        held = (await ask(node, "POST", f"{path}/receive", {"max": taken}))["messages"]
        await ask(node, "POST", f"{path}/ack", {"receipts": [message["receipt"] for message in held]})


async def pay(node: Gateway) -> None:
    """Send payments."""
    for number in range(7000, 7012):
        body = {"order": number, "amount": "149.00", "currency": "EUR"}
        message = {"body": json.dumps(body), "key": f"order-{number}", "producer": "shop"}
        await ask(node, "POST", "/v1/queues/payments/messages", message)


async def fail_payments(node: Gateway) -> None:
    """Nack the payments that are ready."""
    for count, reason in (
        (3, TRACEBACK),
        (5, "TimeoutError('the bank did not answer in 10.2 s')"),
        (4, "TimeoutError('the bank did not answer in 10.4 s')"),
    ):
        taken = await ask(node, "POST", "/v1/queues/payments/receive", {"max": count, "consumer": "payer-2"})
        failed = {"receipts": [message["receipt"] for message in taken["messages"]], "reason": reason}
        await ask(node, "POST", "/v1/queues/payments/nack", failed | {"delay_ms": MINUTE_MS})


async def simulate(node: Gateway, recorder: FlowRecorder, end_s: int) -> None:
    """Simulate the incident: order workers fail and catch up, thumbnail workers stop, and the bank times out."""
    client, rng = node.client, random.Random(7)
    client.now_ms = 1000 * end_s - 121 * MINUTE_MS
    settings = {"attempts_max": 3, "dead_letter_queue": "payments-dead", "history_ms": 86_400_000}
    for name in ("payments", "payments-dead", "orders", "mails", "thumbnails", "invoices"):
        await ask(node, "PUT", f"/v1/queues/{name}", settings if name == "payments" else {})
    while client.now_ms < 1000 * end_s:
        client.pass_time(1000 * STEP_S)
        ago = (1000 * end_s - client.now_ms) / MINUTE_MS
        orders = round(100 + 15 * math.sin(ago / 9) + rng.uniform(-25, 25))
        await work(node, "orders", orders, 10 if 30 < ago < 55 else rng.randint(150, 170))
        await work(node, "thumbnails", rng.randint(8, 20), 0 if ago < 23 else 30)
        await work(node, "mails", 150 if ago % 4 == 1 else 5, 18)
        if ago == 14:
            await pay(node)
        if ago in (14, 12, 10):
            await fail_payments(node)
        await recorder.sample(client.now_ms // 1000, client.now_ms / 1000)
    await client.submit(RecordBackup(client.now_ms - 18 * MINUTE_MS, 60 * MINUTE_MS), timeout_ms=1000)
    for number in range(1, 4):
        receive = {"max": 8, "consumer": f"packer-{number}", "lease_ms": 10 * MINUTE_MS}
        await ask(node, "POST", "/v1/queues/orders/receive", receive)


def lose_a_node(node: Gateway) -> None:
    """Report the third node as unreachable."""
    index, now_ms = node.client.store.last_index, node.client.now_ms
    scrub = ScrubReport(ended_ms=now_ms - 95 * MINUTE_MS)
    known: dict[str, Any] = {"held_index": index, "scrub": scrub, "release": __version__, "level_max": LEVEL_MAX}
    nodes = [NodeStatus(f"n{each}", f"10.0.0.{each}:7800", True, **known) for each in (1, 2)]
    nodes.append(NodeStatus("n3", "10.0.0.3:7800", False, held_index=index - 212))
    shard = ShardStatus(0, "n2", 4, index, index)
    node.client.status = lambda: Status("n1", nodes, [shard], level=LEVEL_MAX)  # type: ignore[method-assign]
    node.client.found = FindingTracker(lambda: now_ms - 4 * MINUTE_MS).set_start_times(find_problems(nodes, shard))


@asynccontextmanager
async def shop() -> AsyncIterator[Gateway]:
    """Yield the shop's node at the end of the two hours."""
    with TemporaryDirectory(prefix="trimaran-") as place:
        path, end_s = Path(place) / "flow.db", int(time.time())
        async with keyed_gateway(flow_file=path) as node:
            await simulate(node, FlowRecorder(node.client, FlowHistory(path), node.tables), end_s)
            lose_a_node(node)
            node.client.certificates = [Authority(Path(place) / "ca").tls("n1")]
            with patch("time.time", lambda: end_s):  # independent of how long the simulation took
                yield node


async def take(tab: browser.Tab, width: int) -> bytes:
    """Take a screenshot of the page without its footer."""
    height = await tab.run("Math.ceil(document.getElementById('page').getBoundingClientRect().bottom) + 24")
    clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
    return base64.b64decode(
        (await tab.command("Page.captureScreenshot", clip=clip, captureBeyondViewport=True))["data"]
    )


async def main() -> int:
    """Take all screenshots and return the exit code."""
    program = programs.find("chromium")
    if program is None:
        sys.stderr.write("pictures are taken with Chromium: run `make test-setup`\n")
        return 1
    with closing(browser.Browser(program)) as opened:
        async with shop() as node, opened.tab() as tab:
            for name, (path, theme) in PICTURES.items():
                await tab.go(f"http://127.0.0.1:{node.port}/console{path}", theme=theme, width=WIDTH)
                (DIRECTORY / f"console-{name}.png").write_bytes(await take(tab, WIDTH))
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
