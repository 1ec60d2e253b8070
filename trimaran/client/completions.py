"""Reads the current or final states of a queue's messages, many in one request."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any
from urllib.parse import quote, urlencode

from trimaran.client.errors import NOT_UPGRADED, AccessDenied, APIError, NotFound
from trimaran.client.nodes import Nodes

MESSAGES_MAX = 100
"""The most messages that one request may name."""
LOOKUPS_MAX = 16
"""The most requests that replace one such request until the cluster's upgrade is finished."""

type Completion = dict[str, Any]
"""A message's state, as the route `await` returns it."""


def has_ended(found: Completion) -> bool:
    """Whether a message has left its queue, or is a dead letter."""
    return found["state"] in ("gone", "dead")


async def read_completion(nodes: Nodes, queue: str, message: int | str, wait_s: float = 0) -> Completion:
    """Return the state of the message with this id or key, after waiting up to `wait_s` for it to end."""
    query = urlencode({"key" if isinstance(message, str) else "message_id": message, "wait_ms": round(1000 * wait_s)})
    found: Completion = (await nodes.request("GET", f"{_path(queue)}?{query}")).document
    return found


async def read_completions(
    nodes: Nodes, queue: str, messages: Sequence[int] | Sequence[str], wait_s: float = 0, *, with_tasks: bool = False
) -> list[Completion | None]:
    """Return the states of one or more of the first messages, after waiting up to `wait_s` for the first to end.

    None stands for a message that `read_completion` would refuse. A state may lack its task despite `with_tasks`.
    """
    if len(messages) > 1:
        params = {"keys" if isinstance(messages[0], str) else "message_ids": messages[:MESSAGES_MAX]}
        options = {"wait_ms": round(1000 * wait_s), "with_tasks": with_tasks}
        try:
            response = await nodes.request("POST", _path(queue), params | options, deduplicate=False)
            return list(response.document["messages"])
        except APIError as rejection:
            if rejection.error_type not in NOT_UPGRADED:
                raise

    async def read(message: int | str, wait_s: float = 0) -> Completion | None:
        with suppress(NotFound, AccessDenied):
            return await read_completion(nodes, queue, message, wait_s)
        return None

    return await asyncio.gather(read(messages[0], wait_s), *map(read, messages[1:LOOKUPS_MAX]))


def _path(queue: str) -> str:
    return f"/v1/queues/{quote(queue, safe='')}/await"


class ReadAhead:
    """Reads the states of a list of messages. For a caller that goes through them in order, one request serves many.

    A state is kept only if the message has ended and `keeps` accepts it, and only until it has been returned once. The
    size of a request follows the number of states that the previous one has served, so that few are read in vain.

    Args:
        queue: The name of the messages' queue.
        ids: The messages, in the order in which the caller is expected to ask for them.
        keeps: Whether the state of a message that has ended may be returned later.
        is_eager: Whether the caller is certain to ask for all messages.
    """

    def __init__(
        self, queue: str, ids: Iterable[int], keeps: Callable[[Completion], bool] = has_ended, *, is_eager: bool = False
    ) -> None:
        self._queue = queue
        self._ids = list(dict.fromkeys(ids))
        self._positions = {message_id: position for position, message_id in enumerate(self._ids)}
        self._keeps = keeps
        self._kept: dict[tuple[Nodes, int], Completion] = {}
        """By connection too, because an application can switch to another cluster or access key."""
        self._next = 0 if is_eager else -1
        self._served = MESSAGES_MAX if is_eager else 0

    def peek(self, nodes: Nodes, message_id: int) -> Completion:
        """Return the state that `read` would return without a request, or an empty dictionary."""
        return self._kept.get((nodes, message_id), {})

    async def read(self, nodes: Nodes, message_id: int, wait_s: float) -> Completion:
        """Like `read_completion`, for one of the messages."""
        position = self._positions[message_id]
        found = self._kept.pop((nodes, message_id), None)
        if found is None and position == self._next:
            ids = self._ids[position : position + min(2 * self._served, MESSAGES_MAX)]
            self._served = 0
            found, *later = await read_completions(nodes, self._queue, ids or [message_id], wait_s)
            ended = takewhile(lambda each: each is None or has_ended(each), later)
            self._kept = {(nodes, each["message_id"]): each for each in ended if each and self._keeps(each)}
        found = found or await read_completion(nodes, self._queue, message_id, wait_s)
        if has_ended(found):
            self._next = position + 1
            self._served += 1
        return found
