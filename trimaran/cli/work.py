"""The `work` command, which runs task workers."""

from __future__ import annotations

import os
from typing import Annotated

from cyclopts import Parameter, validators

from trimaran.cli.terminal.ca import ca_file
from trimaran.cli.terminal.output import CA_VARIABLE, CommandError, Duration, UsageError
from trimaran.cli.terminal.saved_key import VARIABLE, saved_key
from trimaran.client.errors import TrimaranError
from trimaran.client.queues import LEASE_S
from trimaran.tasks import command
from trimaran.tasks.worker import CONCURRENCY, GRACE_S

AT_LEAST_ONE = validators.Number(gte=1)
GRACE_MS, LEASE_MS = round(1000 * GRACE_S), round(1000 * LEASE_S)


def work(
    target: Annotated[str, Parameter(help="The application to load, as MODULE:NAME.")],
    /,
    *,
    concurrency: Annotated[
        int, Parameter(validator=AT_LEAST_ONE, help="Maximum number of concurrent tasks per process.")
    ] = CONCURRENCY,
    processes: Annotated[
        int, Parameter(validator=AT_LEAST_ONE, help="Number of worker processes. Use one per core for CPU-bound tasks.")
    ] = 1,
    queue: Annotated[tuple[str, ...], Parameter(help="Consume only this queue; may be repeated.")] = (),
    grace: Annotated[Duration, Parameter(help="How long running tasks may take to finish at shutdown.")] = GRACE_MS,
    lease: Annotated[Duration, Parameter(help="How soon a dead worker's tasks are redelivered.")] = LEASE_MS,
) -> int:
    """Run a worker for an application's tasks.

    ```
    trimaran work shop.tasks:app
    trimaran work shop.tasks:app --concurrency 50 --processes 4 --queue emails
    ```

    The worker uses TRIMARAN_URL, TRIMARAN_KEY and TRIMARAN_CA, unless the application sets its own connection options.
    On SIGTERM or Ctrl-C it releases prefetched tasks to other workers, and gives running tasks --grace to finish. After
    that time, or on a second Ctrl-C, it interrupts them so that they run again elsewhere, and exits with code 1.
    """
    if key := saved_key():  # The application's clients use the CLI's saved key too.
        os.environ[VARIABLE] = key
    if authority := ca_file():
        os.environ[CA_VARIABLE] = str(authority)
    try:
        return command.run(command.WorkerOptions(target, concurrency, queue, grace / 1000, lease / 1000), processes)
    except ValueError as error:
        raise UsageError(str(error)) from error
    except TrimaranError as error:
        raise CommandError(str(error)) from error
