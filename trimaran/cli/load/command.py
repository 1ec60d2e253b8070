"""Runs `send --file`: copies the input, checks all of it, finds where to begin, and sends."""

import sqlite3
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryFile

from trimaran.api.responses import QueueOut
from trimaran.cli.load.checks import DoesNotFit, checked
from trimaran.cli.load.formats import Row, choose_format, read_rows
from trimaran.cli.load.journal import Journal, Position
from trimaran.cli.load.options import LoadOptions
from trimaran.cli.load.resume import describe_losses, resume
from trimaran.cli.load.sender import Sender
from trimaran.cli.load.source import BadInput, Source
from trimaran.cli.load.spool import Spool
from trimaran.cli.terminal.client import RETRY_TIMEOUT_S, Client, Connect, path_of
from trimaran.cli.terminal.files import file_name
from trimaran.cli.terminal.output import CommandError, Exit, UsageError, print_line, print_stderr, printable
from trimaran.cli.terminal.progress import Progress
from trimaran.common.balances import lost
from trimaran.storage.base.wording import counted


def send_file(connect: Connect, queue_name: str, file: Path, options: LoadOptions, *, json: bool) -> Exit:
    """Send a file, or the rest of it after a stopped run. Raises `CommandError`."""
    name = file_name(file)
    progress = Progress(in_place=sys.stderr.isatty() and not (json and sys.stdout.isatty()))
    with ExitStack() as stack:
        stack.callback(progress.clear)
        try:
            source = Source(file, options.encoding, stack.enter_context(TemporaryFile()))
            format_ = choose_format(source, options)
            with closing(connect()) as client:
                queue = client.request("GET", path_of("queue", queue_name), returns=QueueOut)
            journal = stack.enter_context(closing(Journal(queue, source.identity)))
            earlier = _earlier_position(journal, options)
            from_line = earlier.from_line if earlier else options.from_line
            rows = checked(read_rows(source, format_, options, from_line or 1), queue["settings"], options)
            if "before_batch" not in queue["balance"]:  # Below level 14, a node may refuse a send with a routing key.
                rows = ((line, {name: row[name] for name in row if name != "routing_key"}) for line, row in rows)
            spool = Spool(_reporting(rows, progress), stack.enter_context(TemporaryFile()))
        except BadInput as error:
            cause, remedy = map(printable, error.args)
            kind = CommandError if isinstance(error, DoesNotFit) else UsageError
            raise kind(f"{name}: {cause}. Nothing was sent.\n{remedy.rstrip('.')}.") from None
        except (OSError, sqlite3.Error) as error:
            remedy = "Set TMPDIR to a directory with free space"
            raise CommandError(f"{name} cannot be checked: {error}. Nothing was sent.\n{remedy}.") from error
        except UnicodeEncodeError:
            raise UsageError("an option is not valid Unicode. Nothing was sent") from None
        progress.clear()
        if journal.failure and not spool.is_one_batch:
            if journal.is_busy:
                raise CommandError(f"another process is sending {name} to this queue. Nothing was sent")
            print_stderr(f"the position cannot be recorded ({journal.failure}). To continue a stop, use --from-line")
        client = stack.enter_context(closing(connect(retry_timeout_s=RETRY_TIMEOUT_S)))
        # Read the queue again, because the check may have taken minutes.
        queue = client.request("GET", path_of("queue", queue_name), returns=QueueOut)
        start = Position(from_line, lost(queue["balance"]["left_by"]), queue["last_id"])
        if earlier:
            start = resume(client, queue, spool, earlier)
            print_stderr(f"continuing an earlier send of {name}, after {counted(start.count, 'message')}")
        sender = Sender(client, queue, spool, journal, start, json=json)
        sender.run(progress)
        missed = 0 if spool.is_one_batch else _losses_before_batch(client, queue_name) - start.lost
    if not spool.count:
        rest = f" from line {start.from_line} on" if start.from_line else ""
        print_stderr(f"{name} is empty{rest}: nothing was sent")
    elif not json:
        print_line(sender.summary() + (f" (read {name} as listed messages)" if format_ == "messages" else ""))
        if spool.count > 1 and (line := sender.position.first_duplicate_line):
            print_stderr(f"the first duplicate is in line {line}")
    if missed > 0:
        print_stderr(f"During the load, {describe_losses(missed)}. Rows of {name} may be among them.")
        return Exit.MESSAGES_FAILED
    return Exit.DONE


def _losses_before_batch(client: Client, queue_name: str) -> int:
    """Return the queue's losses that `queues wait` no longer counts, because the queue has run empty since."""
    with suppress(CommandError):  # Every row is stored, so the load must not look as if it had to be repeated.
        balance = client.request("GET", path_of("queue", queue_name), returns=QueueOut)["balance"]
        return lost(balance["before_batch"]) if "before_batch" in balance else 0
    return 0


def _earlier_position(journal: Journal, options: LoadOptions) -> Position | None:
    """Return the position of a stopped run, unless the flags choose another beginning."""
    found = journal.found
    return found if found and not options.start_over and options.from_line in (None, found.from_line) else None


def _reporting(rows: Iterable[Row], progress: Progress) -> Iterator[Row]:
    for count, row in enumerate(rows, 1):
        if count % 1000 == 0:
            progress.show(f"checked {count:,} rows")
        yield row
