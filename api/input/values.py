"""Parsing durations, sizes, booleans, times and paths. Bad text raises a `ValueError` that names the cause."""

from __future__ import annotations

import os
import re
from datetime import datetime
from fractions import Fraction
from pathlib import Path

from trimaran.api.input.secret_values import is_secret_as_path

KIB = 2**10
MIB = 2**20
GIB = 2**30
TIB = 2**40
SECOND_MS = 1000

_NUMBER = r"(?:\d{1,20}(?:_\d{1,20}){0,9}(?:\.\d{0,20})?|\.\d{1,20})(?:[eE][-+]?\d{1,2})?"
_QUANTITY = re.compile(rf"\+?({_NUMBER})(?![\d.])\s*([A-Za-z]*)\s*", re.ASCII)

_DURATION_UNITS = {
    name: length_ms
    for names, length_ms in {
        "ms msec msecs millisecond milliseconds": 1,
        "s sec secs second seconds": SECOND_MS,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
        "w week weeks": 604_800_000,
    }.items()
    for name in names.split()
}
_SIZE_UNITS = {"": 1, "b": 1, "bytes": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", start=1)
    for suffix, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}
_BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


def _quantities(text: str) -> list[tuple[Fraction, str]]:
    """Split text such as `1h 30m` into numbers and units. Returns nothing if it has another form."""
    found = []
    position = 0
    text = text.strip()
    while match := _QUANTITY.match(text, position):
        found.append((Fraction(match[1]), match[2]))
        position = match.end()
    return found if position == len(text) else []


def parse_duration_ms(text: str, *, bare_unit_ms: int = SECOND_MS) -> int:
    """Parse a duration such as 250ms, 5 min or 1h30m. A number alone counts units of `bare_unit_ms`."""
    parts = _quantities(text)
    if len(parts) == 1 and not parts[0][1]:
        return round(parts[0][0] * bare_unit_ms)
    if len(parts) == 1 and parts[0][1] == "M":
        raise ValueError(f"{text!r} could mean minutes or months: write m for minutes, or a number of days")
    lengths_ms = [_DURATION_UNITS.get(unit.lower(), 0) for _, unit in parts]
    if not parts or 0 in lengths_ms or lengths_ms != sorted(set(lengths_ms), reverse=True):
        raise ValueError(f"{text!r} is not a duration: write 250ms, 30s, 5m, 1h30m or 7d")
    return round(sum(number * length_ms for (number, _), length_ms in zip(parts, lengths_ms, strict=True)))


def require_unit(text: str) -> None:
    """Raise `ValueError` if a duration is a number without a unit. The number 0 needs no unit.

    Call this function for settings whose name does not state the unit, such as `lease` as opposed to `lease_ms`.
    """
    if re.fullmatch(r"[+\d._]*[1-9][\d._]*", text.strip()):
        raise ValueError(f'a duration needs a unit: write "{text}s", or use ms, m, h or d')


def format_duration(duration_ms: int) -> str:
    """Return a duration in the largest unit that gives a whole number, such as 14d."""
    unit = next(each for each in ("d", "h", "m", "s", "ms") if duration_ms % _DURATION_UNITS[each] == 0)
    return f"{duration_ms // _DURATION_UNITS[unit]}{unit}"


def parse_size(text: str) -> int:
    """Parse a number of bytes. GB is a power of 1000; GiB, Gi and G are powers of 1024."""
    parts = _quantities(text)
    if len(parts) == 1 and (unit := _SIZE_UNITS.get(parts[0][1].lower())):
        size = parts[0][0] * unit
        if unit > 1 or size.denominator == 1:
            return int(size)
    raise ValueError(f"{text!r} is not a size: write a whole number of bytes, or 500MB, 1.5GiB")


def parse_count(text: str) -> int:
    """Parse a whole number. Commas and points are refused: 10.000 is ten in some countries."""
    if not re.fullmatch(r"[-+]?\d{1,20}(_\d{1,20}){0,9}", text.strip(), re.ASCII):
        raise ValueError(f"{text!r} is not a whole number: write only digits, such as 10000")
    return int(text)


def format_size(size: int) -> str:
    """Return a size in the largest binary unit that gives a whole number, such as 256GiB."""
    units = {"TiB": TIB, "GiB": GIB, "MiB": MIB, "KiB": KIB}
    return next((f"{size // each}{name}" for name, each in units.items() if size and size % each == 0), str(size))


def approximate_size(size: int) -> str:
    """Return a size in the largest binary unit in which it is at least 1, such as 1.5 MiB."""
    amount = float(size)
    unit = "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if amount < 1024:
            break
        amount /= 1024
        unit = larger
    return f"{amount:.0f} {unit}" if unit == "B" or amount >= 10 else f"{amount:.1f} {unit}"


def parse_bool(text: str) -> bool:
    """Parse true or false, yes or no, on or off, 1 or 0, in any case."""
    try:
        return _BOOLEANS[text.strip().lower()]
    except KeyError:
        raise ValueError(f"{text!r} is not a boolean: write true or false") from None


def parse_time(text: str) -> datetime:
    """Parse a time in RFC 3339. It must have an offset: nodes and clients may be in different time zones."""
    try:
        at = datetime.fromisoformat(text.strip().upper())
    except ValueError:
        raise ValueError("this is not a time") from None
    if at.tzinfo is None:
        raise ValueError("this time has no UTC offset")
    return at


def parse_path(text: str) -> Path:
    """Parse a path: surrounding whitespace is dropped, and a leading ~ is expanded.

    A path that exists exactly as written is kept, because earlier releases stored data under such names. Any
    other path that looks like a secret is refused, so that it reaches neither a log nor a directory listing.
    """
    if not text.strip():
        raise ValueError("the path is empty")
    if os.path.lexists(text):
        return Path(text)
    if is_secret_as_path(text):
        raise ValueError(
            "this looks like a key or another secret, not a path. Save the secret in a file, and give that file's "
            "path. If it is meant as a name, choose another one"
        )
    try:
        return Path(text.strip()).expanduser()
    except RuntimeError:
        raise ValueError(f"the home directory in {text.strip()!r} is unknown: write the full path") from None


def parse_by_name(name: str, text: str) -> int | None:
    """Parse the value of a setting whose name gives its unit, such as `lease_ms` or `bytes_max`; None for any other."""
    if name.endswith("_ms"):
        return parse_duration_ms(text, bare_unit_ms=1)
    return parse_size(text) if "bytes" in name else None
