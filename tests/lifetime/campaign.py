"""A campaign of lifetime runs must perform every procedure and trigger every safeguard.

Only runs of the working tree with random procedures count, and fewer than `CAMPAIGN_SEEDS` of them are just a sample.
"""

from collections.abc import Callable

from tests.lifetime.procedures import PROCEDURES
from tests.lifetime.run import Verdict
from tests.lifetime.safeguards import SAFEGUARDS

CAMPAIGN_SEEDS = 16
EXTRA_SEEDS_MAX = 8
"""Some procedures need a certain deployment, such as one without shards, so the next seed may not be enough."""


def untriggered(verdicts: list[Verdict]) -> list[str]:
    """Return the safeguards that a campaign has not tested."""
    runs = _campaign_runs(verdicts)
    never = [name for name in dict.fromkeys(SAFEGUARDS.values()) if not any(each.safeguards.get(name) for each in runs)]
    return never if runs else []


def unperformed(verdicts: list[Verdict]) -> list[str]:
    """Return the procedures that a campaign has not tested."""
    runs = _campaign_runs(verdicts)
    return [name for name in PROCEDURES if not any(name in each.procedures for each in runs)] if runs else []


def completed(verdicts: list[Verdict], run: Callable[[int, list[str]], Verdict]) -> list[Verdict]:
    """Continue a campaign with the next seeds while procedures are missing. `run` gets a seed and those procedures."""
    first = max(each.plan.seed for each in verdicts) + 1
    for seed in range(first, first + EXTRA_SEEDS_MAX):
        if missing := unperformed(verdicts):
            verdicts = [*verdicts, run(seed, missing)]
    return verdicts


def _campaign_runs(verdicts: list[Verdict]) -> list[Verdict]:
    runs = [each for each in verdicts if not each.plan.procedures]
    return runs if len(runs) >= CAMPAIGN_SEEDS else []
