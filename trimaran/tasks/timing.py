"""Checks the timing of a periodic task when the task is defined. The cluster applies the same rules later."""

from __future__ import annotations

from typing import Any

from trimaran.client.options import Duration, milliseconds

EVERY_MS_MIN = 1000
EVERY_MS_MAX = 366 * 24 * 3600 * 1000


def schedule_times(cron: str, time_zone: str, every: Duration | None) -> dict[str, Any]:
    """Return the timing in the format of the HTTP API. Raises `ValueError` if the cluster would reject it."""
    if cron:
        return _cron_times(cron, time_zone)
    every_ms = milliseconds(every or 0)
    if not EVERY_MS_MIN <= every_ms <= EVERY_MS_MAX:
        raise ValueError(f"every must be from a second to a year, not {every!r}")
    return {"every_ms": every_ms}


def _cron_times(cron: str, time_zone: str) -> dict[str, Any]:
    from trimaran.common import cron_syntax  # Imported here, because most programs have no cron schedule.

    zone = cron_syntax.canonical_zone(time_zone)
    try:
        cron_syntax.normalize(cron_syntax.without_wraps(cron))
        cron_syntax.check_zone(zone)
    except cron_syntax.ScheduleError as error:
        subject = f"cron expression {cron!r}" if error.field == "cron" else f"time zone {time_zone!r}"
        reason = str(error.__cause__).lower() if error.__cause__ else error.reason
        raise ValueError(f"the {subject} is invalid: {reason}") from None
    return {"cron": cron, "time_zone": zone}
