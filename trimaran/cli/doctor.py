"""`trimaran doctor`: lists problems and their remedies."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trimaran.api.responses import ProblemsOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.options import DEFAULT_URL, Json, Url
from trimaran.cli.terminal.output import Exit, print_json, print_line, printable

Strict = Annotated[bool, Parameter(help="Also exit with 1 for unfinished or lost work that may be intended.")]


def doctor(*, strict: Strict = False, url: Url = DEFAULT_URL, json: Json = False) -> int:
    """List problems of the cluster and its queues, most severe first, with remedies.

    ```
    trimaran doctor
    trimaran doctor --json | jq -r '.problems[].code'
    ```

    Exit code 1: there is a problem that is more severe than a note. Some count only with --strict.
    """
    response = Client(url).request("GET", "/v1/problems", returns=ProblemsOut)
    problems = response["problems"]
    if json:
        print_json(response)
    elif not problems:
        print_line("No problems found.")
    else:
        for problem in problems:
            since = f", since {problem['since']}" if "since" in problem else ""
            print_line(f"{problem['severity']}: {printable(problem['what'])}{since}")
            print_line(f"    {printable(problem['remedy'])}")
            if "command" in problem:
                print_line(f"    {printable(problem['command'])}")
        for code, count in response["more"].items():
            print_line(f"and {count:,} more: {code}")
    counted = [problem for problem in problems if strict or not problem.get("strict_only")]
    return Exit.FAILED if any(problem["severity"] != "note" for problem in counted) else Exit.DONE
