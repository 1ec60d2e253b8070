"""Adds two details to each message in an API response: the task that it calls, and whether it waits for a retry."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from aiohttp import web

from trimaran.api.gateway.submit import continue_local_read, submit
from trimaran.api.http.problem import Problem
from trimaran.api.management.calls import Call
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.block import StoredMessage
from trimaran.storage.operations.search import (
    Browsed,
    CountRetries,
    MessageSummary,
    RetryCount,
    SummarizeMessages,
    TaskSummary,
)
from trimaran.storage.queries.task_arguments import format_arguments
from trimaran.storage.queries.task_names import find_call
from trimaran.storage.rights import Right

SUMMARY_QUERIES_MAX = 20
"""The maximum number of queries that fetch the task summaries for one list of messages. Each query reads up to a
megabyte. Any messages that these queries do not cover are listed without a summary.
"""
COUNT_QUERIES_MAX = 4
"""The maximum number of queries for counting how many of a queue's messages wait for a retry. The limit is low, because
the console counts again each time that it refreshes a page.
"""

Summary = tuple[MessageSummary, TaskSummary]


def summaries_in(page: Browsed) -> Iterator[Summary]:
    """Yield each message of a listing with its `TaskSummary`."""
    return zip(page.messages, page.tasks, strict=True)


async def read_summaries(
    request: web.Request,
    queue: str,
    message_ids: list[int],
    *,
    is_local: bool = True,
    queries_max: int = SUMMARY_QUERIES_MAX,
) -> dict[int, Summary]:
    """Return the summaries of the messages with these `message_ids`, by id.

    The result is incomplete if a query fails, or if more than `queries_max` queries would be needed.

    The caller must have checked that the request's access key may read the queue.
    """
    found: dict[int, Summary] = {}
    # After an error, the caller can still list its messages without the summaries.
    with suppress(ClusterError, Problem):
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


async def tasks_of(call: Call, source: str, queue: str, message_ids: list[int]) -> dict[int, str]:
    """Return the task that each message calls, or "", by id. They were sent to `source`, and are now in `queue`.

    A key that may only send to `source` gets the names too, so that a producer can tell its jobs apart. The query
    therefore bypasses the check of rights. It omits the last messages if the bodies are large.
    """
    if not message_ids or not (call.grant.may(Right.SEND, source) or call.grant.may(Right.READ, source)):
        return {}
    ask = call.router.read_local if call.is_local else call.router.submit
    page = (await ask(SummarizeMessages(queue, message_ids), timeout_ms=call.timeout_ms)).outcome
    return {each.info.message_id: task.name for each, task in summaries_in(page)} if isinstance(page, Browsed) else {}


async def add_tasks(
    call: Call, queue: str, messages: Sequence[dict[str, Any]], bodies: Sequence[StoredMessage]
) -> None:
    """Add each message's task and arguments to its response object. `bodies` has the stored form of each message.

    A message that waits for a retry also gets `retrying` and its last error.
    """
    for message, stored in zip(messages, bodies, strict=True):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        if (task := find_call(stored.body)) is not None:
            message["task"] = task.name
            message["task_arguments"] = format_arguments(task)
    delayed = {message["message_id"]: message for message in messages if message["state"] == "delayed"}
    summaries = await read_summaries(
        call.request, queue, list(delayed), is_local=call.is_local, queries_max=len(delayed)
    )
    for message_id, summary in summaries.items():
        add_retry(delayed[message_id], summary)


def add_retry(message: dict[str, Any], summary: Summary) -> None:
    """Add `retrying` and the last error to the response object of a message, if it waits for a retry."""
    found, task = summary
    if task.is_retrying:
        message["retrying"] = True
        if found.last_error:
            message["last_error"] = found.last_error


async def count_retries(request: web.Request, queue: str) -> RetryCount:
    """Count a queue's messages that wait for a retry.

    If the counting stopped early, the result's field `resume` is set, and the count is only a lower bound.
    """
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
