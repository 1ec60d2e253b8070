"""Checks the timing of a periodic task when the task is defined. The cluster applies the same rules later."""

from __future__ import annotations

import re
from datetime import datetime
from difflib import get_close_matches
from importlib import resources
from typing import Any

from trimaran.client.options import Duration, milliseconds

ALIASES = ("@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly")
EVERY_MS_MIN = 1000
EVERY_MS_MAX = 366 * 24 * 3600 * 1000
_RANGE = re.compile(r"(\w{1,3})-(\w{1,3})(?:/[1-9]\d?)?", re.ASCII)


def schedule_times(cron: str, time_zone: str, every: Duration | None) -> dict[str, Any]:
    """Return the timing in the format of the HTTP API. Raises `ValueError` if the cluster would reject it."""
    if cron:
        _check_cron(cron)
        return {"cron": cron, "time_zone": _canonical_zone(time_zone)}
    every_ms = milliseconds(every or 0)
    if not EVERY_MS_MIN <= every_ms <= EVERY_MS_MAX:
        raise ValueError(f"every must be from a second to a year, not {every!r}")
    return {"every_ms": every_ms}


def _check_cron(expression: str) -> None:
    if expression.strip().lower() in ALIASES:
        return
    fields = expression.split()
    if len(fields) not in (5, 6):
        raise ValueError(
            f"the cron expression {expression!r} needs five fields, such as '0 9 * * MON-FRI', or six with seconds "
            f"first, or must be one of {', '.join(ALIASES)}"
        )
    # `cronsim` rejects ranges that wrap around, such as SAT-SUN, so those are checked by their two ends.
    for position, field in enumerate(fields):
        terms = [_without_wrap(term, position, len(fields)) for term in field.split(",")]
        fields[position] = ",".join(terms)
    if problem := _problem(fields):
        raise ValueError(f"the cron expression {expression!r} is invalid: {problem}")


def _without_wrap(term: str, position: int, field_count: int) -> str:
    found = _RANGE.fullmatch(term)
    if found is None or not _problem([term if each == position else "*" for each in range(field_count)]):
        return term
    is_value = [end.isdecimal() or len(end) == len("MON") for end in found.groups()]
    return ",".join(found.groups()) if all(is_value) else term


def _problem(fields: list[str]) -> str:
    """Return the reason why the fields are invalid, or an empty string."""
    from cronsim import CronSim, CronSimError

    try:
        return "" if next(CronSim(" ".join(fields), datetime(2000, 1, 1)), None) else "it never fires"
    except CronSimError as error:
        return str(error).lower()


def _canonical_zone(name: str) -> str:
    zones = resources.files("tzdata").joinpath("zones").read_text("utf-8").split()
    wanted = name.strip().lower()
    for zone in zones:
        if zone.lower() == wanted:
            return zone
    hint = "".join(f": did you mean {similar}?" for similar in get_close_matches(name, zones, 1))
    raise ValueError(f"{name!r} is not an IANA time zone{hint}")
