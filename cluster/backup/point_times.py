"""The two times of a restore point: its date, for `--at`, and its running time, for `--keep`.

Running time is cluster time without the downtimes. No wall clock has any part in it, so none can make a point old.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from trimaran.cluster.backup.catalog import Catalog, Point
from trimaran.cluster.network.wire import BackupLogResponse
from trimaran.cluster.raft.clock import SET_BACK_MS
from trimaran.storage.dates import Calendar


def in_order(point: Point, previous: Point | None, calendars: Collection[Calendar]) -> Point:
    """Return a new point with its `ordered_from`. After a small step back, it keeps the date of the previous point."""
    if previous is None:
        return point
    skipped_ms = max(each.largest_step_ms(previous.at_ms, point.at_ms) for each in calendars)
    if previous.at_ms > point.at_ms + SET_BACK_MS or (previous.ordered_from and skipped_ms > SET_BACK_MS):
        return msgspec.structs.replace(point, ordered_from=point.number)
    return msgspec.structs.replace(point, at_ms=max(point.at_ms, previous.at_ms), ordered_from=previous.ordered_from)


def split_cluster_time(leader: BackupLogResponse, previous: Point | None) -> tuple[int, int]:
    """Return the running time and the downtime. A leader of release 0.4.0 or older does not report the downtime."""
    downtime_ms = max(leader.downtime_ms, previous.downtime_ms if previous else 0)
    return leader.calendar.instant_of(leader.clock_ms) - downtime_ms, downtime_ms


def oldest_kept(catalog: Catalog, numbers: list[int], keep_from_ms: int, calendar: Calendar) -> Point | None:
    """Return the point that a restore to the running time `keep_from_ms` needs, or None if all are later."""

    def running_ms(point: Point) -> int:
        # For a point that has only a date, take the latest cluster time that this date may stand for.
        return point.at_ms - min(calendar.offsets_ms) if point.running_ms is None else point.running_ms

    return catalog.last_point(numbers, running_ms, keep_from_ms)
