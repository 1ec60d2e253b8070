"""The results of steps and groups, as the cluster stores them."""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from trimaran.client.base_client import BaseClient
from trimaran.client.errors import TaskFailed
from trimaran.tasks.handles import Clients
from trimaran.tasks.signals import TASK_PREFIX, TimeoutFunction
from trimaran.tasks.signature import NoResult, read_unknown
from trimaran.tasks.task import Task

RESULT_BYTES_MAX = 1024 * 1024
Tasks = Mapping[str, Task[Any, Any, Any]]
UnknownReader = Callable[[str, int], Any]
"""Decodes the note of a task that is not registered, given the number of groups around that result."""


class TaskRegistry(Clients, Protocol):
    """The part of `App` that handles need."""

    tasks: dict[str, Task[Any, Any, Any]]
    outbox: Any


def header_of(task: Task[Any, Any, Any]) -> str:
    """Return the first line of a stored result. It names the task whose return type decodes the rest."""
    return msgspec.json.encode(task.name).decode() + "\n"


async def fetch(client: BaseClient, path: str, tasks: Tasks, read_unknown: UnknownReader = read_unknown) -> Any:
    """Read all pages of a result, and decode it with its tasks' return types. Raises `NoResult` if there is none."""
    whole: list[Any] = []
    incomplete = [(whole, 1)]
    query: str | None = ""
    while query is not None:
        page = (await client.nodes.request("GET", path + query)).document
        for item in page["items"]:
            value = [] if "members" in item else _decode(item, tasks, read_unknown, len(incomplete) - 1)
            incomplete[-1][0].append(value)
            if "members" in item:
                incomplete.append((value, item["members"]))
            while incomplete and len(incomplete[-1][0]) == incomplete[-1][1]:
                incomplete.pop()
        query = f"?start={page['next']}" if "next" in page else None
    if not whole:
        raise NoResult("the step has no predecessor")
    return whole[0]


def _decode(item: dict[str, Any], tasks: Tasks, read_unknown: UnknownReader, depth: int) -> Any:
    if "failure" in item:
        return TaskFailed(item["failure"]["name"], item["failure"]["reason"])
    if "result" not in item:  # The step was acked, for example by middleware that skips it.
        return None
    if "signal" in item:
        task = tasks.get(TASK_PREFIX + item["signal"].partition(".")[0])
        if task is not None and isinstance(task.function, TimeoutFunction):
            return task.function.read_value(item["signal"], item["result"])
        return read_unknown(item["result"], depth)
    header, _, note = item["result"].partition("\n")
    try:
        name = msgspec.json.decode(header, type=str)
    except msgspec.DecodeError:
        raise NoResult("a step's result is not a task's: read it through the HTTP API") from None
    return tasks[name].signature.read_result(note) if name in tasks else read_unknown(note, depth)
