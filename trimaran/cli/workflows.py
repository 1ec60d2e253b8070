"""`trimaran workflows`: lists, shows, signals and cancels workflows."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Literal
from urllib.parse import quote

import msgspec
from cyclopts import App, Parameter

from trimaran.api.gateway.workflow_outline import awaited_signal, outline, step_state
from trimaran.api.responses import (
    FailedStepOut,
    QueueOut,
    ReasonsOut,
    SignalSentOut,
    WaitingOut,
    WorkflowOut,
    WorkflowsOut,
    WorkflowStepOut,
    WorkflowStepsOut,
    WorkflowSummaryOut,
)
from trimaran.cli.terminal.client import Client, Connect, Refused, path_of
from trimaran.cli.terminal.listing import print_json_listing, print_tables
from trimaran.cli.terminal.messages import describe_reason
from trimaran.cli.terminal.output import (
    TSV,
    CommandError,
    Exit,
    UsageError,
    print_fields,
    print_stderr,
    print_table,
    printable,
)
from trimaran.cli.terminal.prompt import Yes, confirm
from trimaran.cli.terminal.runner import Result, runner
from trimaran.cli.terminal.streams import has_reader
from trimaran.storage.base.wording import counted
lazy from trimaran.storage.operations.workflows.commands import SIGNAL_NAME

PAGE = 100
"""The number of workflows that one request fetches."""
CURRENT_MAX = 20
EXAMINED_MAX = 2000
"""`show` prints `CURRENT_MAX` of the enqueued and blocked steps, which it chooses among the first `EXAMINED_MAX`."""
Workflow = Annotated[str, Parameter(help="The workflow's id, or ID:QUEUE with any of its queues.")]
Start = Annotated[int, Parameter(help="The node at which the page starts.")]
Status = Literal["any", "uploading", "running", "succeeded", "failed", "cancelled", "expired"]

workflows = App(
    name="workflows",
    help="""List, show, signal and cancel workflows.

    ```
    trimaran workflows list images --status failed
    trimaran workflows show invoice-7
    ```
    """,
)


@workflows.command(name="list")
@runner
def list_(
    connect: Connect,
    queue: Annotated[str, Parameter(help="The queue that they belong to: usually that of their last step.")],
    /,
    *,
    status: Annotated[Status, Parameter(help="List only the workflows with this status.")] = "any",
    limit: Annotated[int | None, Parameter(alias=["--max", "-n"], help="List at most this many. Default: all.")] = None,
    json: bool,
) -> Exit:
    """List a queue's workflows, newest first.

    ```
    trimaran workflows list images --status failed
    ```
    """
    if limit is not None and limit < 1:
        raise UsageError("--limit must be at least 1")
    client = connect()
    path = f"{path_of('queue', queue, 'workflows')}?status={status}"
    others = dict[str, int]()
    found = _read_workflows(client, path, limit, others)
    if json:
        print_json_listing("workflows", found, others)
    elif not print_tables(found, print_workflows):
        which = "workflows" if status == "any" else f"{status} workflows"
        print_workflows([], empty=f"No {which} belong to {queue}.")
    if "next" in others:
        print_stderr("There may be more: raise --limit.")
    if "omitted" in others:
        print_stderr(f"Workflows that are not listed, because your key may not see them: {others['omitted']:,}.")
    return Exit.DONE


def _read_workflows(
    client: Client, path: str, limit: int | None, others: dict[str, int]
) -> Iterator[WorkflowSummaryOut]:
    """Yield up to `limit` workflows, and store the listing's `omitted` and `next` in `others`."""
    left = sys.maxsize if limit is None else limit
    start = ""
    while has_reader():
        page = client.request("GET", f"{path}&limit={min(PAGE, left)}{start}", returns=WorkflowsOut)
        yield from page["workflows"]
        left -= len(page["workflows"])
        if page.get("omitted"):
            others["omitted"] = others.get("omitted", 0) + page["omitted"]
        if "next" not in page:
            return
        if left <= 0:
            others["next"] = page["next"]
            return
        start = f"&start={page['next']}"


def print_workflows(found: list[WorkflowSummaryOut], empty: str = "") -> None:
    """Print workflows as a table, or the text `empty` if there are none."""
    columns = ("workflow", "name", "status", "succeeded", "created", "arguments")
    print_table(columns, map(_workflow_row, found), empty=empty)


def _workflow_row(found: WorkflowSummaryOut) -> tuple[object, ...]:
    progress = f"{found['steps']['succeeded']:,} of {found['steps']['total']:,}"
    return _full_id(found), found["name"], found["status"], progress, found["created"], found.get("arguments")


def _full_id(found: WorkflowSummaryOut) -> str:
    return f"{found['workflow']}:{found['queues'][0]}"


@workflows.command
@runner
def show(client: Client, workflow: Workflow, /) -> Result:
    """Show a workflow's progress, its current steps with what they wait for, and its failed steps.

    ```
    trimaran workflows show invoice-7
    ```

    `trimaran message retry` retries a dead step.
    """
    path = _path(client, workflow)
    found = client.request("GET", path, returns=WorkflowOut)
    return Result(found, lambda: _print_workflow(client, path, found))


def _print_workflow(client: Client, path: str, found: WorkflowOut) -> None:
    print_fields({name: value for name, value in found.items() if name not in ("failures", "steps_by_name", "signals")})
    if by_name := found.get("steps_by_name"):
        states = [state for state in found["steps"] if any(dict(counts)[state] for counts in by_name.values())]
        rows = ([name, *map(dict(counts).get, states)] for name, counts in by_name.items())
        print_table(("task", *states), rows, numbers=states)
    if signals := found.get("signals"):
        print_table(("signal", "state"), ((each["name"], each["state"].replace("_", " ")) for each in signals))
    if found["failures"]:
        print_table(
            ("node", "failed step", "state", "queue", "message", "reason"), map(_failure_row, found["failures"])
        )
    current = _current_steps(client, path, found)
    if current:
        _print_steps([(each["name"], each) for each in current[:CURRENT_MAX]])
    if (more := found["steps"]["enqueued"] + found["steps"]["blocked"] - CURRENT_MAX) > 0:
        print_stderr(f"And {more:,} more: trimaran workflows steps {_full_id(found)}")
    ready = {each["queue"]: each["message_id"] for each in reversed(current) if _is_ready(each)}
    for queue, message_id in ready.items():
        if obstacle := _obstacle(client, queue, message_id):
            print_stderr(f"The ready steps in {printable(queue)} wait: {obstacle}")


def _failure_row(step: FailedStepOut) -> tuple[object, ...]:
    state = "failure allowed" if step["tolerated"] else "removed" if step["removed"] else "dead"
    return str(step["node"]), step["name"], state, step.get("queue"), str(step.get("message_id", "-")), step["reason"]


def _current_steps(client: Client, path: str, found: WorkflowOut) -> list[WorkflowStepOut]:
    """Return the enqueued and blocked steps: first those that have failed before, and last those that are ready."""
    wanted = min(found["steps"]["enqueued"] + found["steps"]["blocked"], EXAMINED_MAX)
    current = list[WorkflowStepOut]()
    start: int | None = 0
    while len(current) < wanted and start is not None:
        page = client.request("GET", f"{path}/steps?start={start}", returns=WorkflowStepsOut)
        current += [each for each in page["steps"] if each["state"] in ("enqueued", "blocked")]
        start = page.get("next")
    return sorted(current, key=lambda each: ("error" not in each, _is_ready(each)))


def _is_ready(step: WorkflowStepOut) -> bool:
    return step_state(step) == "ready" and "message_id" in step


def _obstacle(client: Client, queue: str, message_id: int) -> str:
    """Say why a ready message is not delivered. The result is empty if no cause is known."""
    with suppress(Refused):  # the message has left, or the key may not see the cause
        path = path_of("queue", queue)
        if reasons := client.request("GET", f"{path}/messages/{message_id}/why", returns=ReasonsOut)["reasons"]:
            return "; ".join(map(describe_reason, reasons))
        is_busy = client.request("GET", path, returns=QueueOut)["leased"]
        if not (is_busy or client.request("GET", f"{path}/waiting", returns=WaitingOut)["waiting"]):
            return "no consumer is asking for messages"
    return ""


@workflows.command
@runner
def steps(client: Client, workflow: Workflow, /, *, start: Start = 0) -> Result:
    """List a page of a workflow's steps, with their arguments, states, progress and last errors.

    ```
    trimaran workflows steps invoice-7
    ```

    The steps of a continuation are indented below the step that they replace.
    """
    page = client.request("GET", f"{_path(client, workflow)}/steps?start={start}", returns=WorkflowStepsOut)
    indent = "" if TSV.get() else "  "
    rows = [
        (indent * row.enclosing.count("continuation") + row.step["name"], row.step) for row in outline(page) if row.step
    ]
    warnings = [f"There are more: use --start {page['next']}."] if "next" in page else []
    return Result(page, lambda: _print_steps(rows), warnings)


def _print_steps(named: list[tuple[str, WorkflowStepOut]]) -> None:
    """Print steps with their labels. With --tsv, the columns are fixed, and `state` is that of the HTTP API."""
    rows = [
        {
            "node": str(step["node"]),
            "task": label,
            "state": step["state"] if TSV.get() else _describe_state(step),
            "queue": step.get("queue"),
            "message": str(step.get("message_id", "-")),
            "arguments": step.get("arguments"),
            "progress": step.get("progress"),
            "last error": step.get("error"),
            "detail": _describe_state(step) if TSV.get() else None,
        }
        for label, step in named
    ]
    columns = [name for row in rows[:1] for name in row if TSV.get() or any(each[name] for each in rows)]
    print_table(columns, ([row[name] for name in columns] for row in rows), empty="This page has no steps.")


def _describe_state(step: WorkflowStepOut) -> str:
    state = step_state(step)
    if "continued_at" in step:
        return f"{state} at node {step['continued_at']}"
    if name := awaited_signal(step):
        state += f" for signal {name}"
    if state != "running" and "due" in step:
        state += f" {'at' if state == 'retrying' else 'until'} {step['due']}"
    return (
        f"{state}, after {counted(step['attempts'], 'attempt')}" if "error" in step and step.get("attempts") else state
    )


@workflows.command
@runner
def signal(
    connect: Connect,
    workflow: Workflow,
    name: Annotated[str, Parameter(help="The signal's name.")],
    value: Annotated[str, Parameter(help="""JSON, such as true, 7 or '"yes"'. It becomes the step's result.""")],
    /,
    *,
    replace: Annotated[bool, Parameter(help="Correct the value that the signal already has.")] = False,
) -> Result:
    """Send a signal to a workflow. If no step waits for it yet, it is kept.

    ```
    trimaran workflows signal invoice-7 approval true
    trimaran workflows signal invoice-7 review '{"by": "ada", "approved": false}'
    ```

    Repeating a signal with the same value changes nothing.
    """
    try:
        body = {"value": msgspec.json.decode(value.encode(errors="surrogateescape")), "replace": replace}
    except (ValueError, RecursionError) as error:
        raise UsageError(f"""VALUE is not JSON ({error}): write a text in double quotes, as in '"yes"'""") from None
    if not SIGNAL_NAME.fullmatch(name):
        raise UsageError(f"{name!r} cannot be a signal's name, which has up to 100 letters, digits and _.:-")
    client = connect()
    sent = client.request("POST", f"{_path(client, workflow)}/signals/{name}", body, returns=SignalSentOut)
    subject = f"signal {name} of workflow {workflow}"
    outcome = "is delivered" if sent["state"] == "delivered" else "is only kept, because no step waits for it yet"
    return Result(sent, f"{subject} {'was sent before, and ' if sent['duplicate'] else ''}{outcome}")


@workflows.command
@runner
def cancel(client: Client, workflow: Workflow, /, *, yes: Yes = False) -> Result:
    """Cancel a workflow, and remove its remaining steps from all queues.

    ```
    trimaran workflows cancel invoice-7 --yes
    ```
    """
    path = _path(client, workflow)
    confirm("This removes the workflow's remaining steps, and cannot be undone.", yes=yes)
    client.request("POST", f"{path}/cancel")
    found = client.request("GET", path, returns=WorkflowOut)
    outcome = "is cancelled" if found["status"] == "cancelled" else f"had already ended: {found['status']}"
    return Result(found, f"workflow {workflow} {outcome}")


def _path(client: Client, workflow: str) -> str:
    """Return the path of a workflow that is given as ID or as ID:QUEUE. Raises `CommandError`."""
    workflow_id, colon, queue = workflow.partition(":")
    if not workflow_id.strip(".") or (colon and not queue):
        raise UsageError("give the workflow as ID or ID:QUEUE, such as invoice-7 or invoice-7:images")
    if ":" in queue:
        raise UsageError("a workflow with such an id has no record in the cluster: use app.workflow(id) in Python")
    segment = quote(workflow_id, safe="")
    if not queue:
        found = client.request("GET", f"/v1/workflows/{segment}", returns=WorkflowsOut)["workflows"]
        if not found:
            raise CommandError(f"no workflow that your key may see has the id {printable(workflow)}")
        if len(found) > 1:
            raise UsageError(
                f"several queues have a workflow with this id: give one of {', '.join(map(_full_id, found))}"
            )
        queue = found[0]["queues"][0]
    return path_of("queue", queue, "workflows", segment)
