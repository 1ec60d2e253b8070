"""The options that many commands take."""

from collections.abc import Iterable, Sequence
from typing import Annotated

from cyclopts import Parameter, Token

from trimaran.cli.terminal import DEFAULT_URL as DEFAULT_URL
from trimaran.cli.terminal.output import UsageError, printable
from trimaran.common.durations import format_duration, parse_duration_ms

Url = Annotated[
    str,
    Parameter(env_var="TRIMARAN_URL", help="URLs of one or more nodes, comma-separated. They are tried in turn."),
]
Json = Annotated[bool, Parameter(name="--json", help="Print JSON.")]


def _read_duration(_: type, tokens: Sequence[Token]) -> int:
    return parse_duration_ms(tokens[0].value)


def _show_duration(default_ms: int | None) -> str | None:
    if default_ms is None:
        return None
    return format_duration(default_ms) if default_ms else "0"


Duration = Annotated[int, Parameter(converter=_read_duration, metavar="DURATION", show_default=_show_duration)]
"""An option that the user writes as 250ms, 30s, 1h30m, 7d or a number of seconds. The command gets milliseconds."""


def one_value_each[T](pairs: Iterable[tuple[str, T]]) -> dict[str, T]:
    """Collect the NAME=VALUE pairs of a command line. Raises `UsageError` if a name has two different values."""
    values: dict[str, T] = {}
    for name, value in pairs:
        if values.setdefault(name, value) != value:
            raise UsageError(f"{printable(name)} is given twice, with different values: give only one")
    return values
