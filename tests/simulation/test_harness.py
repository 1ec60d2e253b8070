"""The simulation's own checks and its campaign runner."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.simulation import __main__ as campaign
from tests.simulation.cluster_time import EPOCH_MS, READING_MS, ClusterTime

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("age_ms", "expected"), [(0, []), (READING_MS - 1, []), (READING_MS, ["cluster time is the median"])]
)
def test_oracle_accepts_only_recent_readings_of_corrected_clocks(age_ms, expected):
    violations, leader = [], Mock()
    leader.engine.membership.voters = ["n1", "n2", "n3"]
    oracle = ClusterTime(lambda check, _: violations.append(check))
    oracle.skews_ms = lambda: [HOUR_MS, HOUR_MS, 0]
    oracle.before_correction(0)
    oracle.skews_ms, oracle.true_ms = lambda: [0, 0, 0], lambda: EPOCH_MS + age_ms
    oracle.stamped(leader, EPOCH_MS + age_ms + HOUR_MS)
    assert violations == expected


def test_campaign_replays_failed_seeds_after_all_have_run(monkeypatch):
    events = []

    def run(seeds, *_):
        for seed in seeds:
            events.append(f"run {seed}")
            yield SimpleNamespace(seed=seed, simulated_s=1, totals={}, check="lost" if seed == 0 else None)

    monkeypatch.setattr(campaign, "_run", run)
    monkeypatch.setattr(campaign, "_tell", lambda plan, *_: events.append(f"replay {plan.seed}"))
    monkeypatch.setattr("sys.argv", ["simulation", "--seeds", "0..1"])
    assert campaign.main() == 1
    assert events == ["run 0", "run 1", "replay 0"]
