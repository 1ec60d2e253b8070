"""Messages in every state, and the work that goes on with them after the upgrade."""

import base64
import random

from tests.releases.data.session import HOUR_MS, bodies

QUEUES = {
    "dead": {},
    "varied": {"history_ms": HOUR_MS, "retention_ms": 100 * HOUR_MS, "tags": {"größe": "大"}},
    "backlog": {},
    "held": {"history_ms": HOUR_MS, "backoff": {"kind": "fixed", "base_ms": HOUR_MS, "max_ms": HOUR_MS}},
    "priorities": {},
    "groups.fifo": {"fifo": True, "dedup_by": "content", "dedup_window_ms": HOUR_MS},
    "by-content": {"dedup_by": "content", "dedup_window_ms": HOUR_MS},
    "by-id": {"dedup_window_ms": HOUR_MS},
    "failing": {"attempts_max": 1, "dead_letter_queue": "dead", "history_ms": HOUR_MS},
    "no-dead-letter-queue": {"attempts_max": 1},
    "retried": {},
    "purged": {},
    "fair": {"fair": True, "group_concurrency_max": 1},
}
DUPLICATES = [
    # queue, message, and the id that it gets; the first message of each queue is acked before the upgrade
    ("by-content", {"body": "invoice 1"}, 1),
    ("by-content", {"body": "invoice 2", "attributes": {"currency": "€"}}, 2),
    ("by-content", {"body_base64": "AP8="}, 3),
    ("by-id", {"body": "first", "dedup_id": "one"}, 1),
    ("by-id", {"body": "second", "dedup_id": "two"}, 2),
]


async def create_queues(api):
    for name, settings in QUEUES.items():
        await api(f"PUT /v1/queues/{name}", settings)
    await api.send("backlog", *(f"item {number}" for number in range(1000)))


async def store(api):
    """Returns the leased messages, whose receipts their consumers keep."""
    await api.send(
        "varied",
        {"body": "Ahoi ⚓\x00\r\n", "key": "schlüssel", "producer": "shop"},
        {"body": "", "attributes": {"text": "ß", "count": -7, "share": 0.25, "flag": False}, "ttl_ms": 50 * HOUR_MS},
        {"body_base64": base64.b64encode(random.Random(0).randbytes(200_000)).decode()},
        {"body": "delayed", "delay_ms": HOUR_MS},
        "rescheduled",
        "cancelled",
    )
    await api("PATCH /v1/queues/varied/messages/5", {"delay_ms": 2 * HOUR_MS, "priority": 7})
    await api("DELETE /v1/queues/varied/messages/6")
    await api.send("backlog", *(f"item {number}" for number in range(1000, 1500)))
    await api.settle("ack", "backlog", *(await api.receive("backlog", 600))[::3])
    await api.send("priorities", *({"body": f"p{priority}", "priority": priority} for priority in (1, 8, 4)))
    await api.send("fair", *({"body": group, "group": group} for group in "aaab"))
    await api.receive("fair", 1)
    await api.send("purged", "one", "two")
    await api("POST /v1/queues/purged/purge")
    for queue, message, _ in DUPLICATES:
        await api.send(queue, message)
    for queue in ("by-content", "by-id"):
        await api.settle("ack", queue, *await api.receive(queue, 1))
    await _store_dead_letters(api)
    await api.send("groups.fifo", *({"body": body, "group": body[0]} for body in ("x1", "y1", "x2", "y2")))
    await api.send("held", "acked", "backing off", "ack me", "nack me", "extend me", "commit me", "ready")
    held = await api.receive("held", 6)
    await api.settle("ack", "held", held[0])
    await api.settle("nack", "held", held[1], reason="busy")
    return {message["body"]: message for message in (*held, *await api.receive("groups.fifo", 1))}


async def _store_dead_letters(api):
    await api.send("no-dead-letter-queue", "stays")
    await api.settle("nack", "no-dead-letter-queue", *await api.receive("no-dead-letter-queue"))
    await api.send("failing", "bounced", "expired card")
    for message in await api.receive("failing"):
        await api.settle("nack", "failing", message, reason=message["body"])
    await api("POST /v1/queues/dead/redrive", {"to": "retried", "filter": {"dead": {"reason": ["bounced"]}}})
    await api.until("GET /v1/queues/dead/redrive/1", lambda task: task["state"] == "done")


def paths():
    """What must read the same after the upgrade, besides the messages themselves."""
    yield from (f"/v1/queues/{name}" for name in QUEUES)
    yield from (f"/v1/queues/held/messages/{number}/history" for number in (2, 3, 7))
    yield from ("/v1/queues/varied/messages/5/history", "/v1/queues/varied/messages?key=schl%C3%BCssel")
    yield from ("/v1/queues/dead/dead-letters", "/v1/queues/dead/redrive")


async def check_deduplication(api):
    for queue, message, message_id in [*DUPLICATES, ("groups.fifo", {"body": "y1", "group": "y"}, 2)]:
        [sent] = await api.send(queue, message)
        assert (sent["message_id"], sent.get("duplicate")) == (message_id, True), f"{message} sent again to {queue}"


async def resume(api, leased):
    assert bodies(await api.receive("held")) == ["ready"]
    assert await api.settle("ack", "held", leased["acked"], leased["ack me"]) == ["stale", "acked"]
    assert await api.settle("extend", "held", leased["extend me"], lease_ms=HOUR_MS) == ["extended"]
    await api("POST /v1/transactions", {"acks": [{"queue": "held", "receipts": [leased["commit me"]["receipt"]]}]})
    assert await api.settle("nack", "held", leased["nack me"], delay_ms=0) == ["nacked"]
    assert [(each["body"], each["attempt"]) for each in await api.receive("held")] == [("nack me", 2)]

    assert bodies(await api.receive("groups.fifo", one_per_group=False)) == ["y1", "y2"]
    assert await api.settle("ack", "groups.fifo", leased["x1"]) == ["acked"]
    assert bodies(await api.receive("groups.fifo")) == ["x2"]
    assert bodies(await api.receive("priorities")) == ["p8", "p4", "p1"]
    assert bodies(await api.receive("fair")) == ["b"]
    assert bodies(await api.receive("backlog")) == [f"item {number}" for number in range(600, 1500)]
    assert await api.receive("no-dead-letter-queue") == []
    assert (await api.send("purged", "three"))[0]["message_id"] == 3

    await api("POST /v1/queues/dead/redrive/1/undo")
    await api.until("GET /v1/queues/dead/redrive/2", lambda task: task["state"] == "done")
    await api("POST /v1/queues/dead/redrive", {})
    await api.until("GET /v1/queues/failing", lambda queue: queue["ready"] == 2)
    assert sorted(bodies(await api.receive("failing"))) == ["bounced", "expired card"]
