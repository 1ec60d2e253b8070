"""Sends the lines of a file in batches, and reports how far it got."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

from trimaran.api.input.queue_settings import large_body_remedy
from trimaran.api.responses import QueueOut, SentOut
from trimaran.cli.terminal.body_file import BodyFile, Line
from trimaran.cli.terminal.client import Client, Connect, Refused, Unavailable, path_of
from trimaran.cli.terminal.messages import as_message, describe_sent
from trimaran.cli.terminal.output import CommandError, UsageError, print_json, print_line, print_stderr, printable
from trimaran.storage.limits import BATCH_MESSAGES_MAX, OPERATION_BYTES_MAX

BATCH_BYTES_MAX = OPERATION_BYTES_MAX // 8
"""Maximum bytes of bodies and options in one request. JSON escapes can enlarge them sixfold."""
RETRY_TIMEOUT_S = 30.0
"""How long a batch is retried under its idempotency key, to outlast a restart or a request quota."""
PROGRESS_LINES = 100_000


class _Progress(NamedTuple):
    """The confirmed part of the file. It is replaced as a whole, so that an interrupt finds it consistent."""

    stored: int = 0
    duplicates: int = 0
    last_line: int = 0


class FileSender:
    """One run of `send --file`. `options` apply to every message."""

    def __init__(self, connect: Connect, queue: str, file: BodyFile, options: dict[str, Any], *, json: bool) -> None:
        self._connect = connect
        self._queue = queue
        self._file = file
        self._options = options
        self._json = json
        self._count = sum(1 for _ in file)
        self._progress = _Progress()
        self._in_flight = list[Line]()
        self._may_split = False
        """Whether to split a batch in half and retry if the node answers that the queue is full. Without splitting, a
        queue whose capacity is smaller than one batch would accept none of the file's lines.
        """

    def run(self) -> None:
        """Check the file, and send it. Raises `CommandError`, whose message says how to continue."""
        if not self._count:
            rest = f" from line {self._file.first_line} on" if self._file.first_line > 1 else ""
            print_stderr(f"{self._file.name} is empty{rest}: nothing was sent")
            return
        with closing(self._connect()) as client:
            info = client.request("GET", path_of("queue", self._queue), returns=QueueOut)
        self._check(info)
        try:
            with closing(self._connect(retry_timeout_s=RETRY_TIMEOUT_S)) as client:
                for batch in self._batches():
                    self._may_split = len(batch) < self._count and info["settings"]["overflow"] == "reject"
                    self._send(client, batch)
        except (Refused, Unavailable) as error:
            error.args = (f"{error}\n{self._report(is_unknown=error.is_unknown)}",)
            raise
        except KeyboardInterrupt:
            print_stderr(self._report(is_unknown=True))
            raise
        if not self._json and self._count > 1:
            print_line(self._summary())

    def _check(self, info: QueueOut) -> None:
        """Raise `CommandError` if the queue would refuse a line, or keep only the first."""
        settings = info["settings"]
        options = self._options
        name = self._file.name
        is_one_id = "dedup_id" in options
        if self._count > 1 and (is_one_id or ("key" in options and "unique" in options)):
            flag = "--dedup-id" if is_one_id else "--unique"
            raise UsageError(
                f"{flag} would make every line of {name} a duplicate of the first. Nothing was sent. "
                "Omit it; to skip repeated lines, give the queue dedup_by=content"
            )
        limit = settings["body_bytes_max"]
        too_large = (line for line in self._file if len(line.body) > limit)
        if first := next(too_large, None):
            others = sum(1 for _ in too_large)
            raise CommandError(
                f"{name}: line {first.number} has {len(first.body):,} bytes, and body_bytes_max is {limit:,}"
                + (f" ({others + 1:,} lines exceed it)" if others else "")
                + f". Nothing was sent. {large_body_remedy(limit, len(first.body))}"
            )
        held = info["ready"] if settings.get("count_only_ready") else info["backlog"] + info["delayed"] + info["dead"]
        if 0 < settings["messages_max"] < held + self._count:
            print_stderr(
                f"warning: the queue has space for {max(0, settings['messages_max'] - held):,} of {self._count:,} "
                f"messages now, and its overflow is {settings['overflow']}"
            )

    def _batches(self) -> Iterator[list[Line]]:
        batch: list[Line] = []
        size = 0
        option_bytes = len(str(self._options))
        for line in self._file:
            if batch and (len(batch) == BATCH_MESSAGES_MAX or size + len(line.body) > BATCH_BYTES_MAX):
                yield batch
                batch = []
                size = 0
            batch.append(line)
            size += len(line.body) + option_bytes
        yield batch

    def _send(self, client: Client, batch: list[Line]) -> None:
        request = {"messages": [as_message(line.body) | self._options for line in batch]}
        self._in_flight = batch
        try:
            response = client.request("POST", path_of("queue", self._queue, "messages"), request, returns=SentOut)
        except Refused as error:
            if len(batch) == 1 or not (error.slug == "too-large" or (error.slug == "queue-full" and self._may_split)):
                raise
            self._send(client, batch[: len(batch) // 2])
            self._send(client, batch[len(batch) // 2 :])
            return
        before = self._progress
        duplicates = sum("duplicate" in each for each in response["messages"])
        stored = before.stored + len(batch) - duplicates
        self._progress = _Progress(stored, before.duplicates + duplicates, batch[-1].number)
        if self._json:
            for message in response["messages"]:
                print_json(message)
            sys.stdout.flush()
        elif self._count == 1:
            print_line(describe_sent(response["messages"][0], self._queue))
        if sys.stderr.isatty() and batch[-1].number // PROGRESS_LINES > before.last_line // PROGRESS_LINES:
            print_stderr(f"{stored + self._progress.duplicates:,} of {self._count:,} lines")

    def _summary(self) -> str:
        stored, duplicates, _ = self._progress
        messages = "message" if stored == 1 else "messages"
        summary = f"sent {stored:,} {messages} to {printable(self._queue)}"
        if duplicates:
            noun = "duplicate" if duplicates == 1 else "duplicates"
            summary += f", and skipped {duplicates:,} {noun}"
        return summary

    def _report(self, *, is_unknown: bool = False) -> str:
        """Say which lines were stored, and how to send the others."""
        last = self._progress.last_line
        batch = self._in_flight
        done = f"Up to line {last} of {self._file.name}: {self._summary()}.\n" if last else ""
        if is_unknown and batch and batch[0].number > last:
            first = batch[0].number
            end = batch[-1].number
            return (
                f"{done}Lines {first} to {end} were not confirmed: either all of them were stored, or none.\n"
                f"To continue, repeat the command with --from-line {first}, which may duplicate them, "
                f"or with --from-line {end + 1} if they have arrived."
            )
        if not last:
            return "Nothing was sent."
        return f"{done}No later line was stored. To continue, repeat the command with --from-line {last + 1}."
