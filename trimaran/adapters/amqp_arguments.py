"""Translation of RabbitMQ's `x-` arguments, in which kombu expresses queue options, to queue settings."""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

RETENTION_MIN_S = 60
UNUSED_MIN_S = 1
DURATION_MAX_S = 366 * 24 * 3600
OVERFLOW = {"drop-head": "drop_oldest", "reject-publish": "reject"}
ALWAYS_MET = frozenset({"x-max-priority", "x-queue-type", "x-queue-mode", "x-ha-policy", "x-queue-leader-locator"})
"""Arguments that need no setting: every queue has priorities, is replicated, and is on disk."""
REMEDIES = {
    "x-dead-letter-exchange": 'Use queue_arguments={"dead_letter_queue": "NAME"}',
    "x-dead-letter-routing-key": 'Use queue_arguments={"dead_letter_queue": "NAME"}',
    "x-consumer-timeout": "Leases are extended for as long as the consumer holds a message",
}
log = logging.getLogger("trimaran")


def queue_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings for a queue with these arguments. Those without `x-` are settings, and take precedence."""
    settings: dict[str, Any] = {}
    for name, value in arguments.items():
        if name == "x-expires":
            if value:
                settings["delete_unused_after"] = min(max(int(value) / 1000, UNUSED_MIN_S), DURATION_MAX_S)
        elif name == "x-message-ttl":
            if value:
                settings["retention"] = min(max(int(value) / 1000, RETENTION_MIN_S), DURATION_MAX_S)
        elif name in ("x-max-length", "x-max-length-bytes") and value:
            settings["messages_max" if name == "x-max-length" else "bytes_max"] = int(value)
            settings["overflow"] = OVERFLOW.get(arguments.get("x-overflow", "drop-head"), "reject")
            # With `reject-publish`, a program may rely on the limit to bound the unacked messages too.
            if name == "x-max-length" and arguments.get("overflow", settings["overflow"]) != "reject":
                settings["count_only_ready"] = True
        elif name == "x-delivery-limit" and int(value) < 1000:
            # `x-delivery-limit` counts only redeliveries, and -1 means unlimited.
            settings["attempts_max"] = max(int(value) + 1, 0)
        elif name.startswith("x-") and name not in ALWAYS_MET and not (name == "x-overflow" and value in OVERFLOW):
            warn_ignored("queue", {name: value})
    return settings | {name: value for name, value in arguments.items() if not name.startswith("x-")}


def warn_ignored(subject: str, arguments: Mapping[str, Any] | None) -> None:
    """Log that these arguments of a queue, an exchange, a binding or a consumer have no effect."""
    for name, value in (arguments or {}).items():
        remedy = REMEDIES.get(name, "Remove it")
        warn_once(f"Trimaran does not support the {subject} argument {name}={value!r}, and ignores it. {remedy}.")


@lru_cache(maxsize=1000)
def warn_once(text: str) -> None:
    """Log a warning, unless it was logged before. kombu repeats its declarations."""
    log.warning("%s", text)
