"""The applications of other ecosystems: a service with the TypeScript client, and a producer with X-Ray traces.

A Node.js service sends and consumes through the TypeScript client, and restarts only when its URLs, key or CA change. A
message that it has acked must never return. Another producer sends X-Ray headers, and its messages must keep their
traces.
"""

import asyncio
import random
import time
from contextlib import AsyncExitStack, suppress

from tests.lifetime.applications import YEAR_DAYS, Application
from tests.lifetime.client import Client
from tests.lifetime.contents import Content
from tests.lifetime.model import Observed
from tests.lifetime.queues import UNCONFIRMED_LEASE_S, Queue
from tests.lifetime.violation import Violation, until_none
from tests.scenarios import driver

RETRY_TIMEOUT_MS = 2000
CONSUME_S = 3.0
"""How long a step waits for its messages. A later step gets the others."""
STOP_S = 10


class DrivenService(Application):
    """Sends and consumes through a client's driver, which is restarted only if its URLs, key or CA change."""

    needs_recent_release = True

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue.client, queue.rng, queue)
        self._stack, self._settings, self._acked = AsyncExitStack(), (), 0

    async def step(self) -> None:
        if self.client.site.members:
            await self._start_if_outdated()
            self._driver.events.clear()
            await asyncio.gather(*(self._send(f"{self.rng.getrandbits(64):x}") for _ in self.batch()))
            await self.queues[0].identify_arrivals()
            await self._consume()

    async def finish(self) -> str:
        if not self._acked:
            await self.step()
            return "the driven client has acked no message"
        await self._stack.aclose()
        return ""

    async def _start_if_outdated(self) -> None:
        site = self.client.site
        urls = ",".join(map(site.url, site.members))
        if (settings := (urls, site.key, site.ca.read_bytes())) != self._settings:
            self._settings = settings
            await self._stack.aclose()
            variables = {"TRIMARAN_URL": urls, "TRIMARAN_KEY": site.key, "TRIMARAN_CA": str(site.ca)}
            process = driver.running(driver.command_of("other"), variables, RETRY_TIMEOUT_MS)
            self._driver = await self._stack.enter_async_context(process)

    async def _send(self, body: str) -> None:
        (queue,), site = self.queues, self.client.site
        message, were_disks_full = queue.message(Content(body, {})), site.are_disks_full
        result = await self._driver.send(queue.name, body)
        status = result.get("status", 503)
        if status != 503 and not (status == 507 and (were_disks_full or site.are_disks_full)):
            raise Violation(f"queue {queue.name}: the driven client's send failed with {status}")
        message.is_uncertain = result["outcome"] == "unknown"
        queue.model.arriving += [] if result["outcome"] == "not_done" else [message]

    async def _consume(self) -> None:
        (queue,), model = self.queues, self.queues[0].model
        expected = {each.content.body for each in model.messages.values() if not each.is_uncertain}
        self._driver.do("consume", queue=queue.name, concurrency=4, lease_ms=UNCONFIRMED_LEASE_S * 1000)

        async def missing() -> set[str]:
            return expected - self._started()

        with suppress(TimeoutError):
            await asyncio.wait_for(until_none(missing, "the driven client consumes"), CONSUME_S)
        deadline_s = time.monotonic() + STOP_S / 2
        self._driver.do("stop", timeout_ms=STOP_S * 1000)
        await self._driver.expect("stopped")
        if ended := self._driver.seen("ended"):
            raise Violation(f"queue {queue.name}: the driven client's consumer gave up: {ended}")
        are_acked = time.monotonic() < deadline_s and not self._driver.seen("reported")
        ids = {each.content.body: number for number, each in model.messages.items()}
        # A send with an unknown outcome may have taken effect since the listing.
        for body in self._started() - {each.content.body for each in model.arriving if each.is_uncertain}:
            model.delivered(Observed(ids.get(body, 0), Content(body, {})), 0.0, queue.now_s())
            model.messages[ids[body]].is_uncertain = True
            if are_acked:
                del model.messages[ids[body]]
                self._acked += 1
                self.client.requests["driven client"] += 1

    def _started(self) -> set[str]:
        return {each["body"] for each in self._driver.seen("started")}


class Tracing(Application):
    """Sends with an X-Ray header. The message must keep that trace in its W3C form."""

    needs_recent_release = True

    async def step(self) -> None:
        (queue,) = self.queues
        trace, span = self.rng.randbytes(16).hex(), self.rng.randbytes(8).hex()
        message = queue.message(Content("x", {"traceparent": f"00-{trace}-{span}-01"}))
        headers = {"X-Amzn-Trace-Id": f"Root=1-{trace[:8]}-{trace[8:]};Parent={span};Sampled=1"}
        sent = await self.client.request("POST", f"{queue.path}/messages", {"body": "x"}, headers=headers)
        queue.model.sent(sent["messages"][0]["message_id"], message)
        await queue.consume()


def language_applications(client: Client, seed: str) -> list[Application]:
    def queue(name: str) -> Queue:
        return Queue(client, random.Random(f"{seed}/{name}"), name, YEAR_DAYS)

    traced = queue("traces")
    return [Tracing(client, traced.rng, traced), *([DrivenService(queue("labels"))] if driver.OTHER else [])]
