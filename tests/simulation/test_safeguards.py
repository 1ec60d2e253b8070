"""A directed scenario for each safeguard, so that none depends on the luck of a few seeds."""

import pytest

from tests.simulation.plan import Event
from tests.simulation.run import run_plan
from tests.simulation.safeguards import SAFEGUARDS
from tests.simulation.test_simulation import describe, quiet

PAIR = ["leader", "follower"]
START_S = 2.0
"""By this time the cluster has a leader and some messages."""
TRIGGER_S = 40.0
"""The limit of a scenario. Its faults end as soon as the safeguard has acted."""

SCENARIOS = {
    "calendar steps": Event(START_S, "clock_step", PAIR, value=3000.0),
    "downtimes not counted": Event(START_S, "downtime", PAIR, for_s=60.0, value=40.0),
    "extended leases kept": Event(START_S, "returning_consumer", PAIR),
    "lost log ends found": Event(START_S, "truncated_log", PAIR),
    "handovers for a slow disk": Event(START_S, "slow_leader", PAIR, value=0.15),
    "handovers for a full disk": Event(START_S, "full_leader", PAIR),
    "cluster time resumed": Event(START_S, "restart_all", PAIR),
    "elections with slow syncs": Event(START_S, "slow_syncs", PAIR, for_s=2.0, value=0.5),
    "copies installed": Event(START_S, "two_states_damaged", PAIR),
    "entries repaired": Event(START_S, "all_logs_damaged", PAIR),
}


def test_every_safeguard_has_a_scenario():
    assert sorted(SCENARIOS) == sorted(SAFEGUARDS)


def plan_for(safeguard):
    plan = quiet(SCENARIOS[safeguard], clients=2)
    plan.episodes[0].faults_s = TRIGGER_S
    plan.episodes[0].until = safeguard
    return plan


IN_MAKE_CHECK = (
    "downtimes not counted",
    "extended leases kept",
    "handovers for a slow disk",
    "elections with slow syncs",
)


@pytest.mark.parametrize(
    "safeguard",
    [name if name in IN_MAKE_CHECK else pytest.param(name, marks=pytest.mark.slow) for name in SCENARIOS],
    ids=lambda name: name.replace(" ", "-"),
)
def test_safeguard_is_triggered_and_the_cluster_recovers(safeguard):
    outcome = run_plan(plan_for(safeguard))
    assert outcome.check is None, describe(run_plan(plan_for(safeguard), transcript=True))


def test_safeguard_that_acted_only_before_the_fault_fails_the_scenario():
    """The founding of a cluster also counts as resuming its time."""
    plan = quiet(Event(START_S, "cut", PAIR), clients=0)
    plan.episodes[0].faults_s = START_S + 1
    plan.episodes[0].until = "cluster time resumed"
    outcome = run_plan(plan)
    assert (outcome.check, outcome.totals["cluster time resumed"]) == ("the safeguard acts", 1)
