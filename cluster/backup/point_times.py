"""The two times of a restore point: its date, for `--at`, and its running time, for `--keep`.

Running time is cluster time minus the downtimes, during which all replicas were stopped. A wrong wall clock can
inflate a downtime, but not the running time. It therefore cannot make a point look old enough to be pruned.

Dates follow the wall clocks, so a newer point can have an earlier date. The points are therefore divided into *series*.
Within a series the dates never decrease, which lets `Catalog.point_at` use a binary search.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from trimaran.cluster.backup.catalog import Catalog, Point
from trimaran.cluster.network.wire import BackupLogResponse
from trimaran.cluster.raft.clock import SET_BACK_MS
from trimaran.storage.dates import Calendar


def in_order(point: Point, previous: Point | None, calendars: Collection[Calendar]) -> Point:
    """Return a copy of the new `point` that continues the series of `previous`, or starts a new series.

    `calendars` has the calendar of each shard.
    """
    if previous is None:
        return point
    if _starts_series(point, previous, calendars):
        return msgspec.structs.replace(point, ordered_from=point.number)
    # After a small step back of the clocks, the point takes its predecessor's date, so that the series stays sorted.
    at_ms = max(point.at_ms, previous.at_ms)
    return msgspec.structs.replace(point, at_ms=at_ms, ordered_from=previous.ordered_from)


def _starts_series(point: Point, previous: Point, calendars: Collection[Calendar]) -> bool:
    """Whether the clocks have stepped so far since `previous` that `point` must start a new series."""
    was_set_back = previous.at_ms - point.at_ms > SET_BACK_MS
    if was_set_back:
        return True
    # A step forward skips dates, for which an older series may have points. If the current series spanned the skipped
    # dates, a search for one of them would end in the current series, and miss those points.
    has_older_series = previous.ordered_from != 0
    forward_ms = max(calendar.largest_step_ms(previous.at_ms, point.at_ms) for calendar in calendars)
    return has_older_series and forward_ms > SET_BACK_MS


def split_cluster_time(leader: BackupLogResponse, previous: Point | None) -> tuple[int, int]:
    """Split the leader's current cluster time, and return (running time, total downtime) in milliseconds."""
    downtime_ms = leader.downtime_ms
    if previous is not None:
        # A leader of release 0.4.0 or older reports a downtime of 0, but the total downtime can never decrease.
        downtime_ms = max(downtime_ms, previous.downtime_ms)
    cluster_ms = leader.calendar.instant_of(leader.clock_ms)
    return cluster_ms - downtime_ms, downtime_ms


def oldest_kept(catalog: Catalog, numbers: list[int], keep_from_ms: int, calendar: Calendar) -> Point | None:
    """Return the oldest point that pruning must keep: the last point at or before the running time `keep_from_ms`.

    Return None if all points are later than that time.
    """

    def running_ms(point: Point) -> int:
        if point.running_ms is not None:
            return point.running_ms
        # Releases up to 0.4.0 stored only the date. The calendar's smallest offset gives the latest cluster time at
        # which the point can have been written, so the point is never pruned too early.
        return point.at_ms - min(calendar.offsets_ms)

    return catalog.last_point(numbers, running_ms, keep_from_ms)
