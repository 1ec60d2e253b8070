"""A campaign of lifetime runs tests every safeguard and every release, and CI's seeds stay small."""

import re
from pathlib import Path

from tests.lifetime.__main__ import CAMPAIGN_SEEDS, untriggered
from tests.lifetime.procedures import PROCEDURES
from tests.lifetime.run import OPENINGS, Plan, Verdict
from tests.lifetime.safeguards import SAFEGUARDS
from tests.releases.checkout import RELEASES


def test_lifetime_campaign_begins_a_run_with_the_trigger_of_each_safeguard():
    assert len(OPENINGS) <= CAMPAIGN_SEEDS
    assert {PROCEDURES[name].triggers for name in OPENINGS} >= {*SAFEGUARDS.values()}


def test_lifetime_campaign_fails_if_a_safeguard_was_never_triggered():
    never, *others = SAFEGUARDS.values()
    verdicts = [Verdict(Plan.draw(seed, 6), safeguards=dict.fromkeys(others, 1)) for seed in range(CAMPAIGN_SEEDS)]
    assert untriggered(verdicts) == [never]
    assert untriggered(verdicts[1:]) == []


def test_lifetime_campaign_starts_on_every_release_and_has_a_large_run():
    plans = {seed: Plan.draw(seed, 6) for seed in range(1, 21)}
    assert {plan.first_release for plan in plans.values()} == {"", *RELEASES}
    assert [seed for seed, plan in plans.items() if plan.large] == [10]
    in_ci = re.search(r"tests.lifetime --seeds ([\d,]+)", Path(__file__).parents[2].joinpath("Makefile").read_text())[1]
    oldest, *_, newest = RELEASES
    assert [plans[int(seed)].first_release for seed in in_ci.split(",")] == [oldest, newest]
