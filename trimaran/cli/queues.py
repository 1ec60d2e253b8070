"""`trimaran queues`: manages queues."""

import json
from contextlib import suppress
from difflib import get_close_matches
from typing import Annotated, Any, cast

from cyclopts import App, Parameter

from trimaran.api.input.balances import describe_balance
from trimaran.api.input.effects import phrases_of
from trimaran.api.input.queue_settings import JSON_EXAMPLES, field_name, parse_queue_setting
from trimaran.api.responses import EffectsOut, PurgedOut, QueueOut, QueuePutOut, RetriedNowOut
from trimaran.cli.queue_wait import wait
from trimaran.cli.terminal.client import Client, Connect, Refused, path_of
from trimaran.cli.terminal.existing import refuse_differences
from trimaran.cli.terminal.options import Duration, one_value_each
from trimaran.cli.terminal.output import (
    UsageError,
    print_fields,
    print_stderr,
    print_table,
    printable,
)
from trimaran.cli.terminal.prompt import Yes, require_terminal
from trimaran.cli.terminal.runner import Result, runner
from trimaran.client.declarations import differences, set_command
from trimaran.storage.settings import QueueSettings

Queue = Annotated[str, Parameter(help="The queue.")]
Confirmed = Annotated[bool, Parameter(alias="-y", help="Do not ask for confirmation.")]

queues = App(
    name="queues",
    help="""List, create, change, show, pause, purge and delete queues. Without a subcommand, it lists them.

    ```
    trimaran queues
    trimaran queues create orders --lease 1m
    trimaran queues show orders
    ```
    """,
)
queues.command(wait)


@queues.default
@queues.command(name="list")
@runner
def list_(client: Client) -> Result:
    """List all queues with their counts.

    ```
    trimaran queues list
    trimaran queues list --json | jq -r '.queues[].queue'
    ```
    """
    found = client.pages("/v1/queues", "queue", returns=QueueOut)
    return Result({"queues": found}, lambda: _print_queues(found))


def _print_queues(found: list[QueueOut]) -> None:
    columns = ("queue", "ready", "leased", "delayed", "dead", "bytes", "oldest")
    rows = ([queue.get(column) for column in columns] for queue in found)
    empty = "There are no queues yet. Create one: trimaran queues create NAME"
    print_table(columns, rows, numbers=columns[1:-1], empty=empty)
    if paused := [queue["queue"] for queue in found if queue["settings"]["paused"]]:
        print_stderr(f"paused: {printable(', '.join(paused))}")
    if throttled := [queue["queue"] for queue in found if "throttled" in queue]:
        print_stderr(f"throttled: {printable(', '.join(throttled))}")


@queues.command
@runner
def create(
    connect: Connect,
    queue: Queue,
    /,
    *,
    lease: Annotated[Duration | None, Parameter(help="Default lease duration: 30s, 5m, 12h.")] = None,
    retention: Annotated[Duration | None, Parameter(help="Drop a message that is not acked within this time.")] = None,
    delete_unused_after: Annotated[
        Duration | None, Parameter(help="Delete the queue, with its messages, after it has been unused for this long.")
    ] = None,
    set_: Annotated[
        tuple[str, ...], Parameter(name="--set", help="SETTING=VALUE, for any setting: 30s, 10MiB, true, or JSON.")
    ] = (),
) -> Result:
    """Create a queue. If it exists with other values for the given settings, fail and change nothing.

    ```
    trimaran queues create orders
    trimaran queues create thumbnails --lease 10m
    trimaran queues create replies --delete-unused-after 1h
    trimaran queues create mails --set attempts_max=5 --set dead_letter_queue=dead --set fair=true
    trimaran queues create calls --set 'rate={"messages": 10, "per": "1m"}'
    ```
    """
    given = {"lease_ms": lease, "retention_ms": retention, "delete_unused_after_ms": delete_unused_after}
    flags = [(name, value) for name, value in given.items() if value is not None]
    settings: dict[str, Any] = one_value_each([*flags, *map(_setting, set_)])
    client = connect()
    try:
        response = client.request("PUT", path_of("queue", queue), settings, returns=QueuePutOut, only_new=True)
    except Refused as refused:
        if refused.slug != "queue-exists":
            raise
        existing = client.request("GET", path_of("queue", queue), returns=QueueOut)
        change = differences(existing["settings"], settings)
        refuse_differences(f"queue {queue}", change, set_command(queue, change))
        response = cast("QueuePutOut", {**existing, "changed": False})
    return Result(response, f"queue {printable(queue)} is ready", _warnings(response))


@queues.command(name="set")
@runner
def set_settings(
    client: Client,
    queue: Queue,
    settings: Annotated[tuple[str, ...], Parameter(help="SETTING=VALUE, such as 30s, 10MiB, true, or JSON.")],
    /,
    *,
    yes: Yes = False,
) -> Result:
    """Change some settings of a queue, and keep the others.

    A change that drops messages needs your confirmation, or --yes.

    ```
    trimaran queues set orders attempts_max=5
    trimaran queues set orders lease=1m dead_letter_queue=dead
    ```
    """
    changes = one_value_each(map(_setting, settings))
    response = client.request("PATCH", path_of("queue", queue), changes, returns=QueuePutOut, yes=yes)
    state = "is changed" if response["changed"] else "already had these settings"
    return Result(response, f"queue {printable(queue)} {state}", _warnings(response))


@queues.command
@runner
def show(client: Client, queue: Queue, /) -> Result:
    """Show one queue's counts and settings, and its balance: what entered, minus what left, is what it holds.

    ```
    trimaran queues show orders
    ```
    """
    response = client.request("GET", path_of("queue", queue), returns=QueueOut)
    balance = {"balance": describe_balance(response["balance"])} if "balance" in response else {}
    return Result(response, lambda: print_fields({**response, **balance}))


@queues.command
@runner
def pause(client: Client, queue: Queue, /) -> Result:
    """Stop delivering a queue's messages. Sends are still accepted, and leased messages can still be acked.

    ```
    trimaran queues pause orders
    ```
    """
    response = client.request("POST", path_of("queue", queue, "pause"), {}, returns=QueuePutOut)
    return Result(response, f"queue {printable(queue)} is paused")


@queues.command
@runner
def resume(client: Client, queue: Queue, /) -> Result:
    """Resume the deliveries of a queue that is paused, or that a consumer has throttled.

    ```
    trimaran queues resume orders
    ```
    """
    response = client.request("POST", path_of("queue", queue, "resume"), {}, returns=QueuePutOut)
    state = "is resumed" if response["changed"] else "was not paused"
    return Result(response, f"queue {printable(queue)} {state}")


@queues.command
@runner
def retry_now(client: Client, queue: Queue, /) -> Result:
    """End the delay of all messages that wait for a retry, as after a repair. Delayed sends keep their time.

    ```
    trimaran queues retry-now orders
    ```
    """
    response = client.request("POST", path_of("queue", queue, "retry-now"), {}, returns=RetriedNowOut)
    return Result(response, f"messages of {printable(queue)} retried: {response['retried']:,}")


@queues.command
@runner
def purge(connect: Connect, queue: Queue, /, *, yes: Confirmed = False) -> Result:
    """Delete all messages in a queue, including leased ones.

    ```
    trimaran queues purge orders --yes
    ```
    """
    require_terminal(f"This deletes every message in the queue {printable(queue)}.", yes=yes)
    client = connect()
    path = path_of("queue", queue, "purge")
    accepted = client.ask("POST", path, f"empties the queue {queue}", yes=yes)
    response = client.request("POST", path, {}, returns=PurgedOut, yes=accepted)
    return Result(response, f"queue {printable(queue)} is empty")


@queues.command
@runner
def delete(connect: Connect, queue: Queue, /, *, yes: Confirmed = False) -> Result:
    """Delete a queue with its messages and its subscriptions, and pause its schedules.

    ```
    trimaran queues delete orders --yes
    ```
    """
    require_terminal(f"This deletes the queue {printable(queue)} and every message in it.", yes=yes)
    client = connect()
    path = path_of("queue", queue)
    accepted = client.ask("DELETE", path, f"deletes the queue {queue}", yes=yes)
    done = client.request("DELETE", path, returns=EffectsOut, yes=accepted)
    effects = done["effects"] if done else []
    text = "\n  ".join(
        map(printable, [f"queue {queue} is deleted{', which also' if effects else ''}", *phrases_of(effects)])
    )
    return Result({"queue": queue, "deleted": True} | ({"effects": effects} if effects else {}), text)


def _setting(text: str) -> tuple[str, Any]:
    name, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not name:
        raise UsageError(f"--set {text!r} is not SETTING=VALUE")
    try:
        name = field_name(name, value)
        known = QueueSettings.__struct_fields__
        if hint := _json_hint(name, value):
            print_stderr(f"trimaran: {hint}")
        elif name not in known:
            # Suggest a similar name, but send the setting anyway. The node may run a newer release that knows it.
            for similar in get_close_matches(name, [each.removesuffix("_ms") for each in known], 1):
                print_stderr(f"trimaran: {printable(name)}: did you mean {similar}?")
        return name, parse_queue_setting(name, value)
    except ValueError as error:
        raise UsageError(f"{printable(name)}: {error}") from None


def _json_hint(name: str, value: str) -> str:
    """Return an example if a setting that takes JSON was written in another form, such as `backoff.base=30s`."""
    setting, dot, _ = name.partition(".")
    if (example := JSON_EXAMPLES.get(setting)) is None:
        return ""
    with suppress(ValueError, RecursionError):
        if not dot and isinstance(json.loads(value), type(json.loads(example)) | None):
            return ""
    return f"{setting} takes its whole value as JSON, for example: '{setting}={example}'"


def _warnings(response: QueuePutOut) -> list[str]:
    """Return the node's warnings about a queue's settings."""
    return [f"trimaran: {printable(warning)}" for warning in response.get("warnings", ())]
