"""Message options and queue settings in Python types, and their conversion to the format of the HTTP API."""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict

from trimaran.client.values.attributes import encode_attributes
from trimaran.client.values.built_ins import built_in
from trimaran.common.durations import parse_duration_ms, require_unit

DELAY_MS_MAX = 10 * 366 * 24 * 3600 * 1000
"""The longest delay that the cluster accepts."""

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""
Attributes = Mapping[str, str | int | float | bool | bytes]


class Changes(TypedDict, total=False):
    """Message options that `reschedule` can change after the message was sent."""

    delay: Duration
    """How long to wait before the message can be delivered."""
    at: datetime
    """The earliest delivery time. A naive `datetime` is taken as local time."""
    ttl: Duration
    """Time to live: the message expires if it has not been processed within this time."""
    priority: int
    """From 0 to 9. Higher priorities are delivered first."""
    attributes: Attributes
    """Metadata that is delivered with the message, and that filters can match."""


class Options(Changes, total=False):
    """Options for sending a message."""

    group: str
    """The message group: the unit of ordering in FIFO queues, of fairness in fair queues, and of per-group limits."""
    key: str
    """An application-defined lookup key, for `queue.find(key)` and `queue.wait_for(key=key)`."""
    unique: bool
    """If a message with the same `key` is waiting or leased, return its id instead of sending another."""
    dedup_id: str
    """A deduplication id. Sending it again within the queue's `dedup_window` creates no new message."""


# --- generated from the server's queue settings by `make reference`: do not edit ---


class Settings(TypedDict, total=False):
    """Queue settings, as in the HTTP API but with durations as seconds or `timedelta` and without the `_ms` suffix.

    A duration inside `backoff`, `rate` or `group_rate` may also be a text: `rate={"messages": 5, "per": "1m"}`.
    """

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
    rate: Mapping[str, Any] | None
    group_rate: Mapping[str, Any] | None
    single_active: bool
    history: Duration
    wait: Duration
    dead_letters_from: list[str] | None
    tags: dict[str, str]
    delete_unused_after: Duration
    paused: bool
    count_only_ready: bool
    lease_warning: Duration
    age_warning: Duration


DURATIONS = {
    "lease",
    "retention",
    "delay",
    "dedup_window",
    "ageing",
    "history",
    "wait",
    "delete_unused_after",
    "lease_warning",
    "age_warning",
}
"""The settings that are durations. The HTTP API takes them in milliseconds, with the suffix `_ms`."""
NESTED_DEFAULTS: dict[str, dict[str, Any]] = {
    "backoff": {"kind": "exponential", "base_ms": 1000, "max_ms": 900000, "jitter_percent": 20},
    "rate": {"per_ms": 1000, "burst": 0},
    "group_rate": {"per_ms": 1000, "burst": 0},
}
"""The defaults of the fields of each setting that is an object. A response omits a field that has its default."""

# --- end of the generated part ---


class PushOptions(TypedDict, total=False):
    """Settings of a push target. An existing target keeps those that are not given."""

    concurrency: int
    """The maximum number of requests in flight. At first 10."""
    timeout: Duration
    """How long a request may take. At first 15 seconds."""
    format: Literal["body", "message"]
    """`"body"`, the default, posts the body unchanged. `"message"` posts JSON that includes the attributes."""
    headers: Mapping[str, str]
    """Headers for every request. They replace all earlier ones."""
    secret: str
    """The signing secret: `whsec_` and 24 to 64 bytes in base64. By default, a new target gets a random one."""


def milliseconds(duration: Duration) -> int:
    """Convert a duration to whole milliseconds."""
    if not isinstance(duration, timedelta) and not hasattr(duration, "__round__"):
        raise TypeError(f"a duration is a number of seconds or a timedelta, not {duration!r}")
    return round(1000 * (duration.total_seconds() if isinstance(duration, timedelta) else duration))


def delay_ms_of(delay: Duration) -> int | None:
    """Convert the delay of a returned message. A negative one is already over. None if the cluster would reject it."""
    try:
        delay_ms = max(0, milliseconds(delay))
    except TypeError, ValueError, OverflowError:
        return None
    return delay_ms if delay_ms <= DELAY_MS_MAX else None


def encode_options(options: Changes) -> dict[str, Any]:
    """Convert message options to the format of the HTTP API."""
    encoded: dict[str, Any] = {}
    for name, value in options.items():
        if name in ("delay", "ttl"):
            encoded[f"{name}_ms"] = milliseconds(value)  # type: ignore[arg-type]
        elif name == "attributes":
            encoded[name] = encode_attributes(value)
        elif isinstance(value, datetime):
            encoded[name] = (value if value.tzinfo else value.astimezone()).isoformat()
        else:
            encoded[name] = built_in(value)
    return encoded


def encode_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert queue settings to the format of the HTTP API."""
    encoded: dict[str, Any] = {}
    for name, value in settings.items():
        if name in DURATIONS:
            encoded[f"{name}_ms"] = milliseconds(value)
        elif name in NESTED_DEFAULTS and isinstance(value, Mapping):
            encoded[name] = _encode_parts(name, value)
        else:
            encoded[name] = value
    return encoded


def _encode_parts(setting: str, parts: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the durations in a backoff or a rate. Raises `ValueError` and `TypeError`."""
    encoded: dict[str, Any] = {}
    for name, value in parts.items():
        if f"{name}_ms" not in NESTED_DEFAULTS[setting]:
            encoded[name] = value
        elif f"{name}_ms" in parts:
            raise ValueError(f"{setting} has both {name} and {name}_ms: remove one")
        elif isinstance(value, str):
            require_unit(value)
            encoded[f"{name}_ms"] = parse_duration_ms(value)
        else:
            encoded[f"{name}_ms"] = milliseconds(value)
    return encoded
