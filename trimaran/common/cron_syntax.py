"""Parses cron expressions and time zone names. Both the server and the task library use this module.

An expression has five fields: minute, hour, day of month, month, and day of week. An optional sixth field, for the
seconds, comes before the others. An expression may also be one of the aliases in `NAMES`, such as `@daily`.
"""

import re
from contextlib import suppress
from datetime import datetime
from difflib import get_close_matches
from functools import cache
from importlib import resources
from typing import NamedTuple

from cronsim import CronSim, CronSimError

NAMES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
FIELDS = ("second", "minute", "hour", "day of month", "month", "day of week")
FIELD = re.compile(r"\S+")
_DAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_RANGE = re.compile(r"(\w+)-(\w+)(?:/0*([1-9]\d*))?", re.ASCII)


class _Cycle(NamedTuple):
    """The values that a cron field allows: `length` consecutive numbers, starting at `first`.

    For months and for days of the week, `names` lists the name of each value.
    """

    first: int
    length: int
    names: tuple[str, ...] = ()

    def value(self, text: str) -> int | None:
        """Convert a number or a name, such as `MON`, to an integer. Returns None if the field does not allow `text`."""
        if text.upper() in self.names:
            return self.first + self.names.index(text.upper())
        end = self.first + self.length
        if self.names is _DAYS:
            end += 1  # Sunday is both 0 and 7.
        return int(text) if text.isdigit() and self.first <= int(text) < end else None


_CYCLES = (_Cycle(0, 60), _Cycle(0, 60), _Cycle(0, 24), _Cycle(1, 31), _Cycle(1, 12, _MONTHS), _Cycle(0, 7, _DAYS))
"""The values that each field allows, in the order of `FIELDS`."""


class ScheduleError(Exception):
    """An invalid schedule. `field` names the invalid setting. `position` is the error's offset in that setting."""

    def __init__(self, field: str, position: int, reason: str) -> None:
        super().__init__(f"{field}, character {position}: {reason}")
        self.field = field
        self.position = position
        self.reason = reason


def normalize(expression: str) -> str:
    """Return a cron expression in the form that the library `cronsim` accepts.

    Raises `ScheduleError` if the expression is invalid, or if it would never fire.
    """
    text = expression.strip()
    if text.startswith("@"):
        if text.lower() not in NAMES:
            raise ScheduleError("cron", expression.index("@"), f"unknown alias; use one of {', '.join(NAMES)}")
        return NAMES[text.lower()]
    fields = list(FIELD.finditer(expression))
    if len(fields) not in (5, 6):
        detail = f"expected five fields, or six with seconds first, but found {len(fields)}"
        raise ScheduleError("cron", len(expression), detail)
    for name, field in zip(FIELDS[-len(fields) :], fields, strict=True):
        try:
            CronSim(" ".join(field[0] if each == name else "*" for each in FIELDS), datetime(2000, 1, 1))
        except CronSimError as error:
            raise ScheduleError("cron", field.start(), f"{field[0]} is not a valid {name}") from error
    text = without_wraps(" ".join(field[0] for field in fields))
    with suppress(CronSimError):
        # Check that the expression fires at least once. `cronsim` searches the next 50 years. That is enough, because
        # within 50 years every date falls on every day of the week.
        if next(CronSim(text, datetime(2000, 1, 1)), None):
            return text
    raise ScheduleError("cron", fields[-3].start(), "this never fires: no month has such a day")


def without_wraps(expression: str) -> str:
    """Rewrite each range that wraps around, such as `FRI-MON`, as a list. The library `cronsim` rejects such ranges.

    `FRI-MON` becomes `FRI,SAT,SUN,MON`. A range of one value with a step, such as `9-9/2`, becomes that value, because
    `cronsim` 2.8 would continue it to the end of the field.
    """
    fields = expression.split()
    if len(fields) not in (5, 6):
        return expression
    texts = [
        ",".join(_unwrap(term, cycle) for term in field.split(","))
        for field, cycle in zip(fields, _CYCLES[-len(fields) :], strict=True)
    ]
    return expression if texts == fields else " ".join(texts)


def _unwrap(term: str, cycle: _Cycle) -> str:
    """If `term` is a range that wraps around, return the range as a list. Otherwise return `term` unchanged.

    A step continues past the wrap: in the hour field, `22-4/3` becomes `22,1,4`.
    """
    found = _RANGE.fullmatch(term)
    if found is None:
        return term
    first = cycle.value(found[1])
    last = cycle.value(found[2])
    step = int(found[3] or 1)
    if first is None or last is None or first < last:
        return term
    if first == last:
        return found[1] if found[3] else term
    values = range(first, last + cycle.length + 1, step)
    if cycle.names:
        return ",".join(cycle.names[(value - cycle.first) % cycle.length] for value in values)
    end = cycle.first + cycle.length
    runs = [value for value in values if value < end], [value - cycle.length for value in values if value >= end]
    suffix = f"/{step}" if step > 1 else ""
    return ",".join(f"{run[0]}-{run[-1]}{suffix}" if len(run) > 1 else str(run[0]) for run in runs if run)


def canonical_zone(name: str) -> str:
    """Return the IANA spelling of a time zone name, ignoring case. An unknown name is returned unchanged."""
    wanted = name.strip().lower()
    return next((zone for zone in _zones() if zone.lower() == wanted), name)


def check_zone(name: str) -> None:
    """Raise `ScheduleError` unless `name` is the exact name of an IANA time zone."""
    if name not in _zones():
        similar = get_close_matches(name, _zones(), 1)
        hint = f"; did you mean {similar[0]}?" if similar else ""
        raise ScheduleError("time_zone", 0, f"not an IANA time zone{hint}")


@cache
def _zones() -> frozenset[str]:
    """Return all time zone names. They come from the `tzdata` package, so they are the same on every node."""
    return frozenset(resources.files("tzdata").joinpath("zones").read_text("utf-8").split())
