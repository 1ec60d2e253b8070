"""A client never sees a refusal for an operation that takes effect."""

import pytest

from tests.simulation.plan import Event
from tests.simulation.run import run_plan
from tests.simulation.test_simulation import describe, quiet

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("scenario", "level", "heard"),
    [
        ("late_refusal", 7, "Sent"),
        ("late_refusal", 8, "Refused"),
        ("full_at_resend", 7, "unknown"),
        ("late_original", 8, "Refused"),  # level 7 does not remember refusals, and fails this one
    ],
)
def test_resent_operation_is_refused_only_if_it_has_no_effect(scenario, level, heard):
    plan = quiet(Event(2.0, scenario, ["leader", "follower"]), clients=0)
    plan.level_max, plan.episodes[0].faults_s = level, 6.0
    outcome = run_plan(plan, transcript=True)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals[f"resent {heard}"] == 1
