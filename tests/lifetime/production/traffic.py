"""The load during the procedures: numbered messages at a fixed rate, each of which must arrive once and in order."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.sizes.traffic import paced
from tests.lifetime.production.client import Client, Tally
from tests.lifetime.production.history import TRAFFIC_QUEUES
from tests.lifetime.violation import Violation, until_none

RATE = 1500
"""Messages a second. It is a third of what `measure_capacity` found on two cores, with the full state."""
BODY_BYTES, NUMBER_BYTES = 1024, 8
BATCH, SENDS_PER_RECEIVE = 10, 4
"""The messages of a send, and the sends after which their messages are received and acked."""
LEASE_MS = 3_600_000
_PADDING = os.urandom(BODY_BYTES - NUMBER_BYTES)


def body_of(number: int) -> bytes:
    return number.to_bytes(NUMBER_BYTES) + _PADDING


def number_of(body: bytes) -> int:
    if body[NUMBER_BYTES:] != _PADDING:
        raise Violation(f"a message was altered: {body[:40]!r}")
    return int.from_bytes(body[:NUMBER_BYTES])


class Flow:
    """The only producer and consumer of a queue. It makes one request at a time."""

    def __init__(self, client: Client, queue: str) -> None:
        self._client, self.queue = client, queue
        self.sent = self.received = 0
        """The numbers of the next message to send, and of the next to arrive."""

    async def step(self) -> None:
        messages = [{"body": body_of(number)} for number in range(self.sent, self.sent + BATCH)]
        await self._client.post(self.queue, "messages", {"messages": messages})
        self.sent += BATCH
        self._client.tally.messages += BATCH
        if self.sent - self.received >= BATCH * SENDS_PER_RECEIVE:
            await self.consume()

    async def consume(self) -> None:
        """Receive and ack everything. It fits into one receive."""
        request = {"max": 1000, "lease_ms": LEASE_MS}
        messages = (await self._client.post(self.queue, "receive", request))["messages"]
        self.note_arrivals([number_of(each["body"]) for each in messages], self._client.tally)
        if messages:
            await self._client.post(self.queue, "ack", {"receipts": [each["receipt"] for each in messages]})

    def note_arrivals(self, numbers: list[int], tally: Tally) -> None:
        expected = range(self.received, self.sent)
        arrived = set(numbers).intersection(expected)
        tally.lost += len(expected) - len(arrived)
        tally.doubled += len(numbers) - len(arrived)
        if len(numbers) == len(arrived) and numbers != sorted(numbers):
            raise Violation(f"queue {self.queue}: out of order: {numbers}")
        self.received = self.sent


def is_state_between(numbers: list[int], before: range, after: range) -> bool:
    """Whether a queue held these numbers at some time between two readings of `Traffic.positions`."""
    ack_in_flight, send_in_flight = BATCH * SENDS_PER_RECEIVE, BATCH
    if not numbers:
        return before.stop <= after.start
    first, end = numbers[0], numbers[-1] + 1
    is_in_bounds = (
        before.start - ack_in_flight <= first <= after.start and before.stop <= end <= after.stop + send_in_flight
    )
    return is_in_bounds and numbers == list(range(first, end))


class Traffic:
    def __init__(self, client: Client, rate: float) -> None:
        self.client, self.rate = client, rate
        self.flows = [Flow(client, queue) for queue in TRAFFIC_QUEUES]
        self._resumed, self._stopped = asyncio.Event(), asyncio.Event()
        self._resumed.set()
        self._is_stopping = False

    async def run(self) -> None:
        while await self._resumed.wait():
            self._stopped.clear()
            self._is_stopping = False
            async with asyncio.TaskGroup() as group:
                async for position in paced(self.rate / BATCH, len(self.flows)):  # spreads the flows' requests evenly
                    group.create_task(self._run_flow(self.flows[position]))
            self._stopped.set()

    async def _run_flow(self, flow: Flow) -> None:
        """A flow makes up for the steps that a slow request has delayed, but not for a pause."""
        async for _ in paced(self.rate / BATCH / len(self.flows)):
            if self._is_stopping:
                return
            await flow.step()

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Let the requests in flight end, and begin no others."""

        async def is_running() -> bool:
            return not self._stopped.is_set()

        self._resumed.clear()
        self._is_stopping = True
        try:
            await until_none(is_running, "the applications' requests end")
            yield
        finally:
            self._resumed.set()

    async def progress(self, seconds: float = 3.0) -> None:
        """Wait until the messages of so many seconds have been sent, or the traffic is paused."""
        target = self._sent() + seconds * self.rate

        async def is_short() -> bool:
            return self._sent() < target and self._resumed.is_set()

        await until_none(is_short, "the applications are served")

    def _sent(self) -> int:
        return sum(flow.sent for flow in self.flows)

    def positions(self) -> dict[str, range]:
        """Return the numbers that each queue holds, apart from a request in flight."""
        return {flow.queue: range(flow.received, flow.sent) for flow in self.flows}
