"""A client never sees a refusal for an operation that takes effect."""

import pytest

from tests.simulation.plan import Event
from tests.simulation.run import run_plan
from tests.simulation.test_simulation import describe, quiet

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("scenario", "heard"), [("late_refusal", "Refused"), ("full_at_resend", "unknown"), ("late_original", "Refused")]
)
def test_resent_operation_is_refused_only_if_it_has_no_effect(scenario, heard):
    plan = quiet(Event(2.0, scenario, ["leader", "follower"]), clients=0)
    plan.episodes[0].faults_s = 6.0
    outcome = run_plan(plan, transcript=True)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals[f"resent {heard}"] == 1
