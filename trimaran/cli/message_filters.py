"""The flags of `trimaran message` that select messages, and the retry or deletion of all messages that match."""

import sys
from collections import Counter
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from trimaran.api.responses import MatchingOut, QueueOut
from trimaran.cli.terminal.client import Client, path_of
from trimaran.cli.terminal.output import CommandError, Exit, UsageError, print_line, print_stderr, printable
from trimaran.cli.terminal.progress import Progress
from trimaran.cli.terminal.prompt import confirm
from trimaran.cli.terminal.runner import Result

State = Annotated[
    Literal["all", "ready", "leased", "delayed", "retrying", "scheduled", "dead"] | None,
    Parameter(help="Only this state. A delayed message is retrying after a failure, and otherwise scheduled."),
]
Task = Annotated[str | None, Parameter(help="Only messages of the task with this name.")]
Group = Annotated[str | None, Parameter(help="Only messages of this group, such as a tenant.")]
Source = Annotated[str | None, Parameter(help="Only dead letters from this queue.")]
DryRun = Annotated[bool, Parameter(help="Count the selected messages, and change nothing.")]
AsOf = Annotated[str | None, Parameter(help="Only messages that matched at the dry run which printed this value.")]
FILTER_FLAGS = "--task, --group, --state or --source"
_PARTICIPLES = {"retry": "retried", "delete": "deleted"}


def read_filters(**flags: str | None) -> dict[str, str]:
    """Return the filters that the user gave. Raises `UsageError`."""
    for name, value in flags.items():
        # An empty name would select other messages than the user means. Its usual cause is an unset shell variable.
        if value == "":
            raise UsageError(f"--{name} is empty: give a name")
    return {name: value for name, value in flags.items() if value is not None}


def check_selection(message_id: int | None, filters: dict[str, str], *, dry_run: bool, as_of: str | None) -> None:
    """Check that the user gave either a message's id or filters. Raises `UsageError`."""
    if (message_id is None) != bool(filters):
        raise UsageError(f"give either a message's id, or select messages with {FILTER_FLAGS}")
    if (dry_run or as_of is not None) and not filters:
        raise UsageError(f"{'--dry-run' if dry_run else '--as-of'} needs {FILTER_FLAGS} instead of a message's id")


def change_matching(
    client: Client, queue: str, action: str, filters: dict[str, str], *, dry_run: bool, yes: bool, as_of: str | None
) -> Result:
    """Retry or delete all messages that match `filters`.

    Unless `yes` or `dry_run` is set, first count the matching messages and ask the user for confirmation.
    """
    path = path_of("queue", queue, f"{action}-matching")
    params: dict[str, Any] = filters | ({} if as_of is None else {"as_of": as_of})
    done = Counter[str]()
    failed = Counter[str]()
    if not (yes or dry_run):
        counted = Counter[str]()
        for part in _request_in_batches(client, path, params | {"dry_run": True}, "counted"):
            counted.update(part["messages"])
            params["as_of"] = part["as_of"]
        if counted:
            confirm(f"This will {action} {_describe(counted, queue)}.", yes=False)
        else:
            # No message matched, so the user was not asked to confirm. A message could start to match before the
            # request below, and must not be changed without confirmation. Setting the highest id to 0 makes that
            # request match nothing.
            params["last_id"] = 0
    try:
        for part in _request_in_batches(
            client, path, params | {"dry_run": dry_run}, "counted" if dry_run else _PARTICIPLES[action]
        ):
            done.update(part["messages"])
            failed.update(part["failed"])
            as_of = part["as_of"]
    except CommandError, KeyboardInterrupt:
        if done and not dry_run:
            print_stderr(f"{_PARTICIPLES[action]} at least {_describe(done, queue)}. Repeat the command for the rest")
        raise

    def print_text() -> None:
        verb = f"would {action}" if dry_run else _PARTICIPLES[action]
        print_line(f"{verb} {_describe(done, queue)}")
        if dry_run and done:
            print_stderr(f"To {action} only these, replace --dry-run with --as-of {as_of}")
        if not (done or failed) and (target := _dead_letter_queue(client, queue)):
            print_stderr(f"The dead letters of {printable(queue)} are in {printable(target)}")

    document = {"queue": queue, "dry_run": dry_run, "messages": done, "failed": failed}
    if dry_run:
        document["as_of"] = as_of
    warnings = [f"trimaran: {count:,} failed: {printable(cause)}" for cause, count in failed.most_common()]
    return Result(document, print_text, warnings, Exit.FAILED if failed else Exit.DONE)


def _dead_letter_queue(client: Client, queue: str) -> str:
    settings = client.request("GET", path_of("queue", queue), returns=QueueOut)["settings"]
    return settings["dead_letter_queue"] or ""


def _request_in_batches(client: Client, path: str, params: dict[str, Any], participle: str) -> Iterator[MatchingOut]:
    """Send a bulk request repeatedly until the node has scanned the whole queue, and yield each response.

    Each request continues at the cursor that the previous response returned. `participle` describes the progress.
    """
    progress = Progress(in_place=sys.stderr.isatty())
    total = 0
    try:
        while True:
            part = client.request("POST", path, params, returns=MatchingOut)
            yield part
            if part["cursor"] is None:
                return
            total += sum(part["messages"].values())
            progress.show(f"{participle} {total:,} so far")
            params = params | {"as_of": part["as_of"], "cursor": part["cursor"]}
    finally:
        progress.clear()


def _describe(counts: Counter[str], queue: str) -> str:
    total = counts.total()
    states = ", ".join(f"{count:,} {state}" for state, count in counts.most_common())
    return f"{total:,} {'message' if total == 1 else 'messages'} of {printable(queue)}{f' ({states})' if total else ''}"
