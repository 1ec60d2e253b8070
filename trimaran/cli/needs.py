"""The `needs` command, which prints the queues, schedules and access rights that a task application requires."""

import sys
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout
from typing import Annotated

import msgspec
from cyclopts import Parameter

from trimaran.cli.definitions.resources import DEFAULTS, Fields, Resource, definition
from trimaran.cli.definitions.writer import file_lines
from trimaran.cli.terminal.output import UsageError, print_line, print_stderr, printable
from trimaran.storage.limits import ACCESS_PATTERNS_MAX, ACCESS_TOTAL_PATTERNS_MAX
from trimaran.storage.roles import is_pattern, matcher
from trimaran.storage.settings import NAME_REMEDY, QUEUE_NAME, QueueSettings
from trimaran.supervision.options import find_app
from trimaran.tasks import needs as application
from trimaran.tasks.app import App
from trimaran.tasks.schedules import named_schedules


def needs(
    target: Annotated[str, Parameter(help="The application to load, as MODULE:NAME.")],
    /,
    *,
    scope: Annotated[
        tuple[str, ...], Parameter(help="The file's scope, a pattern that covers the application's names; repeatable.")
    ] = (),
    grants: Annotated[
        tuple[application.Program, ...],
        Parameter(help="Print the minimal grants for this program's key instead; repeatable."),
    ] = (),
) -> None:
    """Print the queues, topics and schedules of a task application as a definitions file, or its keys' grants.

    The command does not connect to a cluster. If a worker runs tasks that enqueue other tasks, add --grants producer
    when you create the worker's key.

    ```
    trimaran needs shop.tasks:app --scope 'shop-*' > shop.toml
    trimaran keys create $(trimaran needs shop.tasks:app --grants worker)
    trimaran keys create $(trimaran needs shop.tasks:app --grants worker --grants producer)
    ```
    """
    try:
        # Anything that the application prints during its import must not become part of the definitions file.
        with redirect_stdout(sys.stderr):
            app = find_app(target)
    except ValueError as error:
        raise UsageError(str(error)) from error
    definitions = _definitions(app)
    if grants:
        print_line(" ".join(f"--grant {each}" for each in _grants(application.grants(app, grants))))
    else:
        _check_scope(scope, definitions)
        # Write bytes, because a TOML file must be UTF-8 whatever the locale's encoding is.
        sys.stdout.buffer.writelines(f"{line}\n".encode() for line in file_lines(definitions, scope))


def _check_scope(scope: Sequence[str], resources: Iterable[Resource]) -> None:
    for pattern in scope:
        if not is_pattern(pattern):
            raise UsageError(f"--scope {printable(pattern)}: give one name pattern for each --scope, such as 'shop-*'")
    covers = matcher(scope or ["*"])
    if outside := [resource.name for resource in resources if not covers(resource.name)]:
        raise UsageError(f"--scope does not cover {', '.join(outside)}: add a --scope for these names")


def _definitions(app: App) -> dict[Resource, Fields]:
    definitions = {}
    for name, settings in application.queues(app).items():
        if not QUEUE_NAME.fullmatch(name):
            raise UsageError(f"{printable(name)} is not a valid queue name. {NAME_REMEDY}")
        if unknown := sorted(settings.keys() - DEFAULTS["queue"].keys()):
            names = printable(", ".join(unknown))
            raise UsageError(f"queue {name} has unknown settings: {names}. Correct them in App(queues=)")
        try:
            msgspec.convert(settings, QueueSettings)
        except msgspec.ValidationError as error:
            raise UsageError(f"queue {name}: {printable(str(error))}. Correct that in App(queues=)") from None
        definitions[Resource("queue", name)] = definition("queue", settings)
    for name in app.topics:
        if not QUEUE_NAME.fullmatch(name):
            raise UsageError(f"{printable(name)} is not a valid topic name. {NAME_REMEDY}")
        definitions[Resource("topic", name)] = definition("topic", {"fifo": name.endswith(".fifo")})
    for name, schedule in named_schedules(app).items():
        definitions[Resource("schedule", name)] = definition("schedule", schedule.request())
    return definitions


def _grants(patterns: dict[str, list[str]]) -> list[str]:
    """Return grants as ROLE:PATTERN[,PATTERN], within the limits of an access key."""
    # An access key may have only a limited number of patterns. While there are too many, take the next role and replace
    # all its names with one wildcard pattern. A wildcard may match more names than intended, so begin with the
    # read-only roles, where that does the least harm.
    for role in ("viewer", "monitor", "producer", "consumer"):
        if role in patterns and sum(map(len, patterns.values())) > ACCESS_TOTAL_PATTERNS_MAX:
            patterns = patterns | {role: [_common_pattern(patterns[role])]}
            print_stderr(
                f"warning: an access key has at most {ACCESS_TOTAL_PATTERNS_MAX} patterns, so the grant "
                f"{role}:{patterns[role][0]} has a wildcard. Check that it covers no names of other applications"
            )
    return [
        f"{role}:{','.join(names[start : start + ACCESS_PATTERNS_MAX])}"
        for role, names in patterns.items()
        for start in range(0, len(names), ACCESS_PATTERNS_MAX)
    ]


def _common_pattern(names: list[str]) -> str:
    """Return one pattern that matches all `names`: their common prefix, followed by a wildcard."""
    if len(names) == 1:
        return names[0]
    prefix = min(names, default="")
    while not all(name.startswith(prefix) for name in names):
        prefix = prefix[:-1]
    return f"{prefix}*"
