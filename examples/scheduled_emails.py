"""E-mails at times: a digest by a cron expression in its reader's time zone, and a reminder on one day.

    python -m examples.scheduled_emails subscribe ada@example.org --cron "0 9 * * MON-FRI" --time-zone Europe/Berlin
    python -m examples.scheduled_emails remind ada@example.org "the regatta begins" --at 2030-06-01T08:00:00+02:00
    python -m examples.scheduled_emails send --outbox mails.sqlite

The cluster keeps the time: each mail is put into the queue once, whoever leads by then, and no program has to run
meanwhile. `send` is the worker: start as many as you like, kill them as you like. Each mail has an id (for a digest,
the reader and the time that it is for), by which the outbox takes it once.
"""

from __future__ import annotations

import argparse
import re
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from trimaran import Client, Message, Queue


@dataclass
class Mail:
    reader: str
    text: str


class Outbox:
    """What was sent. A real one would be a mail provider that takes an idempotency key."""

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(path, isolation_level=None)
        self._db.execute("CREATE TABLE IF NOT EXISTS mails (id TEXT PRIMARY KEY, reader TEXT, text TEXT)")

    def send(self, mail_id: str, mail: Mail) -> None:
        """Send it, durably, unless it was sent before."""
        self._db.execute("INSERT OR IGNORE INTO mails VALUES (?, ?, ?)", (mail_id, mail.reader, mail.text))

    def sent(self) -> list[tuple[str, str, str]]:
        """Id, reader and text of every mail, by id."""
        return list(self._db.execute("SELECT * FROM mails ORDER BY id"))

    def close(self) -> None:
        """Close the file."""
        self._db.close()


def subscribe(client: Client, mails: Queue[Mail], reader: str, cron: str, time_zone: str) -> list[str]:
    """Send `reader` a digest at times; returns the next ones. Subscribing again replaces the times."""
    digest = client.schedule("digest-" + re.sub("[^A-Za-z0-9]", "-", reader)[:60])
    # While one digest waits for a worker there need not be another.
    digest.create(mails, Mail(reader, "your digest"), cron=cron, time_zone=time_zone, overlap="skip")
    return list(digest.info()["next"])


def send(message: Message[Mail], outbox: Outbox) -> None:
    """Send what is due. Should we die before the message is acked it comes again, and the outbox knows it."""
    with message:
        schedule, occurrence = message.raw.get("schedule"), message.raw.get("occurrence")
        outbox.send(f"{schedule} {occurrence}" if schedule else str(message.id), message.body)


def main(tokens: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    subscribing = commands.add_parser("subscribe", help="send a digest at times")
    subscribing.add_argument("reader")
    subscribing.add_argument("--cron", required=True)
    subscribing.add_argument("--time-zone", default="UTC")
    reminding = commands.add_parser("remind", help="send one mail at a time, years ahead if need be")
    reminding.add_argument("reader")
    reminding.add_argument("text")
    reminding.add_argument("--at", required=True, type=datetime.fromisoformat, help="2030-06-01T08:00:00+02:00")
    sending = commands.add_parser("send", help="send what is due, until interrupted")
    sending.add_argument("--outbox", type=Path, default=Path("mails.sqlite"))
    options = parser.parse_args(tokens)
    with Client() as client:
        mails = client.queue("scheduled-mails", Mail).create()
        if options.command == "subscribe":
            print("next:", ", ".join(subscribe(client, mails, options.reader, options.cron, options.time_zone)))
        elif options.command == "remind":
            mails.send(Mail(options.reader, options.text), at=options.at)
        else:
            with closing(Outbox(options.outbox)) as outbox:
                for message in mails.receive():
                    send(message, outbox)


if __name__ == "__main__":
    main()
