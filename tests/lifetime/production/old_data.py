"""Checks that the messages, the idempotency keys and the dedup ids of the history are still there."""

import asyncio
import random
from itertools import islice

from tests.lifetime.production.client import Client
from tests.lifetime.production.history import History
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation

SAMPLES, CONNECTIONS, BATCH = 20, 4, 1000


def count_keys(site: Site) -> int:
    """Return the fewest idempotency keys in the checkpoint of any replica (`inside/sitecustomize.py`)."""
    files = [
        machine.home / f".keys-{replica.name}"
        for machine in site.members
        for replica in machine.disk.place.glob("shard-*")
        if replica.is_dir()
    ]
    return min(int(file.read_text()) for file in files)


async def check_retries(client: Client, history: History) -> None:
    """Repeat old requests, with their idempotency keys or with their dedup ids alone. None may add a message."""
    without_ids = range(history.keys - history.dedup_ids)
    for numbers in (without_ids, range(without_ids.stop, history.keys)):
        for message in map(history.message, (numbers[0], *random.sample(numbers, SAMPLES))):
            key = "" if message.has_dedup_id else message.key
            (sent,) = (await client.post(message.queue, "messages", message.request, key))["messages"]
            if sent["message_id"] != message.id:
                forgotten = f"key {key}" if key else f"dedup id {message.dedup_id}"
                raise Violation(f"queue {message.queue}: doubled: the {forgotten} was forgotten")


async def check_backlogs(site: Site, expected: dict[str, int]) -> None:
    found, after = {}, ""
    while page := (await site.get(f"/v1/queues?limit=1000{after}"))["queues"]:
        found |= {each["queue"]: each["backlog"] for each in page}
        after = f"&after={page[-1]['queue']}"
    if wrong := {queue: (found.get(queue), size) for queue, size in expected.items() if found.get(queue) != size}:
        raise Violation(f"lost or doubled: {len(wrong)} queues have other backlogs than expected: {wrong!r:.200}")


async def receive_backlog(client: Client, history: History) -> None:
    """Receive every message of the backlog, and compare its id and its body."""

    async def receive_queues() -> None:
        for queue in remaining:
            expected = ((message.id, message.body) for message in history.waiting(queue))
            while messages := (await client.post(queue, "receive", {"max": BATCH, "lease_ms": 3_600_000}))["messages"]:
                found = [(each["message_id"], each["body"]) for each in messages]
                if found != list(islice(expected, len(found))):
                    raise Violation(f"queue {queue}: lost, doubled or altered: a message from id {found[0][0]} on")
            if missing := sum(1 for _ in expected):
                raise Violation(f"queue {queue}: lost: its last {missing} messages")

    remaining = iter(history.queues)
    await asyncio.gather(*(receive_queues() for _ in range(CONNECTIONS)))
