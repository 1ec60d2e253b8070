"""Counts the messages that a change of a queue drops. `docs/use/message-lifetime.md` has the rules."""

from __future__ import annotations

import time

from trimaran.api.input.values import parse_time
from trimaran.api.responses import PageOut, QueueOut
from trimaran.cli.definitions.changes import Loss
from trimaran.cli.definitions.consumers import Workflows
from trimaran.cli.definitions.resources import Fields
from trimaran.cli.terminal.client import Client, Refused, path_of


def loss_by_deletion(queue: QueueOut, workflows: Workflows) -> Loss | None:
    """Return the loss if the queue is deleted, with the workflows that belong to it."""
    parts = [messages(count)] if (count := _stored(queue)) else []
    if workflows.total:
        steps = counted(workflows.waiting_steps, "waiting step")
        parts.append(f"{counted(workflows.total, 'unfinished workflow')} with {steps}")
    return Loss(count + workflows.waiting_steps, f"deletes {', and '.join(parts)}") if parts else None


def loss_without_target(queue: QueueOut) -> Loss | None:
    """Return the loss if a queue that deletes itself loses its push target, which has kept it in use."""
    count = _stored(queue)
    return Loss(count, f"drops up to {messages(count)} if the queue stays unused") if count else None


def loss_by_update(client: Client, queue: QueueOut, changed: Fields, dead_letter_queue: Fields | None) -> Loss | None:
    """Return the loss if the queue gets the `changed` settings, and the dead-letter queue with this definition."""
    old = queue["settings"]
    new = queue["settings"] | changed
    stored = _stored(queue)
    causes: dict[str, int] = {}
    may_be_full = dead_letter_queue is None or dead_letter_queue.keys() & {"messages_max", "bytes_max"}
    drops_expired = new["on_expiry"] == "drop" or may_be_full
    if stored and drops_expired and (new["retention_ms"] < old["retention_ms"] or changed.get("on_expiry") == "drop"):
        try:
            causes["older than the retention"] = min(stored, _count_older(client, queue, new["retention_ms"]))
        except Refused as refused:
            if refused.status != 403:
                raise
            causes["of an age that this access key cannot read"] = stored
    is_limit_changed = changed.keys() & {"overflow", "messages_max", "bytes_max", "count_only_ready"}
    if new["overflow"] == "drop_oldest" and is_limit_changed:
        excess = max(0, stored - new["messages_max"]) if new["messages_max"] else 0
        causes["above the limit, at the next send"] = stored if 0 < new["bytes_max"] < queue["bytes"] else excess
    if 0 < new["delete_unused_after_ms"] < (old["delete_unused_after_ms"] or float("inf")):
        causes["if the queue stays unused"] = stored
    described = [f"up to {messages(count)} {cause}" for cause, count in causes.items() if count]
    return Loss(min(stored, sum(causes.values())), f"drops {', and '.join(described)}") if described else None


def messages(count: int) -> str:
    """Return a number of messages in words."""
    return counted(count, "message")


def counted(count: int, noun: str) -> str:
    """Return a number with a noun, in the singular or the plural."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def _stored(queue: QueueOut) -> int:
    return queue["ready"] + queue["leased"] + queue["delayed"] + queue["dead"]


def _count_older(client: Client, queue: QueueOut, age_ms: int) -> int:
    """Count the ids from the first to the last message of that age. Ids rise with time, so a bisection finds them."""
    cutoff_s = time.time() - age_ms / 1000
    path = path_of("queue", queue["queue"], "messages")

    def next_old_id(after: int) -> int:
        page = client.request("GET", f"{path}?after={after}&limit=1", returns=PageOut)["messages"]
        return page[0]["message_id"] if page and parse_time(page[0]["timestamp"]).timestamp() <= cutoff_s else 0

    if not (first := next_old_id(0)):
        return 0
    low = first
    high = queue["last_id"]
    while low < high:
        middle = (low + high) // 2
        low, high = (found, high) if (found := next_old_id(middle)) else (low, middle)
    return low - first + 1
