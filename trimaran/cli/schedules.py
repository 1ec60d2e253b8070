"""`trimaran schedules`: manages schedules."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from cyclopts import App, Parameter

from trimaran.api.responses import ScheduleOut, SchedulePutOut
from trimaran.cli.terminal.client import Client, Connect, Refused, path_of
from trimaran.cli.terminal.options import Duration
from trimaran.cli.terminal.output import (
    UsageError,
    print_fields,
    print_stderr,
    print_table,
    printable,
)
from trimaran.cli.terminal.runner import Result, runner

Name = Annotated[str, Parameter(help="The schedule.")]

schedules = App(
    name="schedules",
    help="""List, create, show, pause, resume and delete schedules. Without a subcommand, it lists them.

    ```
    trimaran schedules set digest mails "what is new" --cron "0 9 * * MON-FRI" --time-zone Europe/Berlin
    trimaran schedules show digest
    trimaran schedules pause digest
    ```
    """,
)


@schedules.default
@schedules.command(name="list")
@runner
def list_(client: Client) -> Result:
    """List all schedules, with their next occurrences.

    ```
    trimaran schedules list
    ```
    """
    found = client.pages("/v1/schedules", "schedule", returns=ScheduleOut)
    return Result({"schedules": found}, lambda: _print_schedules(found))


def _print_schedules(found: list[ScheduleOut]) -> None:
    columns = ("schedule", "when", "to", "next", "sent", "last error")
    empty = "There are no schedules yet. Create one: trimaran schedules set NAME QUEUE BODY --cron '0 9 * * *'"
    print_table(columns, (_row(schedule) for schedule in found), numbers=("sent",), empty=empty)
    if skips := [f"{each['schedule']} ({each['skipped']:,})" for each in found if each["skipped"]]:
        print_stderr(f"runs skipped: {printable(', '.join(skips))}")


@schedules.command(name="set")
@runner
def set_(
    connect: Connect,
    name: Name,
    queue: Annotated[str, Parameter(help="The queue to send to; omit it with --topic.")],
    body: Annotated[str | None, Parameter(help="The message.")] = None,
    /,
    *,
    topic: Annotated[str | None, Parameter(help="Publish to this topic instead.")] = None,
    routing_key: Annotated[str | None, Parameter(help="With --topic: the routing key.")] = None,
    cron: Annotated[
        str | None, Parameter(help="A cron expression: minute, hour, day of month, month, day of week.")
    ] = None,
    time_zone: Annotated[str | None, Parameter(help="The time zone for --cron, such as Europe/Berlin.")] = None,
    every: Annotated[Duration | None, Parameter(help="An interval, instead of --cron: 30s, 5m, 12h.")] = None,
    overlap: Annotated[
        Literal["allow", "skip"], Parameter(help="skip: send nothing while the previous message is still queued.")
    ] = "allow",
    catch_up: Annotated[
        Literal["none", "one", "all"], Parameter(help="Which occurrences to send after an outage or a pause.")
    ] = "one",
) -> Result:
    """Create or replace a schedule. A paused schedule stays paused.

    ```
    trimaran schedules set digest mails "what is new" --cron "0 9 * * MON-FRI" --time-zone Europe/Berlin
    trimaran schedules set beat jobs tick --every 1m --overlap skip
    trimaran schedules set news "what is new" --topic news --cron @daily
    ```
    """
    target: dict[str, str | None] = {"queue": queue}
    if topic is not None:
        if body is not None:
            raise UsageError("give either a queue or --topic")
        target = {"topic": topic}
        body = queue
    elif body is None:
        raise UsageError("a destination and a body are required: NAME QUEUE BODY, or NAME BODY --topic TOPIC")
    given = target | {"routing_key": routing_key, "cron": cron, "time_zone": time_zone, "every_ms": every}
    params: dict[str, Any] = {field: value for field, value in given.items() if value is not None}
    params |= {"message": {"body": body}, "overlap": overlap, "catch_up": catch_up}
    client = connect()
    params["paused"] = _is_paused(client, name)
    response = client.request("PUT", path_of("schedule", name), params, returns=SchedulePutOut)
    return Result(response, _describe_next(response))


@schedules.command
@runner
def show(client: Client, name: Name, /) -> Result:
    """Show a schedule's settings, next occurrences and status.

    ```
    trimaran schedules show digest
    ```
    """
    response = client.request("GET", path_of("schedule", name), returns=ScheduleOut)
    return Result(response, lambda: print_fields(response))


@schedules.command
@runner
def pause(client: Client, name: Name, /) -> Result:
    """Pause a schedule.

    ```
    trimaran schedules pause digest
    ```
    """
    return _set_paused(client, name, paused=True)


@schedules.command
@runner
def resume(client: Client, name: Name, /) -> Result:
    """Resume a paused schedule. Its catch_up setting decides which missed occurrences are sent.

    ```
    trimaran schedules resume digest
    ```
    """
    return _set_paused(client, name, paused=False)


@schedules.command
@runner
def delete(client: Client, name: Name, /) -> Result:
    """Delete a schedule. Messages that it has sent stay.

    ```
    trimaran schedules delete digest
    ```
    """
    client.request("DELETE", path_of("schedule", name))
    return Result({"schedule": name, "deleted": True}, f"schedule {printable(name)} is deleted")


def _is_paused(client: Client, name: str) -> bool:
    try:
        return client.request("GET", path_of("schedule", name), returns=ScheduleOut)["paused"]
    except Refused as refused:
        if refused.slug != "schedule-not-found":
            raise
        return False


def _set_paused(client: Client, name: str, *, paused: bool) -> Result:
    client.request("PATCH", path_of("schedule", name), {"paused": paused})
    response = client.request("GET", path_of("schedule", name), returns=ScheduleOut)
    return Result(response, _describe_next(response))


def _describe_next(response: SchedulePutOut | ScheduleOut) -> str:
    name = printable(response["schedule"])
    times = response["next"]
    if not times:
        return f"schedule {name} sends nothing until it is resumed"
    return f"schedule {name} sends next at {times[0]}, then at {', '.join(times[1:3]) or 'no later time'}"


def _row(schedule: ScheduleOut) -> list[Any]:
    when = f"{schedule['cron']} {schedule['time_zone']}" if "cron" in schedule else f"every {schedule['every_ms']} ms"
    to = schedule["queue"] if "queue" in schedule else f"topic {schedule['topic']}"
    following = "paused" if schedule["paused"] else (schedule["next"] or ["never"])[0]
    last_error = schedule["last_error"]["detail"] if "last_error" in schedule else None
    return [schedule["schedule"], when, to, following, schedule["sent"], last_error]
