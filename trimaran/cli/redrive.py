"""`trimaran redrive`: counts dead letters by reason, and moves them back."""

from typing import Annotated, Any, Final, Literal

from cyclopts import App, Parameter, validators

from trimaran.api.input.effects import EffectOut
from trimaran.api.responses import DeadGroupOut, DeadLettersOut, PreviewOut, QueueOut, RedriveOut, RedrivesOut
from trimaran.cli.message_filters import AsOf
from trimaran.cli.terminal.client import Client, Connect, path_of
from trimaran.cli.terminal.output import (
    TSV,
    CommandError,
    Exit,
    UsageError,
    json_option,
    print_line,
    print_stderr,
    print_table,
    printable,
)
from trimaran.cli.terminal.polling import Poller
from trimaran.cli.terminal.prompt import is_interactive
from trimaran.cli.terminal.runner import Result, runner
from trimaran.storage.operations.refusals import REDRIVE_NOTHING_MOVED

GroupBy = Annotated[
    Literal["task", "reason_type", "reason"] | None,
    Parameter(help="task groups by task and by type of reason. Default: task in a terminal, and otherwise reason."),
]
Queue = Annotated[str, Parameter(help="The queue that holds the dead letters.")]
Task = Annotated[int, Parameter(validator=validators.Number(gte=1), help="The task's number.")]
Wait = Annotated[bool, Parameter(help="Wait until the task ends, and show its progress.")]
PerSecond = Annotated[
    int | None, Parameter(validator=validators.Number(gte=1, lte=1_000_000), help="Maximum messages per second.")
]

redrive = App(
    name="redrive",
    help="""Move dead letters back to their queues; watch, cancel or undo such a task.

    ```
    trimaran redrive reasons orders-dead
    trimaran redrive start orders-dead --reason-prefix timeout --dry-run
    trimaran redrive start orders-dead --reason-prefix timeout --per-second 100 --wait
    trimaran redrive undo orders-dead 1
    ```
    """,
)


@redrive.command
@runner
def reasons(client: Client, queue: Queue, /, *, group_by: GroupBy = None, json: bool) -> Result:
    """Count a queue's dead letters in groups, and list the largest group first.

    With --group-by task, each group has one task and one type of error. With --group-by reason, each group has one
    failure reason.

    ```
    trimaran redrive reasons orders-dead --group-by task
    ```
    """
    by = group_by or ("task" if is_interactive() and not json else "reason")
    path = path_of("queue", queue, "dead-letters")
    after = 0
    groups: dict[tuple[str, ...], DeadGroupOut] = {}
    while True:
        response = client.request("GET", f"{path}?group_by={by}&after={after}", returns=DeadLettersOut)
        for group in response["groups"]:
            key = (group.get("task", ""), group["reason"], group["queue"])
            groups[key] = _joined(groups[key], group) if key in groups else group
        after = response["after"]
        if response["complete"]:
            break
        print_stderr(f"scanned up to message {after:,}")
    by_count = sorted(groups.values(), key=lambda group: -group["count"])
    document: dict[str, object] = {"groups": by_count}
    if group_by:
        document["complete"] = response["complete"]
    return Result(document, lambda: _print_groups(client, queue, by, by_count))


def _print_groups(client: Client, queue: str, by: str, groups: list[DeadGroupOut]) -> None:
    if not groups and not TSV.get():
        print_line(f"queue {printable(queue)} has no dead letters")
        _suggest_other_places(client, queue)
        return
    fields_by_heading = {"count": "count", "queue": "queue"}
    if by == "task":
        fields_by_heading["task"] = "task"
    fields_by_heading |= {"reason": "reason", "latest": "last_given_up"}
    if by != "reason":
        fields_by_heading["last id"] = "last_id"
    rows = []
    for group in groups:
        # Convert the id to a string, so that the table does not print it with thousands separators.
        values: dict[str, object] = {**group, "last_id": str(group["last_id"])}
        rows.append([values[field] for field in fields_by_heading.values()])
    print_table(list(fields_by_heading), rows, numbers=("count",))


@redrive.command
@runner
def start(
    connect: Connect,
    queue: Queue,
    /,
    *,
    to: Annotated[str | None, Parameter(help="The destination. Default: each message's source queue.")] = None,
    include_ready: Annotated[
        bool, Parameter(help="With --to: also move ready messages that are not dead letters.")
    ] = False,
    reason: Annotated[str | None, Parameter(help="Only dead letters with exactly this reason.")] = None,
    reason_prefix: Annotated[str | None, Parameter(help="Only dead letters whose reason starts with this.")] = None,
    reason_type: Annotated[str | None, Parameter(help="Only dead letters with this type of reason.")] = None,
    task: Annotated[str | None, Parameter(help="Only dead letters of the task with this name.")] = None,
    source: Annotated[str | None, Parameter(help="Only dead letters from this source queue.")] = None,
    filter_: Annotated[
        str | None,
        Parameter(name="--filter", help='A filter in JSON: {"dead": {…}, "attributes": {…}, "body": {…}}.'),
    ] = None,
    per_second: PerSecond = None,
    dry_run: Annotated[bool, Parameter(help="Show what would be moved, and move nothing.")] = False,
    as_of: AsOf = None,
    last_id: Annotated[
        int | None,
        Parameter(validator=validators.Number(gte=0), help="The highest id to move."),
    ] = None,
    wait: Wait = False,
) -> Result:
    """Move dead letters back to their source queues, or to another queue.

    ```
    trimaran redrive start orders-dead
    trimaran redrive start orders-dead --source orders --per-second 50
    trimaran redrive start orders-dead --reason-prefix GatewayTimeout
    trimaran redrive start orders-dead --task shop.charge_card --reason-type ConnectionError
    trimaran redrive start orders-dead --filter '{"body": {"total": [{"numeric": [">", 100]}]}}' --dry-run
    ```

    With --wait, the exit code is 1 if the redrive stopped before it had finished, or could move none of the messages.
    """
    if reason is not None and reason_prefix is not None:
        raise UsageError("give either --reason or --reason-prefix, not both")
    if dry_run and last_id is not None:
        raise UsageError(
            "--last-id runs a redrive that was previewed: omit --dry-run, or omit --last-id to preview again"
        )
    if include_ready and to is None:
        raise UsageError("--include-ready needs a destination: add --to")
    # The usual cause of an empty value is an unset shell variable. Without that condition, everything would move.
    for flag, value in (("--reason-prefix", reason_prefix), ("--source", source), ("--filter", filter_)):
        if value == "":
            raise UsageError(f"{flag} is empty: give it a value, or omit it")
    pattern = {"prefix": reason_prefix} if reason_prefix else reason
    dead = {"reason": pattern, "queue": source, "reason_type": reason_type, "task": task}
    params: dict[str, Any] = {}
    if filter_ or any(value is not None for value in dead.values()):
        params["filter"] = _filter(filter_, dead)
    if to is not None:
        params["to"] = to
    if include_ready:
        params["include_ready"] = True
    if last_id is not None:
        params["last_id"] = last_id
    if as_of is not None:
        params["as_of"] = as_of
    params |= _rate(per_second)
    client = connect()
    if reason:
        _warn_of_partial_reason(client, queue, reason)
    if dry_run:
        return _preview(client, queue, params)
    return _request_task(client, "POST", path_of("queue", queue, "redrive"), params, wait=wait)


@redrive.command(name="list")
@runner
def list_(client: Client, queue: Queue, /) -> Result:
    """List a queue's latest redrive tasks, newest first.

    ```
    trimaran redrive list orders-dead
    ```
    """
    response = client.request("GET", path_of("queue", queue, "redrive"), returns=RedrivesOut)
    return Result(response, lambda: _print_tasks(queue, response["tasks"]))


def _print_tasks(queue: str, tasks: list[RedriveOut]) -> None:
    columns: Final = ("task", "state", "moved", "looked", "messages", "started")
    rows = ([task[column] for column in columns] for task in tasks)
    headings = ("task", "state", "moved", "scanned", "messages", "started")
    empty = f"queue {printable(queue)} was never redriven"
    print_table(headings, rows, numbers=("task", "moved", "scanned", "messages"), empty=empty)


@redrive.command
@runner
def show(client: Client, queue: Queue, task: Task, /, *, wait: Wait = False) -> Result:
    """Show a task's progress or result.

    ```
    trimaran redrive show orders-dead 1 --wait
    ```
    """
    return _request_task(client, "GET", path_of("queue", queue, "redrive", str(task)), wait=wait)


@redrive.command
@runner
def cancel(client: Client, queue: Queue, task: Task, /) -> Result:
    """Cancel a task. Messages that it has moved stay moved.

    ```
    trimaran redrive cancel orders-dead 1
    ```
    """
    return _request_task(client, "DELETE", path_of("queue", queue, "redrive", str(task)), wait=False)


@redrive.command
@runner
def undo(connect: Connect, queue: Queue, task: Task, /, *, per_second: PerSecond = None, wait: Wait = False) -> Result:
    """Move a task's messages back, except those that have been received since.

    ```
    trimaran redrive undo orders-dead 1 --wait
    ```
    """
    path = path_of("queue", queue, "redrive", str(task), "undo")
    return _request_task(connect(), "POST", path, _rate(per_second), wait=wait)


def _rate(per_second: int | None) -> dict[str, Any]:
    return {} if per_second is None else {"rate": {"messages": per_second, "burst": max(1, per_second // 10)}}


def _suggest_other_places(client: Client, queue: str) -> None:
    """For a queue without dead letters, print where they may be, or which other messages it holds."""
    info = client.request("GET", path_of("queue", queue), returns=QueueOut)
    if target := info["settings"]["dead_letter_queue"]:
        print_line(f"They move to its dead-letter queue: trimaran redrive reasons {target}")
    elif others := info["ready"] + info["leased"] + info["delayed"]:
        print_line(f"Messages in it that are not dead letters: {others:,}. List them: trimaran message list {queue}")


def _warn_of_partial_reason(client: Client, queue: str, reason: str) -> None:
    """Suggest --reason-prefix if `reason` is only the start of the reasons on the first page of dead letters."""
    try:
        response = client.request("GET", path_of("queue", queue, "dead-letters"), returns=DeadLettersOut)
    except CommandError:
        return  # the redrive request that follows reports the error
    known = [group["reason"] for group in response["groups"]]
    if reason not in known and (longer := next((each for each in known if each.startswith(reason)), None)):
        print_stderr(f'--reason matches whole reasons only. To match "{printable(longer)}", use --reason-prefix')


def _filter(text: str | None, dead: dict[str, Any]) -> dict[str, Any]:
    """Merge the JSON filter in `text` (from --filter) with the conditions in `dead` (from flags such as --reason).

    Raises `UsageError`.
    """
    wanted = json_option("--filter", text) if text else {}
    if not isinstance(wanted, dict):
        raise UsageError("--filter is not a JSON object")
    simple = {name: [value] for name, value in dead.items() if value is not None}
    if simple and "dead" in wanted:
        raise UsageError(
            '--task, --reason-type, --reason and --source cannot be combined with a --filter that has a "dead" field. '
            "Move their conditions into that field, or remove it"
        )
    return wanted | ({"dead": simple} if simple else {})


def _preview(client: Client, queue: str, params: dict[str, Any]) -> Result:
    destinations: dict[str, int] = {}
    stops: dict[str | None, EffectOut] = {}
    held = 0
    skipped = 0
    after = 0
    while True:
        response = client.request(
            "POST", path_of("queue", queue, "redrive"), params | {"dry_run": True, "after": after}, returns=PreviewOut
        )
        for name, count in response["destinations"].items():
            destinations[name] = destinations.get(name, 0) + count
        # A node of the last release reports no effects.
        stops |= {each["resource"]: each for each in response.get("effects", ()) if each["kind"] == "redrive-stopped"}
        skipped += response["skipped"]
        held += response["held"]
        params = params | {"as_of": response["as_of"]}
        after = response["after"]
        if response["complete"]:
            break
        print_stderr(f"scanned up to message {after:,}")
    as_of = params["as_of"]
    document = {"destinations": destinations, "held": held, "skipped": skipped, "last_id": after, "as_of": as_of}

    def print_text() -> None:
        for name, count in sorted(destinations.items()):
            print_line(f"{count:,} would move to {printable(name)}")
        if not destinations:
            print_line("nothing would move")
        if held:
            print_line(f"{held:,} are leased, and would stay")
        _explain_skipped(queue, skipped, is_in_place=queue in destinations and "filter" not in params)
        if destinations:
            print_stderr(f"To leave out later dead letters, replace --dry-run with --as-of {as_of}")

    warnings = [f"warning: the redrive {printable(each['description'])}" for each in stops.values()]
    return Result(document | ({"effects": [*stops.values()]} if stops else {}), print_text, warnings)


def _explain_skipped(queue: str, count: int, *, is_in_place: bool) -> None:
    """Explain the matching messages that a redrive leaves behind.

    `is_in_place` means that a queue gets all its own dead letters back. Its other messages are then ordinary work.
    """
    if count and not is_in_place:
        print_stderr(
            "Messages skipped because they are not dead letters, or are too complex for the filter, or because your "
            f"key may not send to their source queue: {count:,}.\n"
            f"To list them: trimaran message list {printable(queue)}\n"
            "To move those that are ready, use --to QUEUE --include-ready"
        )


def _request_task(client: Client, method: str, path: str, params: object = None, *, wait: bool) -> Result:
    """Send a request whose response is a redrive task. With `wait`, follow the task until it has ended."""
    task = client.request(method, path, params, returns=RedriveOut)
    if wait:
        task = _wait(client, task)
    has_failed = wait and task["state"] != "done"
    return Result(task, lambda: _print_task(task), code=Exit.FAILED if has_failed else Exit.DONE)


def _print_task(task: RedriveOut) -> None:
    what = f"undo of task {task['undoes']}" if "undoes" in task else "redrive"
    print_line(f"task {task['task']}, {what}: {task['state']}, {task['moved']:,} moved, {task['looked']:,} scanned")
    if "cause" in task:
        cause = task["cause"]
        which = f": {printable(cause['queue'])}" if "queue" in cause else ""
        print_stderr(f"{cause['title']}{which}\n{cause['remedy']}")
    if task["state"] != "done" and task.get("cause", {}).get("code") != REDRIVE_NOTHING_MOVED:
        return
    if "undoes" in task:
        if left := task["messages"] - task["moved"]:
            print_stderr(
                f"Messages that did not come back: {left:,}. They have been received or removed since, or your key "
                "may not receive from their queue."
            )
        return
    held = task["held"]
    if held:
        print_stderr(f"Messages skipped because they are leased: {held:,}. They can move when their leases end.")
    is_in_place = task["queue"] in task.get("destinations", {}) and not task.get("filter")
    _explain_skipped(task["queue"], task.get("skipped", 0), is_in_place=is_in_place)


def _wait(client: Client, task: RedriveOut) -> RedriveOut:
    """Print a task's progress until it has ended, and return its final state."""
    queue = task["queue"]
    number = task["task"]
    poller = Poller(client, f"The task continues. Follow it with: trimaran redrive show {queue} {number} --wait")
    responses = poller.responses("GET", path_of("queue", queue, "redrive", str(number)), returns=RedriveOut)
    while task["state"] == "running":
        scanned = "" if "undoes" in task else f"; scanned {task['looked']:,}"  # an undo scans other messages too
        poller.report(f"moved {task['moved']:,}{scanned} of {task['messages']:,}")
        task = next(responses)
    return task


def _joined(one: DeadGroupOut, other: DeadGroupOut) -> DeadGroupOut:
    """Merge a group's counts from two pages. `other` is from the later page."""
    first = min(one["first_given_up"], other["first_given_up"])
    last = max(one["last_given_up"], other["last_given_up"])
    count = one["count"] + other["count"]
    return other | {"count": count, "first_id": one["first_id"], "first_given_up": first, "last_given_up": last}
