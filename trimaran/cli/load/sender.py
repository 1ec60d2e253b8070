"""Sends checked messages in batches, and records each batch before it leaves."""

import os
import re
import sys
import time
from contextlib import suppress
from itertools import islice

import msgspec
from msgspec.structs import replace

from trimaran.api.responses import QueueOut, SentOut
from trimaran.cli.load.capacity import wait_for_capacity
from trimaran.cli.load.journal import Journal, Position, Unconfirmed, checksum_of
from trimaran.cli.load.resume import after, describe_unconfirmed
from trimaran.cli.load.spool import Entry, Spool
from trimaran.cli.terminal.client import Client, Refused, Unavailable, path_of
from trimaran.cli.terminal.messages import describe_sent
from trimaran.cli.terminal.output import CommandError, print_json, print_stderr, printable
from trimaran.cli.terminal.progress import Progress
from trimaran.storage.base.wording import counted


class Sender:
    """Sends the messages of a spool from a position on."""

    def __init__(
        self, client: Client, queue: QueueOut, spool: Spool, journal: Journal, position: Position, *, json: bool
    ) -> None:
        self._client = client
        self._info = queue
        self._queue = queue["queue"]
        self._spool = spool
        self._journal = journal
        self._json = json
        self._may_split = not spool.is_one_batch and queue["settings"]["overflow"] == "reject"
        """Whether to split a batch in half and retry if the node answers that the queue is full. Without splitting, a
        queue whose capacity is smaller than one batch would accept none of the file's lines.
        """
        self._only_message = ""
        self.position = position

    def run(self, progress: Progress) -> None:
        """Send the rest. Raises `CommandError`, whose message says how to continue."""
        progress.begin_sending(self.position.count)
        try:
            if batch := self._unconfirmed_batch():
                self._send(batch)
            for batch in self._spool.batches(self.position.count):
                rest = batch
                while rest:
                    at_least = len(rest) if self._spool.is_one_batch else 1
                    count = wait_for_capacity(self._client, self._info, rest, at_least=at_least)
                    self._send(rest[:count])
                    rest = rest[count:]
                    progress.sent(self.position.count, self._spool.count)
        except CommandError as error:
            error.args = (f"{error}\n{self._stop()}",)
            raise
        except KeyboardInterrupt:
            progress.clear()
            with suppress(CommandError, KeyboardInterrupt):
                if batch := self._unconfirmed_batch():
                    print_stderr("waiting for the last batch to be confirmed; press Ctrl-C again to stop at once")
                    self._send(batch)
            print_stderr(self._stop())
            raise
        self._journal.save(None)

    def summary(self) -> str:
        """Say what this run and the earlier ones have stored."""
        duplicates = self.position.duplicates
        stored = counted(self.position.count - duplicates, "message")
        skipped = f", and skipped {counted(duplicates, 'duplicate')}" if duplicates else ""
        return self._only_message or f"sent {stored} to {printable(self._queue)}{skipped}"

    def _unconfirmed_batch(self) -> list[Entry]:
        start = self.position.count
        pending = self.position.unconfirmed
        return list(islice(self._spool, start, start + pending.count)) if pending else []

    def _send(self, batch: list[Entry]) -> None:
        before = self.position
        pending = before.unconfirmed or Unconfirmed(
            count=len(batch),
            last_line=batch[-1].line,
            checksum=checksum_of(batch, before.checksum),
            idempotency_key=os.urandom(16).hex(),
            sent_s=time.time(),
            sender=self._client.key_id,
        )
        in_flight = replace(before, unconfirmed=pending)
        self._journal.save(in_flight)
        self.position = in_flight
        path = path_of("queue", self._queue, "messages")
        request = {"messages": [msgspec.Raw(entry.message) for entry in batch]}
        try:
            response = self._client.post_repeatably(path, request, pending.idempotency_key, returns=SentOut)
        except (Refused, Unavailable) as error:
            slug = error.slug if isinstance(error, Refused) else ""
            # A failed repetition says nothing of the first attempt, unless the queue itself has refused the batch.
            if not error.is_unknown and (before.unconfirmed is None or slug in ("queue-full", "too-large")):
                self.position = replace(before, unconfirmed=None)
            if len(batch) == 1 or not (slug == "too-large" or (slug == "queue-full" and self._may_split)):
                if place := re.search(r"\$\.messages\[(\d+)\]", str(error)):
                    error.args = (f"line {batch[int(place[1])].line}: {error}",)
                raise
            self._send(batch[: len(batch) // 2])
            self._send(batch[len(batch) // 2 :])
        else:
            self._confirm(batch, pending, response)

    def _confirm(self, batch: list[Entry], pending: Unconfirmed, response: SentOut) -> None:
        before = self.position
        sent = response["messages"]
        skipped = [entry.line for entry, each in zip(batch, sent, strict=True) if "duplicate" in each]
        self.position = replace(
            after(before, pending),
            last_id=max(before.last_id, *(each["message_id"] for each in sent)),
            duplicates=before.duplicates + len(skipped),
            first_duplicate_line=before.first_duplicate_line or min(skipped, default=0),
        )
        if self._json:
            for message in sent:
                print_json(message)
            sys.stdout.flush()
        elif self._spool.count == 1:
            self._only_message = describe_sent(sent[0], self._queue)

    def _stop(self) -> str:
        """Record the position. Returns a text that says which lines were stored, and how to send the others."""
        position = self.position
        has_begun = position.count or position.unconfirmed
        with suppress(CommandError):  # The previous record is still valid.
            self._journal.save(position if has_begun else None)
        if not has_begun:
            return "Nothing was sent."
        done = f"Up to line {position.last_line}: {self.summary()}.\n" if position.count else ""
        if batch := self._unconfirmed_batch():
            if self._journal.failure:
                return done + describe_unconfirmed(position, batch)
            return (
                f"{done}Lines {batch[0].line} to {batch[-1].line} were not confirmed. "
                "To continue without duplicates, repeat the command, if possible within three minutes."
            )
        flag = f"--from-line {position.last_line + 1}"
        how = f" with {flag}" if self._journal.failure else f". On another machine, add {flag}"
        return f"{done}No later line was stored. To continue, repeat the command{how}."
