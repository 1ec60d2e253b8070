"""Exit codes, errors, common flags, and output for people and for programs."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Annotated, Any

from cyclopts import Parameter, Token

from trimaran.api.input.text import BYTE_ORDER_MARK
from trimaran.api.input.values import parse_duration_ms
from trimaran.storage.limits import FILTER_NESTING_MAX

DEFAULT_URL = "http://127.0.0.1:7700"
CA_VARIABLE = "TRIMARAN_CA"
"""Names the file of authorities for HTTPS; the flag `--ca` puts it there. See `trimaran.cli.terminal.authorities`."""

Url = Annotated[
    str,
    Parameter(env_var="TRIMARAN_URL", help="A node, or several, comma-separated: each is tried until one answers."),
]
Json = Annotated[bool, Parameter(name="--json", help="Print JSON, for programs.")]


def _read_duration(_: type, tokens: Sequence[Token]) -> int:
    return parse_duration_ms(tokens[0].value)


Duration = Annotated[int, Parameter(converter=_read_duration, metavar="DURATION")]
"""Milliseconds, given as 250ms, 30s, 5m, 1h30m or 7d. A number alone means seconds."""


class Exit(IntEnum):
    """Exit codes, for scripts."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    NOTHING_RECEIVED = 3
    UNAVAILABLE = 4
    INTERRUPTED = 130


class CommandError(Exception):
    """A command failed. The message says why in a line or two; `code` is the exit code."""

    code = Exit.FAILED


class UsageError(CommandError):
    """The command line is wrong; nothing was done."""

    code = Exit.USAGE


def say(text: str = "") -> None:
    """Print a line for whoever ran the command."""
    sys.stdout.write(f"{text}\n")


def complain(text: str) -> None:
    """Print a line beside the output: progress, warnings, errors."""
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


def say_json(value: Any) -> None:
    """Print one JSON document on one line. Characters are printed as they are, whatever the locale says.

    Those that would steer a terminal, or turn the direction of text, are escaped: to a program that is the same.
    """
    line = json.dumps(value, ensure_ascii=False, separators=(", ", ": "))
    if not line.isprintable():
        line = "".join(mark if mark.isprintable() else json.dumps(mark)[1:-1] for mark in line)
    try:
        say(line)
    except UnicodeEncodeError:
        say(json.dumps(value))


def say_table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, numbers: Sequence[str] = ()) -> None:
    """Print a table; the columns named in `numbers` are aligned to the right and their integers grouped."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column, justify="right" if column in numbers else "left", overflow="fold")
    for row in rows:
        # `escape`d by being no markup at all: a queue's content is not ours to interpret.
        table.add_row(*(_cell(value) for value in row))
    Console(markup=False, highlight=False).print(table)


def say_members(answer: dict[str, Any]) -> None:
    """Print a JSON object as a table: a row for each member, and for each member of an object in it."""
    rows = [
        (f"{name}.{inner}" if inner else name, ", ".join(map(str, item)) if isinstance(item, list) else item)
        for name, value in answer.items()
        for inner, item in (value.items() if isinstance(value, dict) else (("", value),))
    ]
    say_table(("what", "value"), rows)


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else printable(str(value))


def printable(text: str) -> str:
    """Escape all control characters except tab, so that `text` can neither control a terminal nor start a line."""
    return "".join(
        mark if mark.isprintable() or mark == "\t" else mark.encode("unicode_escape").decode() for mark in text
    )


def json_option(name: str, text: str) -> Any:
    """Decode an option's JSON. Raises `UsageError`."""
    try:
        return json.loads(text.removeprefix(BYTE_ORDER_MARK))
    except ValueError as error:
        raise UsageError(f"{name} is not JSON: {error}") from None
    except RecursionError:
        raise UsageError(f"{name} is nested too deeply: objects are nested at most {FILTER_NESTING_MAX} deep") from None
