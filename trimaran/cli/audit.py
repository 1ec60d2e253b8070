"""`trimaran audit`: shows the audit log."""

from __future__ import annotations

from typing import Annotated, Literal
from urllib.parse import urlencode

from cyclopts import Parameter, validators

from trimaran.api.responses import AuditedChangeOut, AuditOut, DetailOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import print_table
from trimaran.cli.terminal.runner import Result, runner

PAGE_MAX = 1000


@runner
def audit(
    client: Client,
    *,
    max_: Annotated[
        int, Parameter(name=["--max", "-n"], validator=validators.Number(gte=1), help="Maximum entries.")
    ] = 50,
    contains: Annotated[str | None, Parameter(help="Only entries with this text in any field.")] = None,
    key: Annotated[str | None, Parameter(help="Only entries with this text in the key's id, note or holder.")] = None,
    action: Annotated[str | None, Parameter(help="Only entries with this text in the action.")] = None,
    resource: Annotated[str | None, Parameter(help="Only entries with this text in the resource's name.")] = None,
    outcome: Annotated[
        Literal["done", "refused", "unknown"] | None, Parameter(help="Only entries with this result.")
    ] = None,
) -> Result:
    """Show the audit log: administrative changes, and requests denied for lack of a right. Newest first.

    Each node logs only the requests that it served, so this command merges the logs of all reachable nodes. Sending
    and receiving messages is not logged.

    ```
    trimaran audit
    trimaran audit --action purge --resource orders
    trimaran audit --outcome refused --json
    ```
    """
    given = {"contains": contains, "key": key, "action": action, "resource": resource, "outcome": outcome}
    filters = {name: text for name, text in given.items() if text}
    response = _read_entries(client, filters, max_)
    warnings = [f"trimaran: {name} did not respond, so its entries are missing" for name in response["silent"]]
    columns = ("time", "access key", "source", "action", "result", "details")
    empty = "No entry matches." if filters else "The audit log is empty."
    return Result(response, lambda: print_table(columns, map(_row, response["changes"]), empty=empty), warnings)


def _read_entries(client: Client, filters: dict[str, str], count: int) -> AuditOut:
    """Return the newest `count` entries that match `filters`, merged from as many pages as necessary."""
    changes: list[AuditedChangeOut] = []
    silent: set[str] = set()
    start: dict[str, str] = {}
    while True:
        query = urlencode({"limit": min(count - len(changes), PAGE_MAX), **filters, **start})
        page = client.request("GET", f"/v1/audit?{query}", returns=AuditOut)
        changes += page["changes"]
        silent.update(page["silent"])
        if "next" not in page or len(changes) >= count:
            page["changes"] = changes
            page["silent"] = sorted(silent)
            return page
        start = {"start": page["next"]}


def _row(change: AuditedChangeOut) -> list[str]:
    times = f", {change['times']:,} times" if change["times"] > 1 else ""
    when = change["timestamp"][:19].replace("T", " ")
    where = f"{change['address']} at {change['node']}"
    key = f"{change['key']} ({change['key_note']})" if change["key_note"] else change["key"] or "-"
    if change["holder"]:
        key = f"{change['holder']} with {key}"
    details = "; ".join(map(_detail, change["details"]))
    result = change["refusal"] or change["outcome"]
    return [when, key, where, f"{change['what']} {change['on']}{times}", result, details]


def _detail(detail: DetailOut) -> str:
    name = detail["name"]
    old = detail["old"]
    new = detail["new"]
    if new is None:
        return f"{name} was {old}"
    return f"{name}={new}" if old is None else f"{name}: {old or 'none'} -> {new or 'none'}"
