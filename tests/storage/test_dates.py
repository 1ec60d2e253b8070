"""The calendar, and the conversion of outcomes to dates."""

import typing

import msgspec
import pytest

from trimaran.storage import dates
from trimaran.storage.dates import Calendar
from trimaran.storage.instants import Instant, Since
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.receive import Delivery, Received
from trimaran.storage.operations.send import Sent
from trimaran.storage.operations.transactions import Committed

DURATIONS = {
    *("age_warning_ms", "lease_warning_ms"),
    *("ageing_ms", "base_ms", "dedup_window_ms", "delay_ms", "delete_unused_after_ms", "every_ms", "history_ms"),
    *("lease_ms", "max_ms", "per_ms", "retention_ms", "timeout_ms", "ttl_ms", "ttls_ms", "wait_ms", "waited_ms"),
}
DATES = {
    *("LastBackup.at_ms", "Restore.restored_to_ms", "Options.at_ms", "Options.occurrence_ms"),
    *("MessageMetadata.occurrence_ms", "SchedulePut.next_ms", "SchedulePut.after_ms"),
    *(f"Schedule.{name}_ms" for name in ("next", "after", "resumed", "skipped", "last", "missed")),
}
"""Fields that hold calendar time already."""
FOR_GATEWAYS = {
    "RetriedNow.now_ms",
    "TaskSummary.sent_ms",
    "TaskSummary.last_ms",
    "Boundary.at_ms",
    "SelectiveRedrive.as_of_ms",
}
"""Cluster time that no client sees, because the gateway only compares it or passes it back to the cluster."""


def structs_in(hint):
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        yield hint
        yield from (found for each in typing.get_type_hints(hint).values() for found in structs_in(each))
    else:
        yield from (found for each in typing.get_args(hint) for found in structs_in(each))


def test_every_time_in_an_outcome_is_an_instant_a_date_or_a_duration():
    unconverted = {
        f"{kind.__name__}.{name}"
        for kind in set(structs_in(Outcome))
        for name, hint in typing.get_type_hints(kind, include_extras=True).items()
        if name.endswith("_ms") and hint not in (Instant, Since) and name not in DURATIONS
    }
    assert unconverted == DATES | FOR_GATEWAYS, "give a field that holds cluster time the type Instant"


@pytest.mark.parametrize(
    ("instant_ms", "date_ms"), [(-1, -1), (0, 0), (99, 99), (100, 150), (199, 249), (200, 1), (1001, 2)]
)
def test_calendar_dates_an_instant_by_the_step_before_it(instant_ms, date_ms):
    assert Calendar().with_step(100, 50).with_step(200, -999).date_of(instant_ms) == date_ms


def test_calendar_keeps_a_bounded_number_of_steps(monkeypatch):
    monkeypatch.setattr(dates, "CALENDAR_STEPS_MAX", 2)
    assert Calendar().with_step(10, 1).with_step(20, 2).with_step(30, 3).steps == ((0, 2), (30, 3))


def test_calendar_converts_nested_instants_and_leaves_the_original():
    calendar, received = (
        Calendar().with_step(100, 50),
        Received(7, 500, [Delivery(1, 1, 1, 99), Delivery(2, 1, 1, 100)]),
    )
    assert calendar.convert(received) == Received(7, 550, [Delivery(1, 1, 1, 99), Delivery(2, 1, 1, 150)])
    assert received.until_ms == 500
    assert calendar.convert(Committed([Sent(1, 1, 100)])) == Committed([Sent(1, 1, 150)])
