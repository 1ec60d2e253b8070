"""`trimaran audit`: shows the audit log."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter, validators

from trimaran.api.responses import AuditedChangeOut, AuditOut, DetailOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.options import DEFAULT_URL, Json, Url
from trimaran.cli.terminal.output import print_json, print_stderr, print_table


def audit(
    *,
    max_: Annotated[
        int, Parameter(name=["--max", "-n"], validator=validators.Number(gte=1, lte=1000), help="Maximum entries.")
    ] = 50,
    url: Url = DEFAULT_URL,
    json: Json = False,
) -> None:
    """Show the audit log: administrative changes and rejected attempts, newest first.

    Each node logs the requests that it served, and all reachable nodes are queried. Message traffic is not logged.

    ```
    trimaran audit
    trimaran audit --json | jq '.changes[] | select(.refusal != "")'
    ```
    """
    response = Client(url).request("GET", f"/v1/audit?limit={max_}", returns=AuditOut)
    if json:
        print_json(response)
    else:
        empty = "The audit log is empty."
        print_table(
            ("time", "access key", "source", "action", "result", "details"), map(_row, response["changes"]), empty=empty
        )
    for name in response["silent"]:
        print_stderr(f"trimaran: {name} did not respond, so its entries are missing")


def _row(change: AuditedChangeOut) -> list[str]:
    times = f", {change['times']:,} times" if change["times"] > 1 else ""
    when = change["timestamp"][:19].replace("T", " ")
    where = f"{change['address']} at {change['node']}"
    key = f"{change['key']} ({change['key_note']})" if change.get("key_note") else change["key"] or "-"
    if change.get("holder"):
        key = f"{change['holder']} with {key}"
    details = "; ".join(map(_detail, change.get("details", ())))
    return [when, key, where, f"{change['what']} {change['on']}{times}", change["refusal"] or "done", details]


def _detail(detail: DetailOut) -> str:
    name = detail["name"]
    old = detail["old"]
    new = detail["new"]
    if new is None:
        return f"{name} was {old}"
    return f"{name}={new}" if old is None else f"{name}: {old or 'none'} -> {new or 'none'}"
