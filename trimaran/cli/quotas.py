"""`trimaran quotas`: manages quotas."""

from __future__ import annotations

from typing import Annotated

from cyclopts import App, Parameter

from trimaran.api.input.values import parse_size
from trimaran.api.responses import QuotaOut, QuotaPutOut, QuotasOut
from trimaran.cli.terminal.client import Client, Connect, path_of
from trimaran.cli.terminal.output import as_usage_error, print_table
from trimaran.cli.terminal.runner import Result, runner

Pattern = Annotated[str, Parameter(help="A name pattern with * wildcards, or an access key's id.")]
_COLUMNS = ("queues", "topics", "schedules", "parties", "stored_bytes", "requests_per_s")

quotas = App(
    name="quotas",
    help="""Limit a tenant's resources. Without a subcommand, it lists the quotas and their usage.

    ```
    trimaran quotas set 'shop-*' --queues 100 --stored-bytes 10GiB --requests-per-s 2000
    trimaran quotas
    trimaran quotas delete 'shop-*'
    ```
    """,
)


@quotas.default
@quotas.command(name="list")
@runner
def list_(client: Client) -> Result:
    """List all quotas and their usage.

    ```
    trimaran quotas list
    ```
    """
    response = client.request("GET", "/v1/quotas", returns=QuotasOut)
    return Result(response, lambda: _print_quotas(response["quotas"]))


def _print_quotas(found: list[QuotaOut]) -> None:
    headings = ["registrations" if column == "parties" else column for column in _COLUMNS]
    rows = [[each["pattern"], *(_cell(each, column) for column in _COLUMNS)] for each in found]
    empty = "There are no quotas. Set one: trimaran quotas set 'shop-*' --queues 100"
    print_table(["pattern", *headings], rows, empty=empty)


def _cell(result: QuotaOut, column: str) -> str:
    limit = result["limits"].get(column)
    used = result["used"].get(column)
    if limit is None:
        return "" if used is None else f"{used:,}"
    return f"{limit:,}" if used is None else f"{used:,} of {limit:,}"


@quotas.command(name="set")
@runner
def set_(
    connect: Connect,
    pattern: Pattern,
    /,
    *,
    queues: Annotated[int, Parameter(help="Maximum number of queues.")] = 0,
    topics: Annotated[int, Parameter(help="Maximum number of topics.")] = 0,
    schedules: Annotated[int, Parameter(help="Maximum number of schedules.")] = 0,
    registrations: Annotated[int, Parameter(help="Maximum number of registered producers and consumers.")] = 0,
    stored_bytes: Annotated[str, Parameter(help="Maximum size of all messages, such as 10GiB.")] = "0",
    requests_per_s: Annotated[int, Parameter(help="Maximum requests per second, over all nodes.")] = 0,
) -> Result:
    """Create or replace a quota. Limits that you omit do not apply.

    ```
    trimaran quotas set 'shop-*' --queues 100 --stored-bytes 10GiB
    trimaran quotas set TRIABCDEFGHIJKLMNOPQ --requests-per-s 2000
    ```
    """
    with as_usage_error("--stored-bytes"):
        size = parse_size(stored_bytes)
    limits = (queues, topics, schedules, registrations, size, requests_per_s)
    response = connect().request(
        "PUT", path_of("quota", pattern), dict(zip(_COLUMNS, limits, strict=True)), returns=QuotaPutOut
    )
    return Result(response, f"{pattern} has a quota")


@quotas.command
@runner
def delete(client: Client, pattern: Pattern, /) -> Result:
    """Delete a quota.

    ```
    trimaran quotas delete 'shop-*'
    ```
    """
    client.request("DELETE", path_of("quota", pattern))
    return Result({"pattern": pattern, "deleted": True}, f"{pattern} has no quota")
