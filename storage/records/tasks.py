"""Work that goes on by itself: schedules, and redrives of dead letters."""

from __future__ import annotations

import msgspec

from trimaran.storage.options import Plan
from trimaran.storage.settings import Rate

NEVER = -1
"""The `next_ms` of a schedule that has come to its end."""


class Schedule(msgspec.Struct, array_like=True):
    """A schedule: its plan, and what came of it."""

    name: str
    plan: Plan
    created_ms: int
    changed_ms: int
    version: int = 1
    """Counts its plans."""
    next_ms: int = 0
    """When it sends next; 0: the leader finds that out, from `after_ms` on; `NEVER`: not again."""
    after_ms: int = 0
    resumed_ms: int = 0
    """Times up to this were missed, because it was paused."""
    caught_up: int = 0
    """Missed times that were caught up with, one after another."""
    sent: int = 0
    skipped: int = 0
    """Times that were left out because the message before was still there, the last at `skipped_ms`."""
    skipped_ms: int = 0
    last_ms: int = 0
    """The time that the last message was for. It was sent at `last_sent_ms`."""
    last_sent_ms: int = 0
    last_id: int = 0
    """Its id in the queue with the number `last_number`."""
    last_number: int = 0
    missed_ms: int = 0
    """From here on times were left out, the last time that some were."""
    trouble: str = ""
    """Why the last time came to nothing, at `trouble_ms`; empty: it went well."""
    trouble_ms: int = 0
    owner: str = ""
    """The access key that created it."""


class RedriveFilter(msgspec.Struct, array_like=True, frozen=True):
    """Which dead letters are wanted: filters in JSON (see `storage.filters.filter`). All must match; empty: all do."""

    dead: str = ""
    """Of why they were given up."""
    attributes: str = ""
    body: str = ""


class Moved(msgspec.Struct, array_like=True):
    """`count` messages that a task has moved to a queue. They are among its ids `first_id` … `last_id`."""

    queue: str
    number: int
    first_id: int
    last_id: int
    count: int


class Redrive(msgspec.Struct, array_like=True):
    """A task that moves dead letters of a queue, or moves back those that another has moved."""

    task: int
    to: str
    filter: RedriveFilter
    rate: Rate | None
    undoes: int
    """The task whose messages it moves back; 0: none."""
    started_ms: int
    messages: int
    """Messages that were there when it began, with ids below `until_id`."""
    until_id: int
    state: str = "running"
    """Or "done", "cancelled", or "stopped" because of `cause` (a refusal's code) at the queue `detail`."""
    cause: str = ""
    detail: str = ""
    ended_ms: int = 0
    step: int = 0
    """Steps that were taken."""
    target: int = 0
    """Of an undo: which of `targets` it is at."""
    after: int = 0
    """It has looked at messages with ids up to this."""
    looked: int = 0
    moved: int = 0
    held: int = 0
    """Messages that were wanted, but leased."""
    targets: list[Moved] = []
    """Messages that it has moved, by queue; of an undo, those that it moves back."""
    due_ms: int = 0
    """When it takes its next step; 0: never."""
    served_us: int = 0
    """The theoretical arrival time of its rate (`storage.work.rates`)."""
    patterns: list[str] = []
    """For which queues whoever began it may do so."""


decode_schedule = msgspec.msgpack.Decoder(Schedule).decode
decode_redrive = msgspec.msgpack.Decoder(Redrive).decode
