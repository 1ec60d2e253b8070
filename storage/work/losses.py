"""Counts the messages that a queue has lost to expiry or eviction, so that continuing losses can be reported.

A queue's record covers one *series* of losses. A series is over when the queue has lost nothing for
`SERIES_TIMEOUT_MS`, and the next loss then begins a new series. A series of only a few losses is over sooner, after
`WARNING_AGE_MS`, if the queue has acked at least as many messages as it has lost.

At level 11, any ack ends the series. An ack never writes the record: readers compare the queue's count of acks with the
count in the record.
"""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import CONTINUING_LOSSES_LEVEL, read_level
from trimaran.storage.records.queues import Losses, Queue, decode_losses
from trimaran.storage.settings import MINUTE_MS, WARNING_AGE_MS

SERIES_TIMEOUT_MS = 60 * MINUTE_MS
STRAY_LOSSES_MAX = 9
"""The largest series that can end before `SERIES_TIMEOUT_MS`. A larger series lasts for the whole timeout, so that
recurring bursts of losses count as one series.
"""


def read(state: State, queue: Queue) -> Losses | None:
    """Return the queue's latest series of losses, even if `is_over` is true for it. Return None if there is none."""
    record = state.get(keys.LOSSES + queue.name.encode())
    if record is None:
        return None
    series = decode_losses(record)
    if series.acked != queue.counts.acked and read_level(state) < CONTINUING_LOSSES_LEVEL:
        return None
    return series


def add(state: State, queue: Queue, count: int, now_ms: int) -> None:
    """Record the loss of `count` messages."""
    series = read(state, queue)
    if series and is_over(series, queue.counts.acked, now_ms) and read_level(state) >= CONTINUING_LOSSES_LEVEL:
        series = None
    if series is None:
        series = Losses(queue.counts.acked, 0, now_ms, now_ms)
    extended = Losses(series.acked, series.count + count, series.first_ms, now_ms)
    state.put(keys.LOSSES + queue.name.encode(), records.encode(extended))


def is_over(series: Losses, acked: int, now_ms: int) -> bool:
    """Whether a series of losses is over. `acked` is the queue's present count of acks."""
    are_stray = series.count <= STRAY_LOSSES_MAX and is_mostly_acked(series, acked)
    return now_ms - series.last_ms >= (WARNING_AGE_MS if are_stray else SERIES_TIMEOUT_MS)


def is_mostly_acked(series: Losses, acked: int) -> bool:
    """Whether the queue has acked at least as many messages as it has lost since the series began."""
    return acked - series.acked >= series.count
