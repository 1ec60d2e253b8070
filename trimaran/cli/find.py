"""`trimaran find`: searches for queues, messages, producers and consumers."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlencode

from cyclopts import Parameter

from trimaran.api.responses import FoundMessageOut, SearchOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.messages import describe_call
from trimaran.cli.terminal.output import TSV, Exit, print_line, print_table, printable
from trimaran.cli.terminal.runner import Result, runner

MATCHES_MAX = 100
"""A content search stops after this many matches, since a common word could match the whole queue."""
_CONTENT_COLUMNS = ["message_id", "state", "excerpt"]


@runner
def find(
    client: Client,
    text: Annotated[
        str, Parameter(help="A message's id, key or webhook id, QUEUE/ID, a consumer, or part of a queue's name.")
    ],
    /,
    *,
    queue: Annotated[str | None, Parameter(help="Search bodies, keys and attributes in this queue instead.")] = None,
    after: Annotated[int, Parameter(help="With --queue: only messages with higher ids.")] = 0,
) -> Result:
    """Search all queues for a message, a queue, a producer or a consumer.

    ```
    trimaran find order-7
    trimaran find ada@example.org --queue mails
    trimaran find worker-1 --json | jq -r '.messages[].message_id'
    ```

    Exit code 1: nothing was found.
    """
    if queue is not None:
        return _find_content(client, queue, text, after)
    found = client.request("GET", f"/v1/search?{urlencode({'text': text})}", returns=SearchOut)
    if not any(found.values()):
        return Result(found, f"no match for {printable(text)}", code=Exit.FAILED)
    return Result(found, lambda: _print_matches(found))


def _print_matches(found: SearchOut) -> None:
    if found["messages"]:
        _print_messages(found["messages"], ["queue", "message_id", "state", "by", "timestamp"])
    for kind in ("queues", "producers", "consumers"):
        if found[kind]:
            print_line(f"{kind}: {', '.join(map(printable, found[kind]))}")


def _print_messages(messages: list[FoundMessageOut], columns: list[str]) -> None:
    """Print messages as a table.

    If any message belongs to a task, an extra first column shows the task's name and arguments. With --tsv, that column
    is not added, because scripts rely on the positions of the columns.
    """
    if not TSV.get() and any("task" in each for each in messages):
        columns = ["task", *columns]
    rows = ({**each, "task": describe_call(each)} for each in messages)
    print_table(columns, ([row[column] for column in columns] for row in rows), numbers=("message_id",))


def _find_content(client: Client, queue: str, text: str, after: int) -> Result:
    messages: list[FoundMessageOut] = []
    while True:
        params = {"text": text, "queue": queue, "after": after}
        found = client.request("GET", f"/v1/search?{urlencode(params)}", returns=SearchOut)
        messages += found["messages"]
        if "after" not in found or len(messages) >= MATCHES_MAX:
            break
        after = found["after"]
    document = found | {"messages": messages}
    if not messages:
        return Result(document, f"no message in {queue} contains {printable(text)}", code=Exit.FAILED)

    def print_text() -> None:
        _print_messages([each | {"excerpt": printable(each["excerpt"])} for each in messages], _CONTENT_COLUMNS)
        if "after" in found:
            print_line(f"there may be more: --after {found['after']}")

    return Result(document, print_text)
