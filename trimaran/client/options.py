"""Options of messages and settings of queues, in Python's words: seconds or `timedelta`, and `datetime`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict

Duration = float | timedelta
"""Seconds, or a `timedelta`."""
Attributes = Mapping[str, str | int | float | bool | bytes]


class Changes(TypedDict, total=False):
    """Options of a message that can still be changed after it was sent."""

    delay: Duration
    """Deliver it so much later."""
    at: datetime
    """Deliver it then."""
    ttl: Duration
    """Forget it if nobody has had it for so long."""
    priority: int
    """0 to 9, higher first."""
    attributes: Attributes
    """Labels, which filters can look at."""


class Options(Changes, total=False):
    """What a message may have beside its body."""

    group: str
    """Order in fifo queues, turns in fair ones, limits by group."""
    key: str
    """Yours, to find it by: `queue.find(key)`."""
    unique: bool
    """Not while a message with the same key waits or is worked on: the answer is that one's id."""
    dedup_id: str
    """Sent again within the queue's window, it is the same message."""


class Settings(TypedDict, total=False):
    """What a queue can be told. docs/protocol.md says what each does; `backoff` and the rates are written as there."""

    fifo: bool
    lease: Duration
    attempts_max: int
    dead_letter_queue: str | None
    backoff: Mapping[str, Any] | None
    body_bytes_max: int
    retention: Duration
    on_expiry: Literal["drop", "dead_letter"]
    delay: Duration
    messages_max: int
    bytes_max: int
    overflow: Literal["reject", "drop_oldest", "dead_letter"]
    dedup_window: Duration
    dedup_max: int
    dedup_by: Literal["id", "content", "required_id"]
    dedup_scope: Literal["queue", "group"]
    fair: bool
    ageing: Duration
    concurrency_max: int
    group_concurrency_max: int
    rate: Mapping[str, int] | None
    group_rate: Mapping[str, int] | None
    single_active: bool
    history: Duration
    wait: Duration
    dead_letters_from: list[str] | None
    tags: dict[str, str]
    delete_unused_after: Duration


DURATIONS = frozenset(
    {"lease", "retention", "delay", "dedup_window", "ageing", "history", "wait", "delete_unused_after"}
)
"""Settings that are durations; the API has them in milliseconds, with `_ms` behind their names."""


def milliseconds(duration: Duration) -> int:
    """A duration as the API has it."""
    if not isinstance(duration, timedelta) and not hasattr(duration, "__round__"):
        raise TypeError(f"a duration is a number of seconds or a timedelta, not {duration!r}")
    return round(1000 * (duration.total_seconds() if isinstance(duration, timedelta) else duration))


def encode_options(options: Changes) -> dict[str, Any]:
    """Options as the API has them."""
    found: dict[str, Any] = {}
    for name, value in options.items():
        if name in ("delay", "ttl"):
            found[f"{name}_ms"] = milliseconds(value)  # type: ignore[arg-type]
        elif isinstance(value, datetime):
            found[name] = (value if value.tzinfo else value.astimezone()).isoformat()
        else:
            found[name] = value
    return found


def encode_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Settings of a queue as the API has them."""
    return {
        f"{name}_ms" if name in DURATIONS else name: milliseconds(value) if name in DURATIONS else value
        for name, value in settings.items()
    }
