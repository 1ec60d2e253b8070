"""`ClusterClock` by itself: counting, slewing, and the estimate after a restart."""

import pytest

from trimaran.cluster.raft.clock import DOWNTIME_MS_MAX, STABLE_S, ClockReference, ClusterClock

LONG_MS = DOWNTIME_MS_MAX + 2


def test_clock_counts_on_from_a_timestamp_with_the_boot_clock():
    uptime_s = 10
    clock = ClusterClock(lambda: uptime_s, boot_id="boot")
    assert (clock.now_ms(), clock.boot_offset_ms) == (0, 0)
    clock.set(3000)
    uptime_s = 12
    assert (clock.now_ms(), clock.reference(9000)) == (5000, ClockReference(4000, 7000, "boot"))


@pytest.mark.parametrize(("ahead_ms", "moved_ms"), [(5000, 2000), (-5000, -2000), (7, 7), (-7, -7)])
def test_clock_slews_by_at_most_a_thousandth(ahead_ms, moved_ms):
    clock = ClusterClock(lambda: 10)
    clock.set(3000)
    clock.slew(ahead_ms, 2000)
    assert clock.now_ms() == 3000 + moved_ms


@pytest.mark.parametrize(
    ("boots", "wall_ms", "last_entry_ms", "expected"),
    [
        pytest.param("xx", 9000, 1, 7000, id="boot clock bounds it"),
        pytest.param("xx", 5000, 1, 4000, id="wall clock bounds it"),
        pytest.param("xy", 9000, 1, 8000, id="rebooted"),
        pytest.param(("", ""), 9000, 1, 8000, id="unknown boots"),
        pytest.param("xy", 9000, 8500, 8500, id="not before the log"),
        pytest.param("xy", 0, 0, 1, id="never unknown"),
    ],
)
def test_clock_estimate_includes_the_downtime(boots, wall_ms, last_entry_ms, expected):
    clock, reference = ClusterClock(lambda: 10, boot_id=boots[0]), ClockReference(1000, 3000, boots[1])
    assert clock.estimate_ms(reference, wall_ms, last_entry_ms, is_restored=False) == expected


def test_clock_estimate_of_a_long_downtime_needs_evidence():
    def estimate(last_entry_ms=1, uptime_s=STABLE_S - 1, is_restored=False, **options):
        clock = ClusterClock(lambda: uptime_s, **options)
        return clock.estimate_ms(ClockReference(0), LONG_MS, last_entry_ms, is_restored=is_restored)

    assert estimate() is None
    assert estimate(last_entry_ms=2) == estimate(last_entry_ms=0) == LONG_MS
    assert estimate(uptime_s=STABLE_S) == estimate(is_restored=True) == LONG_MS
    assert estimate(is_synchronized=lambda: True) == LONG_MS
