"""`trimaran message`: inspects, changes and deletes individual messages."""

import sys
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal
from urllib.parse import urlencode
lazy import tempfile

from cyclopts import App, Parameter, validators

from trimaran.api.responses import (
    BrowseOut,
    CompletionOut,
    FinalStateOut,
    HistoryOut,
    ListedOut,
    PageOut,
    ReasonsOut,
    RetriedOut,
)
from trimaran.cli.message_filters import (
    FILTER_FLAGS,
    AsOf,
    DryRun,
    Group,
    Source,
    State,
    Task,
    change_matching,
    check_selection,
    read_filters,
)
from trimaran.cli.terminal.client import Client, Connect, Refused, path_of
from trimaran.cli.terminal.listing import Max, up_to
from trimaran.cli.terminal.messages import describe_call, describe_reason, read_attributes, show_message
from trimaran.cli.terminal.options import Duration
from trimaran.cli.terminal.output import CommandError, Exit, UsageError, print_json, print_line, printable
from trimaran.cli.terminal.prompt import Yes
from trimaran.cli.terminal.runner import Result, runner
from trimaran.cli.terminal.streams import has_reader
from trimaran.common.advice import with_name_as_argument
from trimaran.storage.base.wording import counted
from trimaran.storage.limits import BATCH_MESSAGES_MAX, WAIT_MS_MAX
lazy from trimaran.cli.load.exported_table import write_table

_BROWSE_MAX = 200
"""The largest page of the route `browse`."""

Queue = Annotated[str, Parameter(help="The queue.")]
Id = Annotated[int, Parameter(validator=validators.Number(gte=1), help="The message's id.")]
OptionalId = Annotated[int | None, Parameter(validator=validators.Number(gte=1), help="The message's id.")]

message = App(
    name="message",
    help="""Inspect messages without leasing them; change, retry or delete them; and show their history.

    ```
    trimaran message list orders --key order-7
    trimaran message retry orders --task shop.charge_card
    trimaran message why orders 7
    trimaran message set orders 7 --delay 0 --priority 9
    ```
    """,
)


@message.command(name="list")
@runner
def list_(
    connect: Connect,
    queue: Queue,
    /,
    *,
    key: Annotated[str | None, Parameter(help="Only messages that were sent with this key.")] = None,
    state: State = None,
    task: Task = None,
    group: Group = None,
    source: Source = None,
    after: Annotated[int, Parameter(validator=validators.Number(gte=0), help="Only ids above this one.")] = 0,
    max_: Max = None,
    format_: Annotated[
        Literal["csv"] | None, Parameter(name="--format", help="List the rows of a table as CSV, with their reasons.")
    ] = None,
    json: bool,
) -> Exit:
    """List messages, ordered by id. With --state, leased and delayed messages are ordered by their due time.

    ```
    trimaran message list orders
    trimaran message list orders --task shop.charge_card --state retrying
    trimaran message list orders --key order-7 --json | jq .message_id
    trimaran message list rows-dead --format csv > failed.csv
    ```

    With --json, the command prints one line for each message.
    """
    filters = read_filters(state=state, task=task, group=group, source=source)
    if filters and (after or key is not None):
        raise UsageError(f"--key and --after cannot be combined with {FILTER_FLAGS}")
    if format_ and json:
        raise UsageError("give either --format or --json")
    client = connect()
    page_size = BATCH_MESSAGES_MAX if max_ is None else min(max_ + 1, BATCH_MESSAGES_MAX)
    if filters:
        listed = _list_matching(client, queue, filters, min(page_size, _BROWSE_MAX))
    else:
        listed = _list_by_id(client, queue, key, after, page_size)

    def advice(last: ListedOut) -> str:
        return "raise --max" if filters else f"raise --max, or continue with --after {last['message_id']}"

    if format_:
        _print_table(up_to(listed, max_, advice))
        return Exit.DONE
    found = 0
    for each in up_to(listed, max_, advice):
        if json:
            print_json(each)
        else:
            _show(each, with_body="task" not in each)
        found += 1
    if not found and not json:
        print_line(f"queue {printable(queue)} has no such message")
    return Exit.DONE


def _print_table(messages: Iterator[ListedOut]) -> None:
    """Print all rows as CSV, or none. Excel needs the byte order mark to read UTF-8."""
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as table:
        write_table(messages, table)
        table.seek(0)
        if sys.stdout.isatty():
            for line in table:
                print_line(printable(line.rstrip("\r\n")))
        else:
            sys.stdout.buffer.write(BOM_UTF8)
            sys.stdout.buffer.writelines(line.encode() for line in table)


def _list_by_id(client: Client, queue: str, key: str | None, after: int, page_size: int) -> Iterator[ListedOut]:
    params = {"limit": page_size, **({} if key is None else {"key": key})}
    path = f"{path_of('queue', queue, 'messages')}?{urlencode(params)}"
    while has_reader() and (page := client.request("GET", f"{path}&after={after}", returns=PageOut)["messages"]):
        yield from page
        after = page[-1]["message_id"]


def _list_matching(client: Client, queue: str, filters: dict[str, str], page_size: int) -> Iterator[ListedOut]:
    """Yield the messages that match `filters`."""
    path = f"{path_of('queue', queue, 'browse')}?order=oldest&full=true&limit={page_size}&{urlencode(filters)}"
    cursor: str | None = "0-0"
    while cursor and has_reader():
        page = client.request("GET", f"{path}&cursor={cursor}", returns=BrowseOut)
        cursor = page["cursor"]
        yield from (summary["message"] for summary in page["messages"])


@message.command
@runner
def show(client: Client, queue: Queue, message_id: Id, /) -> Result:
    """Show one message, in any state, with the progress that its consumer has reported.

    ```
    trimaran message show orders 7
    ```
    """
    response, progress = _inspect(client, queue, message_id, ListedOut)
    return Result(response, lambda: _show(response, progress))


def _inspect[R](client: Client, queue: str, message_id: int, returns: type[R], *route: str) -> tuple[R, list[str]]:
    """Get a message or one of its routes, and the lines about its progress. Raises `CommandError`."""
    found = None
    with suppress(Refused):  # the request below reports the cause, unless only the note is hidden from this key
        path = f"{path_of('queue', queue, 'await')}?message_id={message_id}"
        found = client.request("GET", path, returns=CompletionOut)
    try:
        response = client.request("GET", _path(queue, message_id, *route), returns=returns)
    except Refused as refused:
        if found and "workflow" in found and refused.slug == "message-not-found":
            raise CommandError(f"message {message_id} has left {queue}, and {_continuation(queue, found)}") from None
        raise
    lines = []
    if found and "note" in found:
        is_acked = "fate" in found and found["fate"]["event"] == "acked"
        lines.append(f"{'note of the ack' if is_acked else 'progress'}: {printable(found['note'])}")
    if found and "workflow" in found:
        lines.append(f"it {_continuation(queue, found)}")
    return response, lines


def _continuation(queue: str, found: CompletionOut) -> str:
    workflow = f"{found['workflow']}:{queue}"
    return with_name_as_argument(f"has continued as a workflow: trimaran workflows show {workflow}", workflow)


@message.command(name="set")
@runner
def set_(
    connect: Connect,
    queue: Queue,
    message_id: Id,
    /,
    *,
    delay: Annotated[Duration | None, Parameter(help="Deliver after this delay: 30s, 5m, or 0 for now.")] = None,
    at: Annotated[str | None, Parameter(help="Deliver at this time: 2030-01-31T08:00:00Z.")] = None,
    ttl: Annotated[
        Duration | None, Parameter(help="Lifetime from its due time; 0 restores the queue's retention.")
    ] = None,
    priority: Annotated[int | None, Parameter(help="0 to 9; higher goes first.")] = None,
    attribute: Annotated[
        tuple[str, ...], Parameter(alias="-a", help="NAME=VALUE; repeatable. Replaces all its attributes.")
    ] = (),
) -> Result:
    """Change a message that is not leased. Only the properties that you give are changed.

    ```
    trimaran message set orders 7 --at 2030-01-31T08:00:00Z
    trimaran message set orders 7 --priority 9 -a colour=red
    ```
    """
    given: dict[str, Any] = {"delay_ms": delay, "at": at, "ttl_ms": ttl, "priority": priority}
    params = {name: value for name, value in given.items() if value is not None}
    if attribute:
        params["attributes"] = read_attributes(attribute)
    if not params:
        raise UsageError("nothing to change: give --delay, --at, --ttl, --priority or --attribute")
    connect().request("PATCH", _path(queue, message_id), params)
    done = {"queue": queue, "message_id": message_id, "changed": True}
    return Result(done, f"message {message_id} of {printable(queue)} is changed")


@message.command
@runner
def delete(
    connect: Connect,
    queue: Queue,
    message_id: OptionalId = None,
    /,
    *,
    state: State = None,
    task: Task = None,
    group: Group = None,
    source: Source = None,
    dry_run: DryRun = False,
    as_of: AsOf = None,
    yes: Yes = False,
) -> Result:
    """Delete one message, or all messages that match --task, --group, --state or --source.

    A message can be deleted in any state. If the message is leased, its consumer can no longer ack it.

    ```
    trimaran message delete orders 7
    trimaran message delete orders --task shop.remind --state scheduled
    ```
    """
    filters = read_filters(state=state, task=task, group=group, source=source)
    check_selection(message_id, filters, dry_run=dry_run, as_of=as_of)
    if message_id is None:
        return change_matching(connect(), queue, "delete", filters, dry_run=dry_run, yes=yes, as_of=as_of)
    connect().request("DELETE", _path(queue, message_id))
    done = {"queue": queue, "message_id": message_id, "cancelled": True}
    return Result(done, f"message {message_id} of {printable(queue)} is cancelled")


@message.command
@runner
def retry(
    connect: Connect,
    queue: Queue,
    message_id: OptionalId = None,
    /,
    *,
    state: State = None,
    task: Task = None,
    group: Group = None,
    source: Source = None,
    dry_run: DryRun = False,
    as_of: AsOf = None,
    yes: Yes = False,
) -> Result:
    """Retry one message now, or all messages that match --task, --group, --state or --source.

    A message that is waiting for its next attempt is delivered now. A dead letter returns to the queue that it came
    from, and its count of attempts is reset. For a dead letter, QUEUE is the queue that currently holds the message.

    A message that was scheduled for a later time keeps that time, unless you give --state scheduled or --state delayed.

    ```
    trimaran message retry orders-dead 7
    trimaran message retry orders --task shop.charge_card
    ```
    """
    filters = read_filters(state=state, task=task, group=group, source=source)
    check_selection(message_id, filters, dry_run=dry_run, as_of=as_of)
    client = connect()
    if message_id is None:
        return change_matching(client, queue, "retry", filters, dry_run=dry_run, yes=yes, as_of=as_of)
    response = _retry(client, queue, message_id)
    where = f"message {response['message_id']} of {printable(response['queue'])}"
    return Result(response, f"retried message {message_id} of {printable(queue)}: it is now {where}")


def _retry(client: Client, queue: str, message_id: int) -> RetriedOut:
    """Return a dead letter to its source queue, or end the backoff of a message that waits for a retry."""
    try:
        return client.request("POST", _path(queue, message_id, "retry"), returns=RetriedOut)
    except Refused as refused:
        if refused.slug != "not-a-dead-letter":
            raise
        if "retrying" not in client.request("GET", _path(queue, message_id), returns=ListedOut):
            raise
    client.request("PATCH", _path(queue, message_id), {"delay_ms": 0})
    return RetriedOut(queue=queue, message_id=message_id)


@message.command
@runner
def release(client: Client, queue: Queue, message_id: Id, /) -> Result:
    """Take a leased message from its consumer, and deliver it again. The consumer may still be working on it.

    ```
    trimaran message release orders 7
    ```
    """
    found = client.request("GET", _path(queue, message_id), returns=ListedOut)
    lease = {"last_delivered": found.get("last_delivered", found["timestamp"])}
    client.request("POST", _path(queue, message_id, "release"), lease)
    done = {"queue": queue, "message_id": message_id, "released": True}
    advice = "Restart its former holder, which may still run it"
    return Result(done, f"message {message_id} of {printable(queue)} is released. {advice}")


@message.command(name="await")
@runner
def await_(
    connect: Connect,
    queue: Queue,
    message_id: Annotated[int | None, Parameter(help="The message's id.")] = None,
    /,
    *,
    key: Annotated[str | None, Parameter(help="Wait for the latest message with this key.")] = None,
    wait: Annotated[Duration, Parameter(alias="-w", help="The longest time to wait: 20s, 5m.")] = 0,
) -> Result:
    """Wait until a message is acked, dead-lettered or removed, and show the result.

    ```
    trimaran message await orders 7 --wait 5m
    trimaran message await orders --key order-7 --json | jq -r .note
    ```

    Exit code 3: the message is still pending.
    """
    if (message_id is None) == (key is None):
        raise UsageError("give either the message's id or --key")
    client = connect()
    left_ms = wait
    while True:
        params: dict[str, Any] = {"message_id": message_id} if message_id is not None else {"key": key}
        wait_ms = min(left_ms, WAIT_MS_MAX)
        path = f"{path_of('queue', queue, 'await')}?{urlencode(params | {'wait_ms': wait_ms})}"
        result = client.request("GET", path, returns=CompletionOut)
        message_id = result["message_id"]
        left_ms -= wait_ms
        has_ended = result["state"] in ("gone", "dead")
        if has_ended or left_ms <= 0:
            break
    return Result(
        result, lambda: _print_completion(queue, result), code=Exit.DONE if has_ended else Exit.NOTHING_RECEIVED
    )


def _print_completion(queue: str, result: CompletionOut) -> None:
    final = result.get("fate") or FinalStateOut(event=result["state"])
    reason = result.get("reason") or final.get("reason", "")
    why = f": {printable(reason)}" if reason else ""
    print_line(f"message {result['message_id']} is {final['event']}{why}")
    if "note" in result:
        print_line(f"  {printable(result['note'])}")
    if "workflow" in result:
        print_line(f"  it {_continuation(queue, result)}")


@message.command
@runner
def history(client: Client, queue: Queue, message_id: Id, /) -> Result:
    """Show a message's history. The queue's history_ms decides how long it is kept.

    ```
    trimaran message history orders 7
    ```
    """
    response, progress = _inspect(client, queue, message_id, HistoryOut, "history")
    return Result(response, lambda: _print_history(response, progress))


def _print_history(response: HistoryOut, progress: list[str]) -> None:
    print_line(f"{response['timestamp']}  sent")
    if response["forgotten"]:
        print_line(f"{counted(response['forgotten'], 'older event was', 'older events were')} discarded")
    for event in response["events"]:
        more = (f"{name} {printable(event[name])}" for name in ("consumer", "queue", "reason") if name in event)
        print_line(f"{event['timestamp']}  {', '.join([event['event'].replace('_', ' '), *more])}")
    for line in progress:
        print_line(line)
    if "webhook_id" in response:
        print_line(f"webhook id: {response['webhook_id']}")
    if failed := response.get("failed_response"):
        print_line(
            f"last failed response, HTTP {failed['status']} at {failed['timestamp']}: {printable(failed['body'])}"
        )
    _show_traceback(response)
    if not response["here"]:
        print_line("it is no longer in the queue")
    final = response.get("fate")
    if final is not None and "message_id" in final:
        print_line(
            f"it moved to {printable(final['queue'])} as message {final['message_id']}: {final.get('state', '')}"
        )


@message.command
@runner
def why(client: Client, queue: Queue, message_id: Id, /) -> Result:
    """Explain why a message is not being delivered now.

    ```
    trimaran message why orders 7
    ```
    """
    response, progress = _inspect(client, queue, message_id, ReasonsOut, "why")
    return Result(response, lambda: _print_reasons(message_id, response, progress))


def _print_reasons(message_id: int, response: ReasonsOut, progress: list[str]) -> None:
    print_line(f"message {message_id} is {response['state']}")
    for reason in response["reasons"]:
        print_line(f"  {describe_reason(reason)}")
    if not response["reasons"]:
        print_line("  nothing blocks it: it is waiting for its turn")
    for line in progress:
        print_line(f"  {line}")


def _path(queue: str, message_id: int, *rest: str) -> str:
    return path_of("queue", queue, "messages", str(message_id), *rest)


def _show(result: ListedOut, progress: Sequence[str] = (), *, with_body: bool = True) -> None:
    due = f" until {result['due']}" if result["due"] else ""
    consumer = f" by {printable(result['consumer'])}" if result["state"] == "leased" and "consumer" in result else ""
    state = f"{result['state']}{consumer}{due}{', retrying' if 'retrying' in result else ''}"
    attempts = counted(result["attempts"], "attempt")
    line = f"message {result['message_id']}, {state}, {attempts}, sent {result['timestamp']}"
    print_line(f"{describe_call(result)}\n  {line}" if "task" in result else line)
    for line in progress:
        print_line(f"  {line}")
    if "last_error" in result:
        print_line(f"  last error: {printable(result['last_error'])}")
    show_message(result, with_body=with_body)
    _show_traceback(result)


def _show_traceback(result: ListedOut | HistoryOut) -> None:
    if "traceback" in result:
        print_line("\n    ".join(["  traceback:", *map(printable, result["traceback"].splitlines())]))
