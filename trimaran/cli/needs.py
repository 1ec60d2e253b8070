"""The `needs` command, which prints what a task application needs in production."""

from __future__ import annotations

import os
import sys
from contextlib import redirect_stdout
from typing import Annotated

from cyclopts import Parameter

from trimaran.cli.definitions.resources import DEFAULTS, Fields, Resource, definition
from trimaran.cli.definitions.writer import file_lines
from trimaran.cli.terminal.output import UsageError, print_line, print_stderr, printable
from trimaran.storage.limits import ACCESS_PATTERNS_MAX, ACCESS_TOTAL_PATTERNS_MAX
from trimaran.storage.settings import NAME_REMEDY, QUEUE_NAME
from trimaran.tasks import needs as application
from trimaran.tasks.app import App
from trimaran.tasks.runtime.options import find_app
from trimaran.tasks.schedules import named_schedules


def needs(
    target: Annotated[str, Parameter(help="The application to load, as MODULE:NAME.")],
    /,
    *,
    grants: Annotated[
        tuple[application.Program, ...],
        Parameter(help="Print the least grants of a key for this program instead; repeatable."),
    ] = (),
) -> None:
    """Print the queues and schedules of a task application as a definitions file, or the grants of its access keys.

    It needs no cluster. A worker whose tasks enqueue other tasks is also a producer.

    ```
    trimaran needs shop.tasks:app > shop.toml
    trimaran keys create $(trimaran needs shop.tasks:app --grants worker)
    trimaran keys create $(trimaran needs shop.tasks:app --grants worker --grants producer)
    ```
    """
    try:
        with redirect_stdout(sys.stderr):  # The application may print while it is imported.
            app = find_app(target)
    except ValueError as error:
        raise UsageError(str(error)) from error
    definitions = _definitions(app)
    if grants:
        print_line(" ".join(f"--grant {each}" for each in _grants(application.grants(app, grants))))
    else:
        # The scope keeps `apply --prune` from deleting the resources of other applications. TOML is always UTF-8.
        scope = sorted({resource.name for resource in definitions})
        sys.stdout.buffer.writelines(f"{line}\n".encode() for line in file_lines(definitions, scope))


def _definitions(app: App) -> dict[Resource, Fields]:
    definitions = {}
    for name, settings in application.queues(app).items():
        if not QUEUE_NAME.fullmatch(name):
            raise UsageError(f"{printable(name)} is not a valid queue name. {NAME_REMEDY}")
        if unknown := sorted(settings.keys() - DEFAULTS["queue"].keys()):
            names = printable(", ".join(unknown))
            raise UsageError(f"queue {name} has unknown settings: {names}. Correct them in App(queues=)")
        definitions[Resource("queue", name)] = definition("queue", settings)
    for name, schedule in named_schedules(app).items():
        definitions[Resource("schedule", name)] = definition("schedule", schedule.request())
    return definitions


def _grants(patterns: dict[str, list[str]]) -> list[str]:
    """Return grants as ROLE:PATTERN[,PATTERN], within the limits of an access key."""
    if sum(map(len, patterns.values())) > ACCESS_TOTAL_PATTERNS_MAX:
        print_stderr(
            f"warning: an access key has at most {ACCESS_TOTAL_PATTERNS_MAX} patterns, so each role gets one wildcard. "
            "Check that it covers no names of other applications"
        )
        patterns = {role: [_common_pattern(names)] for role, names in patterns.items()}
    return [
        f"{role}:{','.join(names[start : start + ACCESS_PATTERNS_MAX])}"
        for role, names in patterns.items()
        for start in range(0, len(names), ACCESS_PATTERNS_MAX)
    ]


def _common_pattern(names: list[str]) -> str:
    return names[0] if len(names) == 1 else f"{os.path.commonprefix(names)}*"  # noqa: RUF071
