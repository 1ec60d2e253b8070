"""The command that runs the tasks of an application."""

from __future__ import annotations

import os
from typing import Annotated

from cyclopts import Parameter, validators

from trimaran.cli.terminal.authorities import authorities
from trimaran.cli.terminal.output import CA_VARIABLE, CommandError, Duration, UsageError
from trimaran.cli.terminal.own_key import VARIABLE, own_key
from trimaran.client.errors import TrimaranError
from trimaran.client.queues import LEASE_S
from trimaran.tasks import command
from trimaran.tasks.worker import CONCURRENCY, GRACE_S

AT_LEAST_ONE = validators.Number(gte=1)
GRACE_MS, LEASE_MS = round(1000 * GRACE_S), round(1000 * LEASE_S)


def work(
    target: Annotated[str, Parameter(help="Where the application is: MODULE:NAME.")],
    /,
    *,
    concurrency: Annotated[
        int, Parameter(validator=AT_LEAST_ONE, help="Tasks that each process runs at a time.")
    ] = CONCURRENCY,
    processes: Annotated[
        int, Parameter(validator=AT_LEAST_ONE, help="Processes: for tasks that compute, one a core.")
    ] = 1,
    queue: Annotated[tuple[str, ...], Parameter(help="Only tasks of this queue; may be repeated.")] = (),
    grace: Annotated[Duration, Parameter(help="How long tasks that run may take when it is to stop.")] = GRACE_MS,
    lease: Annotated[Duration, Parameter(help="How soon others get its tasks if it dies.")] = LEASE_MS,
) -> int:
    """Run the tasks of an application: see docs/tasks.md.

    ```
    trimaran work shop.tasks:app
    trimaran work shop.tasks:app --concurrency 50 --processes 4 --queue mails
    ```

    TRIMARAN_URL, TRIMARAN_KEY and TRIMARAN_CA say where the nodes are, unless the application does. SIGTERM and Ctrl-C
    stop it: tasks that run may end, for as long as --grace says, and all others are for other workers at once. After
    that, or another Ctrl-C, they are broken off, and run again elsewhere; the exit code is then 1.
    """
    if key := own_key():  # what was saved for commands holds for the application's clients, too
        os.environ[VARIABLE] = key
    if authority := authorities():
        os.environ[CA_VARIABLE] = str(authority)
    try:
        return command.run(command.WorkerOptions(target, concurrency, queue, grace / 1000, lease / 1000), processes)
    except ValueError as error:
        raise UsageError(str(error)) from error
    except TrimaranError as error:
        raise CommandError(str(error)) from error
