"""The check for wasted attempts accepts what a fault explains, and nothing more."""

import pytest

from tests.chaos.faults import FAULTS
from tests.chaos.subscribers import STRIKE_ONCE, Arrival, Outage, check_attempts

pytestmark = pytest.mark.slow

FROZEN = Outage("pause-one", 10.0, 17.0)


@pytest.mark.parametrize(
    ("attempt", "outages", "is_valid"),
    [
        (1, [], True),
        (2, [], True),
        (3, [], False),
        (2, [FROZEN], True),
        (3, [FROZEN], False),
        (3, [FROZEN, Outage("silent-clients", 10.0, 17.0)], True),
        (4, [FROZEN, Outage("silent-clients", 10.0, 17.0)], False),
        (3, [FROZEN, Outage("kill-one", 1.0, 10.9)], False),  # over before the message was sent
        (3, [FROZEN, Outage("kill-one", 18.0, 25.0)], False),  # begun too long after the last wasted lease
        (3, [FROZEN, Outage("kill-one", 15.5, 25.0)], True),
        (4, [Outage("loss", 10.0, 17.0)], True),
    ],
)
def test_each_fault_that_strikes_once_explains_one_attempt(attempt, outages, is_valid):
    arrivals = [Arrival(7, attempt, 11.0, 11.0 + 4 * (attempt - 1)), Arrival(7, 1, 11.0, 30.0)]
    violations = check_attempts(arrivals, outages)
    assert [f"7 came as attempt {attempt} " in each for each in violations] == ([] if is_valid else [True])


def test_faults_that_strike_once_exist():
    assert FAULTS.keys() >= STRIKE_ONCE
