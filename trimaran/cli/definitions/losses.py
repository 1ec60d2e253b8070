"""Predicts how many messages each change of a plan would drop."""

from __future__ import annotations

import asyncio
import time

from trimaran.api.input.losses import Loss, loss_by_settings, stored_count
from trimaran.api.input.values import parse_time
from trimaran.api.responses import LossOut, PageOut, QueueOut
from trimaran.cli.definitions.connection import as_body
from trimaran.cli.definitions.consumers import Workflows
from trimaran.cli.definitions.resources import Fields
from trimaran.cli.terminal.client import Client, Refused, path_of
from trimaran.storage.base.wording import counted


def loss_by_deletion(queue: QueueOut, workflows: Workflows) -> Loss | None:
    """Return the loss if the queue is deleted, with the workflows that belong to it."""
    parts = [messages(count)] if (count := stored_count(queue)) else []
    if workflows.total:
        steps = counted(workflows.waiting_steps, "waiting step")
        parts.append(f"{counted(workflows.total, 'unfinished workflow')} with {steps}")
    return Loss(count + workflows.waiting_steps, f"deletes {', and '.join(parts)}") if parts else None


def loss_without_target(queue: QueueOut) -> Loss | None:
    """Return the messages that may be lost if a queue with `delete_unused_after_ms` loses its push target.

    A queue with a push target counts as in use. Without the target, the queue may delete itself with all its messages.
    """
    count = stored_count(queue)
    return Loss(count, f"drops up to {messages(count)} if the queue stays unused") if count else None


def loss_by_update(client: Client, queue: QueueOut, changed: Fields, dead_letter_queue: Fields | None) -> Loss | None:
    """Return how many messages would be dropped if the queue got the `changed` settings, or None if none would be.

    `dead_letter_queue` has the settings that the queue's dead-letter queue will have after the apply. The argument is
    None if the queue will have no dead-letter queue.
    """
    letters_fit = dead_letter_queue is not None and not dead_letter_queue.keys() & {"messages_max", "bytes_max"}
    path = path_of("queue", queue["queue"])
    check = f"{path}/loss/check?dead_letter_queue={'unlimited' if letters_fit else 'limited'}"
    try:
        out = client.request("POST", check, as_body(changed), returns=LossOut)
        return Loss(out["messages_dropped"], out["description"]) if out["messages_dropped"] else None
    except Refused as refused:
        # A node older than release 0.5.0 does not have this route. After any 4xx response, fall back to the code below,
        # which computes the loss in this process.
        if refused.status >= 500:
            raise

    async def next_older(after: int, age_ms: int) -> int:
        try:
            page = client.request("GET", f"{path}/messages?after={after}&limit=1", returns=PageOut)["messages"]
        except Refused as refused:
            if refused.status != 403:
                raise
            # This access key may not read messages, so assume the worst: the next message is old enough to be dropped.
            return after + 1
        is_old = page and parse_time(page[0]["timestamp"]).timestamp() <= time.time() - age_ms / 1000
        return page[0]["message_id"] if is_old else 0

    return asyncio.run(loss_by_settings(queue, queue["settings"] | changed, next_older, dead_letters_fit=letters_fit))


def messages(count: int) -> str:
    """Return a number of messages in words."""
    return counted(count, "message")
