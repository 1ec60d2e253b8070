"""`trimaran queues wait`: waits until a queue has no unfinished message."""

import shutil
import sys
import time
from dataclasses import asdict
from datetime import timedelta
from typing import Annotated

from cyclopts import Parameter

from trimaran.cli.terminal.client import Connect, path_of
from trimaran.cli.terminal.options import Duration
from trimaran.cli.terminal.output import CommandError, Exit, print_line, print_stderr, printable
from trimaran.cli.terminal.polling import PROGRESS_S, REMINDER_S
from trimaran.cli.terminal.runner import Result, runner
from trimaran.common.advice import with_name_as_argument
from trimaran.common.balances import LOSS_CAUSES
from trimaran.storage.base.wording import counted
lazy from trimaran.client.queue_watch import QueueOutcome, QueueProgress, QueueWatch

RETRY_TIMEOUT_S = 2.0
"""How long a single request is retried. After that, the whole poll is repeated."""
_ERASE_LINE = "\r\x1b[K"


class TimedOut(CommandError):
    """The queue still had unfinished messages when the time was up."""

    code = Exit.TIMED_OUT


@runner
def wait(
    connect: Connect,
    queue: Annotated[str, Parameter(help="The queue.")],
    /,
    *,
    timeout: Annotated[Duration | None, Parameter(help="The longest time to wait. Default: no limit.")] = None,
) -> Result:
    """Wait until a queue has no ready, leased or delayed message, and no redrive or workflow will add one.

    ```
    trimaran queues wait orders --timeout 2h
    ```

    The access key needs the role monitor on the queue, and viewer on its dead-letter queue. Redrives and workflows of
    queues that the key may not see are not waited for.

    Exit code 6: the queue has dead letters, in itself or in its dead-letter queue, or a message of the latest batch has
    expired, or was dropped, deleted or purged. A batch begins when a message enters a queue that is done. Exit code 7:
    the timeout has passed.
    """
    path = path_of("queue", queue)
    client = connect(retry_timeout_s=RETRY_TIMEOUT_S)
    watch = QueueWatch(client.nodes, queue, None if timeout is None else timedelta(milliseconds=timeout))
    display = _Display()
    try:
        while isinstance(state := client.run(watch.poll(), path), QueueProgress):
            display.show(state)
    except TimeoutError as error:
        raise TimedOut(f"timed out: {printable(str(error))}") from None
    finally:
        display.erase()
    outcome = state
    document = {"queue": queue, "succeeded": outcome.succeeded, **asdict(outcome)}
    code = Exit.DONE if outcome.succeeded else Exit.MESSAGES_FAILED
    return Result(document, lambda: _print_outcome(queue, outcome), code=code)


class _Display:
    """The progress on standard error: one line that is rewritten in a terminal, and otherwise an occasional line."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._printed_s = time.monotonic()
        self._printed: QueueProgress | None = None

    def show(self, progress: QueueProgress) -> None:
        parts = [f"{progress.unfinished:,} left", f"{progress.acked:,} acked during this wait"]
        if progress.seconds_left is not None:
            parts.append(f"about {timedelta(seconds=round(progress.seconds_left))} to go")
        if progress.waiting_for:
            parts.append(printable(progress.waiting_for))
        line = ", ".join(parts)
        if self._is_terminal:
            # The cursor returns to the start, so that a warning replaces the line.
            sys.stderr.write(f"{_ERASE_LINE}{line[: shutil.get_terminal_size().columns - 1]}\r")
            sys.stderr.flush()
            return
        is_news = self._printed is None or self._printed.waiting_for != progress.waiting_for
        if time.monotonic() - self._printed_s >= (PROGRESS_S if is_news else REMINDER_S):
            self._printed_s = time.monotonic()
            self._printed = progress
            print_stderr(line)

    def erase(self) -> None:
        if self._is_terminal:
            sys.stderr.write(_ERASE_LINE)
            sys.stderr.flush()


def _print_outcome(queue: str, outcome: QueueOutcome) -> None:
    causes = {cause: getattr(outcome, cause) for cause in LOSS_CAUSES}
    causes["dead-lettered and then removed"] = outcome.dead_removed
    results = [counted(outcome.dead, "dead letter") if outcome.dead else "no dead letters"]
    if total := sum(causes.values()):
        details = ", ".join(f"{count:,} {cause}" for cause, count in causes.items() if count)
        results.append(f"{counted(total, 'lost message')} ({details})")
    print_line(f"queue {printable(queue)} is done, with {' and '.join(results)}")
    for holder in outcome.dead_in:
        selection = "--state dead" if holder == queue else f"--source={queue}"
        print_line(with_name_as_argument(f"List them: trimaran message list {holder} {selection}", holder))
