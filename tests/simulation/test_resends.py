"""A client never hears that an operation was refused if it takes effect."""

import pytest

from tests.simulation.plan import Event
from tests.simulation.run import lived
from tests.simulation.test_simulation import quiet, told


@pytest.mark.parametrize(
    ("story", "level", "heard"),
    [
        ("late_refusal", 7, "Sent"),
        ("late_refusal", 8, "Refused"),
        ("full_at_resend", 7, "unknown"),
        ("late_original", 8, "Refused"),  # level 7 does not remember refusals, and fails this one
    ],
)
def test_resent_operation_is_refused_only_if_it_has_no_effect(story, level, heard):
    plan = quiet(Event(2.0, story, ["leader", "follower"]), clients=0)
    plan.level_max, plan.episodes[0].trouble_s = level, 6.0
    outcome = lived(plan, transcript=True)
    assert outcome.check is None, told(outcome)
    assert outcome.totals[f"resent {heard}"] == 1
