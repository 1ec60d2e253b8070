"""`trimaran find`: searches for queues, messages, producers and consumers."""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import urlencode

from cyclopts import Parameter

from trimaran.api.responses import FoundMessageOut, SearchOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.options import DEFAULT_URL, Json, Url
from trimaran.cli.terminal.output import Exit, print_json, print_line, print_table, printable

MATCHES_MAX = 100
"""A content search stops after this many matches, since a common word could match the whole queue."""


def find(
    text: Annotated[
        str, Parameter(help="A message's id, key or webhook id, QUEUE/ID, a consumer, or part of a queue's name.")
    ],
    /,
    *,
    queue: Annotated[str | None, Parameter(help="Search bodies, keys and attributes in this queue instead.")] = None,
    after: Annotated[int, Parameter(help="With --queue: only messages with higher ids.")] = 0,
    url: Url = DEFAULT_URL,
    json: Json = False,
) -> int:
    """Search all queues for a message, a queue, a producer or a consumer.

    ```
    trimaran find order-7
    trimaran find ada@example.org --queue mails
    trimaran find worker-1 --json | jq -r '.messages[].message_id'
    ```

    Exit code 1: nothing was found.
    """
    if queue is not None:
        return _find_content(Client(url), queue, text, after, json=json)
    found = Client(url).request("GET", f"/v1/search?{urlencode({'text': text})}", returns=SearchOut)
    if json:
        print_json(found)
    elif not any(found.values()):
        print_line(f"no match for {printable(text)}")
    else:
        if found["messages"]:
            columns: Final = ("queue", "message_id", "state", "by", "timestamp")
            rows = ([each[column] for column in columns] for each in found["messages"])
            print_table(columns, rows, numbers=("message_id",))
        for kind in ("queues", "producers", "consumers"):
            if found[kind]:
                print_line(f"{kind}: {', '.join(map(printable, found[kind]))}")
    return Exit.DONE if any(found.values()) else Exit.FAILED


def _find_content(client: Client, queue: str, text: str, after: int, *, json: bool) -> int:
    messages: list[FoundMessageOut] = []
    while True:
        params = {"text": text, "queue": queue, "after": after}
        found = client.request("GET", f"/v1/search?{urlencode(params)}", returns=SearchOut)
        messages += found["messages"]
        if "after" not in found or len(messages) >= MATCHES_MAX:
            break
        after = found["after"]
    if json:
        print_json(found | {"messages": messages})
    elif messages:
        rows = ((each["message_id"], each["state"], printable(each["excerpt"])) for each in messages)
        print_table(("message_id", "state", "excerpt"), rows, numbers=("message_id",))
        if "after" in found:
            print_line(f"there may be more: --after {found['after']}")
    else:
        print_line(f"no message in {queue} contains {printable(text)}")
    return Exit.DONE if messages else Exit.FAILED
