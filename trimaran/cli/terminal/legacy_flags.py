"""Replaces the flags of earlier releases with the current flags, before the command line is parsed.

The old flags keep working, but `--help` does not show them.

To rename a flag, add an entry to `RENAMED_FLAGS`. If the format of the flag's value changes too, add the entry to
`LEGACY_FLAGS` instead. Renamed node settings are listed in `trimaran.node.config_loading.RENAMED_SETTINGS`.
"""

from __future__ import annotations

from collections.abc import Sequence

from cyclopts import CoercionError, convert

from trimaran.cli.terminal.output import UsageError

IGNORED = None
"""Replaces a switch that is accepted and has no effect."""

LEGACY_FLAGS: dict[tuple[str, ...], dict[str, str | None]] = {
    # command: {legacy flag: its replacement, in which {} stands for the flag's value, a whole number}
    ("send",): {"--delay-ms": "--delay={}ms", "--ttl-ms": "--ttl={}ms"},
    ("nack",): {"--delay-ms": "--delay={}ms"},
    ("extend",): {"--lease-ms": "--lease={}ms"},
    ("message", "change"): {"--delay-ms": "--delay={}ms", "--ttl-ms": "--ttl={}ms"},
    ("schedules", "put"): {"--every-ms": "--every={}ms"},
    # These flags become --set, because they also changed the settings of an existing queue.
    ("queues", "create"): {
        "--lease-ms": "--set=lease_ms={}",
        "--retention-ms": "--set=retention_ms={}",
        "--body-bytes-max": "--set=body_bytes_max={}",
    },
    ("work",): {"--at-a-time": "--concurrency={}"},
    # Nodes always use TLS between them.
    ("local",): {"--tls": IGNORED},
    ("bench", "failover"): {"--tls": IGNORED},
}


RENAMED_FLAGS: dict[tuple[str, ...], dict[str, str]] = {
    # command: {former flag: current flag}
    ("nack",): {"--give-up": "--dead-letter"},
    ("quotas", "set"): {"--parties": "--registrations"},
    ("redrive", "start"): {"--of": "--source"},
    ("serve",): {"--room-reserve-bytes": "--disk-reserve-bytes", "--under-way-bytes-max": "--in-flight-bytes-max"},
}


def translate(tokens: Sequence[str]) -> list[str]:
    """Return the command line with legacy flags replaced. Tokens after `--` are data. Raises `UsageError`."""
    flags = LEGACY_FLAGS.get(tuple(tokens[:1])) or LEGACY_FLAGS.get(tuple(tokens[:2]), {})
    renamed = RENAMED_FLAGS.get(tuple(tokens[:1])) or RENAMED_FLAGS.get(tuple(tokens[:2]), {})
    translated: list[str] = []
    remaining = iter(tokens)
    for token in remaining:
        flag, equals, value = token.partition("=")
        if token == "--":
            translated += [token, *remaining]
        elif flag in renamed:
            translated.append(renamed[flag] + equals + value)
        elif flag not in flags:
            translated.append(token)
        elif (replacement := flags[flag]) is not IGNORED:
            translated.append(replacement.format(_whole_number(flag, value if equals else next(remaining, ""))))
    return translated


def _whole_number(flag: str, text: str) -> int:
    try:
        number: int = convert(int, [text])
    except (CoercionError, OverflowError):
        number = -1
    if number < 0:
        raise UsageError(f"{flag} {text!r}: give a whole number, 0 or more")
    return number
