"""`trimaran doctor`: lists problems and their remedies."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trimaran.api.responses import ProblemsOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import Exit, print_line, printable
from trimaran.cli.terminal.runner import Result, runner

Strict = Annotated[bool, Parameter(help="Also exit with 1 for unfinished or lost work that may be intended.")]


@runner
def doctor(client: Client, *, strict: Strict = False) -> Result:
    """List problems of the cluster and its queues, most severe first, with remedies.

    ```
    trimaran doctor
    trimaran doctor --json | jq -r '.problems[].code'
    ```

    The exit code is 1 if any problem has a higher severity than "note". Some warnings, such as an old lease or an
    overdue message, report a situation that may be intended. These warnings cause exit code 1 only with --strict.
    """
    response = client.request("GET", "/v1/problems", returns=ProblemsOut)
    counted = [problem for problem in response["problems"] if strict or not problem.get("strict_only")]
    has_failed = any(problem["severity"] != "note" for problem in counted)
    return Result(response, lambda: _print_problems(response), code=Exit.FAILED if has_failed else Exit.DONE)


def _print_problems(response: ProblemsOut) -> None:
    if not response["problems"]:
        print_line("No problems found.")
        return
    for problem in response["problems"]:
        since = f", since {problem['since']}" if "since" in problem else ""
        print_line(f"{problem['severity']}: {printable(problem['what'])}{since}")
        print_line(f"    {printable(problem['remedy'])}")
        if "command" in problem:
            print_line(f"    {printable(problem['command'])}")
    for code, count in response["more"].items():
        print_line(f"and {count:,} more: {code}")
