"""`trimaran scrub`: verifies all stored data, and reports damage."""

from __future__ import annotations

import time
from typing import Annotated, Any

from cyclopts import Parameter

from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import (
    DEFAULT_URL,
    CommandError,
    Exit,
    Json,
    Url,
    print_json,
    print_stderr,
    print_table,
)

POLL_S = 0.2
PROGRESS_S = 2.0
"""Interval between progress lines."""


def scrub(
    *,
    timeout_s: Annotated[int, Parameter(help="Seconds to wait. The scrub continues after a timeout.")] = 3600,
    url: Url = DEFAULT_URL,
    json: Json = False,
) -> int:
    """Verify all stored data on every node, compare the nodes, and wait for the result.

    Nodes also do this automatically, every --scrub-interval-ms. A node that finds damage repairs it from the others.

    ```
    trimaran scrub
    trimaran scrub --json | jq '.nodes[].scrub'
    ```

    Exit code 1: damage is not repaired yet, or a node is unreachable.
    """
    client = Client(url)
    damages = _damages(client.request("GET", "/v1/cluster"))
    requested_ms = client.request("POST", "/v1/cluster/scrub")["asked_ms"]
    response = _wait(client, requested_ms, damages, timeout_s)
    nodes = {node["name"]: node["scrub"] or {} for node in response["nodes"]}
    if json:
        print_json(response)
    else:
        columns = ("passes", "bytes", "damages", "repairs")
        rows = ([name, *(scrub.get(column) for column in columns)] for name, scrub in nodes.items())
        print_table(("node", *columns), rows, numbers=columns)
    found = {cause for scrub in nodes.values() for cause in _trouble(scrub)}
    found |= {
        f"{node['name']} is unreachable, and was not verified" for node in response["nodes"] if not node["reachable"]
    }
    for cause in sorted(found):
        print_stderr(f"trimaran: {cause}")
    return Exit.FAILED if found else Exit.DONE


def _trouble(scrub: dict[str, Any]) -> list[str]:
    found = [f"{name} is damaged: {cause}" for name, cause in scrub.get("ailing", {}).items()]
    if scrub.get("disagreement") is not None:
        found.append(f"{scrub['disagreement']}. To resolve it: trimaran cluster resync")
    return found


def _damages(response: dict[str, Any]) -> dict[str, int]:
    """Return how often each node has found damage."""
    return {node["name"]: node["scrub"]["damages"] for node in response["nodes"] if node["scrub"]}


def _has_finished(node: dict[str, Any], requested_ms: int, damages: dict[str, int]) -> bool:
    """Whether a node has finished a scrub that began after `requested_ms`, or has found new damage, which starts a
    repair.
    """
    scrub = node["scrub"]
    if scrub is None:
        return False
    return bool(scrub["began_ms"] >= requested_ms or scrub["damages"] > damages.get(node["name"], 0))


def _wait(client: Client, requested_ms: int, damages: dict[str, int], timeout_s: int) -> dict[str, Any]:
    """Poll until every reachable node has finished."""
    begun_s = reported_s = time.monotonic()
    while True:
        response: dict[str, Any] = client.request("GET", "/v1/cluster")
        nodes = [node for node in response["nodes"] if node["reachable"]]
        waiting = [node["name"] for node in nodes if not _has_finished(node, requested_ms, damages)]
        if not waiting:
            return response
        now_s = time.monotonic()
        if now_s - begun_s > timeout_s:
            raise CommandError(f"{', '.join(waiting)} did not finish within {timeout_s} s")
        if now_s - reported_s > PROGRESS_S:
            reported_s = now_s
            print_stderr(f"verifying {', '.join(waiting)}, for {now_s - begun_s:.0f} s")
        time.sleep(POLL_S)
