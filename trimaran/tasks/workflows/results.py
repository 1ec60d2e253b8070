"""The results of steps and groups, as the cluster stores them."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from trimaran.client.base_client import BaseClient
from trimaran.client.errors import TaskFailed
from trimaran.tasks.jobs import Clients
from trimaran.tasks.signature import NoResult
from trimaran.tasks.task import Task
from trimaran.tasks.workflows.notes import Tasks, member_hint, read_result

RESULT_BYTES_MAX = 1024 * 1024


class TaskRegistry(Clients, Protocol):
    """The part of `App` that handles need."""

    tasks: dict[str, Task[Any, Any, Any]]


def header_of(task: Task[Any, Any, Any]) -> str:
    """Return the first line of a stored result. It names the task whose return type decodes the rest."""
    return msgspec.json.encode(task.name).decode() + "\n"


async def fetch(client: BaseClient, path: str, tasks: Tasks, hint: Any = Any) -> Any:
    """Read and decode all pages of a result. `read_result` describes `hint` and the errors."""
    whole: list[Any] = []
    incomplete = [(whole, 1, hint)]
    query: str | None = ""
    while query is not None:
        page = (await client.nodes.request("GET", path + query)).document
        for item in page["items"]:
            members, _, outer_hint = incomplete[-1]
            hint = outer_hint if members is whole else member_hint(outer_hint, len(members))
            value = [] if "members" in item else _decode(item, tasks, hint)
            members.append(value)
            if "members" in item:
                incomplete.append((value, item["members"], hint))
            while incomplete and len(incomplete[-1][0]) == incomplete[-1][1]:
                incomplete.pop()
        query = f"?start={page['next']}" if "next" in page else None
    if not whole:
        raise NoResult("the step has no predecessor")
    return whole[0]


def _decode(item: dict[str, Any], tasks: Tasks, hint: Any) -> Any:
    if "failure" in item:
        return TaskFailed(item["failure"]["name"], item["failure"]["reason"])
    if "result" not in item:
        raise NoResult("a step was acked without a result, or its result is no longer stored")
    header, _, note = item["result"].partition("\n")
    return read_result(tasks, msgspec.json.decode(header, type=str), note, hint)
