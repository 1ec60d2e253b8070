"""Adds tasks and retries to the messages in responses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any

from aiohttp import web

from trimaran.api.gateway.submit import continue_local_read, router_of, submit
from trimaran.api.http.problem import Problem
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.block import StoredMessage
from trimaran.storage.levels import TASK_LISTS_LEVEL
from trimaran.storage.operations.search import (
    Browsed,
    BrowsedWithTasks,
    CountRetries,
    MessageSummary,
    RetryCount,
    SummarizeMessages,
    TaskSummary,
)
from trimaran.storage.queries.task_arguments import format_arguments
from trimaran.storage.queries.task_names import find_call

SUMMARY_QUERIES_MAX = 20
"""The most queries for the summaries of one list. Each reads up to a megabyte, and later messages get no summary."""
COUNT_QUERIES_MAX = 4
"""The most scans for a count of retries, which a page repeats with each update."""

Summary = tuple[MessageSummary, TaskSummary]


def has_task_lists(request: web.Request, queue: str) -> bool:
    """Whether the queue's shard finds tasks and retries in any state."""
    return router_of(request).level_for(queue) >= TASK_LISTS_LEVEL


def summaries_in(page: Browsed) -> Iterator[Summary]:
    """Yield the messages of a listing with their tasks, which are empty during an upgrade."""
    tasks = page.tasks if isinstance(page, BrowsedWithTasks) else repeat(TaskSummary())
    return zip(page.messages, tasks, strict=False)


async def read_summaries(
    request: web.Request,
    queue: str,
    message_ids: list[int],
    *,
    is_local: bool = True,
    queries_max: int = SUMMARY_QUERIES_MAX,
) -> dict[int, Summary]:
    """Return summaries by id, as far as they are available. The caller has checked that the key may read the queue."""
    found: dict[int, Summary] = {}
    if not (message_ids and has_task_lists(request, queue)):
        return found
    with suppress(ClusterError, Problem):  # the list is useful without them
        for _ in range(queries_max):
            if not message_ids:
                break
            wanted = SummarizeMessages(queue, message_ids[: SummarizeMessages.IDS_MAX])
            reply = await (
                continue_local_read(request, wanted) if is_local else submit(request, wanted, is_counted=True)
            )
            if not isinstance(page := reply.outcome, Browsed):
                break
            found |= {message.info.message_id: (message, task) for message, task in summaries_in(page)}
            message_ids = message_ids[page.total if page.resume is None else page.resume[1] :]
    return found


async def add_tasks(
    request: web.Request, queue: str, messages: Sequence[dict[str, Any]], bodies: Sequence[StoredMessage]
) -> None:
    """Add the task of each whole message, and the last error of each one that waits for a retry."""
    for message, stored in zip(messages, bodies, strict=True):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        if (call := find_call(stored.body)) is not None:
            message["task"] = call.name
            message["task_arguments"] = format_arguments(call)
    delayed = {message["message_id"]: message for message in messages if message["state"] == "delayed"}
    is_local = request.query.get("consistency") == "local"
    summaries = await read_summaries(request, queue, list(delayed), is_local=is_local, queries_max=len(delayed))
    for message_id, (summary, task) in summaries.items():
        if task.is_retrying:
            delayed[message_id]["retrying"] = True
            if summary.last_error:
                delayed[message_id]["last_error"] = summary.last_error


async def count_retries(request: web.Request, queue: str) -> RetryCount:
    """Count the retries among the delayed messages that are due first. The count is partial if `resume` is set."""
    total = RetryCount(0, (0, 0))
    with suppress(ClusterError):
        for _ in range(COUNT_QUERIES_MAX):
            if total.resume is None:
                break
            found = (await continue_local_read(request, CountRetries(queue, *total.resume))).outcome
            if not isinstance(found, RetryCount):
                break
            total = RetryCount(total.count + found.count, found.resume)
    return total
