"""The search at the depth that CI can afford, and the proof that it finds the absence of each rule."""

import msgspec
import pytest

from tests.clocks.search import search
from trimaran.cluster.backup import point_times
from trimaran.cluster.leader import schedules
from trimaran.cluster.raft.clock import ClockReference
from trimaran.cluster.replica import timekeeping
from trimaran.storage.records import TrackedSchedule

BAD_BOOT = ["off for a day", "clock a year behind", "start", "off", "clock right", "start"]
STOPPED_CLOCK = ["off for a day", "clock hours behind", "start", "off", "clock right", "start"]
_after, _Estimate = ClockReference.after, timekeeping._Estimate


@pytest.mark.extended
@pytest.mark.parametrize("has_time_service", [False, True])
@pytest.mark.parametrize(("size", "depth"), [(1, 4), (3, 3)])
def test_no_sequence_of_events_breaks_a_promise(size, depth, has_time_service):
    assert search(size, depth, has_time_service=has_time_service).violations == {}


def forget_time_service(reference, earlier, **options):
    return _after(reference, msgspec.structs.replace(earlier, has_time_service=False), **options)


MISSING_RULES = {
    "clock may be behind": ("early", 1, False, BAD_BOOT, (ClockReference, "after", lambda self, *_, **__: self)),
    "time service": ("early", 1, True, STOPPED_CLOCK, (ClockReference, "after", forget_time_service)),
    "latest epoch": (
        *("early", 3, False, STOPPED_CLOCK),
        (
            timekeeping,
            "_Estimate",
            lambda ahead_ms, is_running, _: _Estimate(ahead_ms, is_running, timekeeping.NO_EPOCH),
        ),
    ),
    "running replica": (
        *("early", 3, False, ["off", "off", "clock a year ahead", "start"]),
        (timekeeping, "_Estimate", lambda ahead_ms, _, epoch: _Estimate(ahead_ms, False, epoch)),
    ),
    "running time": (
        *("pruned", 1, False, ["minutes pass", "off", "clock a year ahead", "start"]),
        (point_times, "split_cluster_time", lambda leader: (leader.calendar.instant_of(leader.clock_ms), 0)),
    ),
    "past runs": (
        *("repeated", 1, False, ["minutes pass", "clock hours behind", "a day passes"]),
        (TrackedSchedule, "known_done", []),
    ),
    "start of a schedule": (
        *("never due", 1, False, ["clock a year behind", "new schedules", "clock right"]),
        (schedules, "_settled_until_ms", lambda *_: 0),
    ),
    "start of a schedule, after two steps back": (
        *("never due", 1, False),
        ["off", "clock seconds ahead", "start", "clock seconds behind", "clock a year behind", "clock right"],
        (schedules, "_settled_until_ms", lambda *_: 0),
    ),
    "start of a schedule, after a false downtime": (
        *("never due", 1, False),
        ["clock a year behind", "off", "clock a year ahead", "start", "clock a year behind", "clock right"],
        (schedules, "_settled_until_ms", lambda *_: 0),
    ),
}


@pytest.mark.parametrize("rule", MISSING_RULES)
def test_search_passes_with_a_rule_and_fails_without_it(monkeypatch, rule):
    promise, size, has_time_service, names, patch = MISSING_RULES[rule]
    only = {step: {name} for step, name in enumerate(names)}
    assert search(size, len(only), has_time_service=has_time_service, only=only).violations == {}
    monkeypatch.setattr(*patch)
    assert promise in search(size, len(only), has_time_service=has_time_service, only=only).violations
