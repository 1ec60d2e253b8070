"""`trimaran find`: searches for queues, messages, workflows, producers and consumers."""

from collections.abc import Iterator
from typing import Annotated
from urllib.parse import urlencode

from cyclopts import Parameter

from trimaran.api.responses import FoundMessageOut, SearchOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.listing import Max, print_json_listing, print_tables, up_to
from trimaran.cli.terminal.messages import describe_call
from trimaran.cli.terminal.output import TSV, Exit, UsageError, print_line, print_table, printable
from trimaran.cli.terminal.runner import Result, runner
from trimaran.cli.terminal.streams import has_reader
from trimaran.cli.workflows import print_workflows

_RESULTS_MAX = 100
"""A search in all queues returns at most this many results of each kind."""
_CONTENT_COLUMNS = ["message_id", "state", "excerpt"]


@runner
def find(
    client: Client,
    text: Annotated[
        str,
        Parameter(
            help="A message's id, key or webhook id, QUEUE/ID, a workflow's id, a consumer, or part of a queue's name."
        ),
    ],
    /,
    *,
    queue: Annotated[str | None, Parameter(help="Search bodies, keys and attributes in this queue instead.")] = None,
    after: Annotated[int, Parameter(help="With --queue: only messages with higher ids.")] = 0,
    max_: Max = None,
    json: bool,
) -> Result | Exit:
    """Search all queues for a message, a workflow, a queue, a producer or a consumer.

    ```
    trimaran find order-7
    trimaran find ada@example.org --queue mails
    trimaran find worker-1 --json | jq -r '.messages[].message_id'
    ```

    Exit code 1: nothing was found.
    """
    if queue is not None:
        return _find_content(client, queue, text, after, max_, json=json)
    if after or max_ is not None:
        raise UsageError("--after and --max need --queue")
    found = client.request("GET", f"/v1/search?{urlencode({'text': text})}", returns=SearchOut)
    if not any(found.values()):
        return Result(found, f"no match for {printable(text)}", code=Exit.FAILED)
    full = [kind for kind in ("messages", "queues", "producers", "consumers") if len(found[kind]) >= _RESULTS_MAX]
    warnings = [f"There may be more {kind}: search for a longer text, or list them." for kind in full]
    return Result(found, lambda: _print_matches(found), warnings)


def _print_matches(found: SearchOut) -> None:
    if found["messages"]:
        _print_messages(found["messages"], ["queue", "message_id", "state", "by", "timestamp"])
    if "workflows" in found:
        print_workflows(found["workflows"])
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


def _find_content(client: Client, queue: str, text: str, after: int, count: int | None, *, json: bool) -> Exit:
    others: dict[str, object] = {"queues": [], "producers": [], "consumers": []}

    def advice(last: FoundMessageOut) -> str:
        others["after"] = last["message_id"]
        return f"raise --max, or continue with --after {last['message_id']}"

    messages = up_to(_search_queue(client, queue, text, after), count, advice)
    if json:
        found = print_json_listing("messages", messages, others)
    else:
        shown = (each | {"excerpt": printable(each["excerpt"])} for each in messages)
        found = print_tables(shown, lambda rows: _print_messages(rows, _CONTENT_COLUMNS))
        if not found:
            print_line(f"no message in {queue} contains {printable(text)}")
    return Exit.DONE if found else Exit.FAILED


def _search_queue(client: Client, queue: str, text: str, after: int) -> Iterator[FoundMessageOut]:
    while has_reader():
        params = {"text": text, "queue": queue, "after": after}
        found = client.request("GET", f"/v1/search?{urlencode(params)}", returns=SearchOut)
        yield from found["messages"]
        if "after" not in found:
            return
        after = found["after"]
