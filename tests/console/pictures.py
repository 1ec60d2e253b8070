"""Take the documentation's screenshots: `make pictures`. They show only what real clients and nodes have produced.

The shop's clients and its worker run for two hours of a stepped clock, on an in-memory node. The script runs in a
UTS namespace, so that the clients do not report the machine's name.
"""

import asyncio
import base64
import logging
import math
import os
import random
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, chdir, closing
from pathlib import Path
from tempfile import gettempdir
from types import ModuleType
from typing import Any
from unittest.mock import patch

from tests import programs
from tests.console import browser
from tests.monitoring.incidents import Stage, staging
from trimaran.api.native.overview.flow_history import STEP_S
from trimaran.client.client import AsyncClient

ROOT = Path(__file__).parents[2]
PICTURES = {
    "overview": ("?span=2h", "light"),
    "tasks": ("/queues/crm", "light"),
    "message": ("/queues/payments-dead/messages/1", "dark"),
    "dead-letters": ("/dead-letters/payments-dead", "light"),
}
"""The page and theme of each screenshot of the shop."""
CUSTOMERS = ("ada", "grace", "linus", "edsger")
HOST = "shop-1"
WIDTH = 1280


def load_shop() -> Any:
    """Load the shop's tasks by a relative path, which their tracebacks then show."""
    shop = sys.modules["shop"] = ModuleType("shop")
    exec(compile(Path("shop.py").read_text(), "shop.py", "exec"), vars(shop))
    return shop


async def work(client: AsyncClient, name: str, sent: int, taken: int) -> None:
    """Send `sent` messages, and receive and ack up to `taken`."""
    queue = client.queue(name)
    await queue.send_batch([{"item": "sloop", "oars": 2}] * sent)
    if taken:
        await asyncio.gather(*(each.ack() for each in await queue.receive_batch(max_messages=taken, wait=0)))


async def simulate(stage: Stage, client: AsyncClient, shop: Any) -> None:
    """Order consumers slow down and catch up, thumbnail consumers stop, an export hangs, and other tasks fail."""
    rng = random.Random(7)
    for name in ("payments-dead", "orders", "mails", "thumbnails"):
        await client.queue(name).create()
    for ago in range(121, 0, -1):
        if ago == 19:
            shop.export_invoices.enqueue(time.strftime("%Y-%m"))
            stage.wait_for("invoices", leased=1)
        if 3 <= ago <= 14:
            order, amount = 7100 - 7 * ago, rng.randint(20, 200)
            if ago % 4:
                shop.charge_card.enqueue(order, amount, "CHF" if ago % 4 == 2 else "EUR")
            else:
                shop.refund.enqueue(order, amount)
        if 2 <= ago <= 5:
            shop.sync_crm.enqueue(4200 + 13 * ago, ["email", "address"])
            shop.send_reminder.using(delay=86_400).enqueue(f"{CUSTOMERS[ago - 2]}@example.org", 7100 - 7 * ago)
            stage.wait_for("crm", ready=0, leased=0)
        step_s = 60 if ago > 16 else STEP_S  # only the sparklines need every sample
        for _ in range(60 // step_s):
            stage.wait_for("payments", ready=0, leased=0)
            stage.step(step_s - time.time() % step_s + 0.1)
            for name, sent_per_s, taken_per_s in (
                ("orders", 5 + 0.7 * math.sin(ago / 9), 0.5 if 30 < ago <= 55 else 8),
                ("thumbnails", 1, 0 if ago < 23 else 3),
                ("mails", 2 if ago % 4 == 2 else 0.3, 1),
            ):
                sent = round(step_s * sent_per_s * rng.uniform(0.85, 1.15))
                await work(client, name, sent, round(step_s * taken_per_s))
            stage.sample()
    stage.held["orders"] = await client.queue("orders").receive_batch(max_messages=2)
    stage.step(2)


@asynccontextmanager
async def running_shop() -> AsyncIterator[Stage]:
    """Yield the shop at the end of the two hours."""
    with chdir(Path(__file__).parent), patch("trimaran.testing.node.NAME", "n1"):
        shop = load_shop()
        with staging(shop.app) as stage, shop.ledger:
            async with AsyncClient(stage.client.url) as client:
                await simulate(stage, client, shop)
                yield stage


async def take(tab: browser.Tab, width: int) -> bytes:
    """Take a screenshot of the page without its footer."""
    height = await tab.run("Math.ceil(document.getElementById('page').getBoundingClientRect().bottom) + 24")
    clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
    return base64.b64decode(
        (await tab.command("Page.captureScreenshot", clip=clip, captureBeyondViewport=True))["data"]
    )


async def save(tab: browser.Tab, name: str) -> None:
    """Save the open page's picture, unless it shows a path of this machine."""
    text = await tab.text("body")
    assert not any(path in text for path in (str(ROOT), sys.base_prefix, gettempdir())), text
    (ROOT / "docs" / "pictures" / f"console-{name}.png").write_bytes(await take(tab, WIDTH))


async def main() -> int:
    """Take all screenshots and return the exit code."""
    program = programs.find("chromium")
    if program is None:
        sys.stderr.write("pictures are taken with Chromium: run `make test-setup`\n")
        return 1
    with closing(browser.Browser(program)) as opened:
        async with running_shop() as stage, opened.tab() as tab:
            for name, (path, theme) in PICTURES.items():
                await tab.go(f"{stage.client.url}/console{path}", theme=theme, width=WIDTH)
                await save(tab, name)
    return 0


if __name__ == "__main__":
    if socket.gethostname() != HOST:
        renamed = ("sh", "-c", f'hostname {HOST} && exec "$0" -m tests.console.pictures', sys.executable)
        os.execvp("unshare", ("unshare", "--map-root-user", "--uts", *renamed))
    logging.getLogger("trimaran").setLevel(logging.CRITICAL)  # the tasks are meant to fail
    sys.exit(asyncio.run(main()))
