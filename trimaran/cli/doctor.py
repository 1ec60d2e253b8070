"""`trimaran doctor`: lists problems and their remedies."""

from __future__ import annotations

from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import DEFAULT_URL, Exit, Json, Url, printable, say, say_json


def doctor(*, url: Url = DEFAULT_URL, json: Json = False) -> int:
    """List problems of the cluster and its queues, most severe first, with remedies.

    ```
    trimaran doctor
    trimaran doctor --json | jq -r '.problems[].code'
    ```

    Exit code 1: there is a problem that is more severe than a note.
    """
    answer = Client(url).request("GET", "/v1/problems")
    problems = answer["problems"]
    if json:
        say_json(answer)
    elif not problems:
        say("No problems found.")
    else:
        for problem in problems:
            since = f", since {problem['since']}" if "since" in problem else ""
            say(f"{problem['severity']}: {printable(problem['what'])}{since}")
            say(f"    {printable(problem['remedy'])}")
            if "command" in problem:
                say(f"    {printable(problem['command'])}")
        for code, count in answer["more"].items():
            say(f"and {count:,} more: {code}")
    return Exit.FAILED if any(problem["severity"] != "note" for problem in problems) else Exit.DONE
