"""Whatever happens, whenever: what was synced is found again, and what was not is whole or gone."""

from collections.abc import Callable
from itertools import count

import pytest

from tests.simulation.files import CrashError
from tests.storage.log.broken import BROKEN, Variant
from tests.storage.log.lives import crashes, damage, errors, full_disk, imitation, lies, mending, others, reuse
from tests.storage.log.replica import Replica

SEEDS_MAX = 100
SHORT_LIFE_SEED, SHORT_LIFE_TICKS = 5, 13


@pytest.mark.parametrize(
    ("lives", "seeds"),
    [
        (crashes, 12),
        (errors, 10),
        (full_disk, 5),
        (damage, 10),
        (imitation, 5),
        (reuse, 5),
        (others, 12),
        (lies, 20),
        (mending, 8),
    ],
)
def test_what_was_synced_is_found_again(lives: Callable[[int], None], seeds: int) -> None:
    for seed in range(seeds):
        lives(seed)


@pytest.mark.parametrize("power", [True, False])
def test_a_life_may_end_at_every_step(power: bool) -> None:
    """One short life with all that there is: entries taken back, files dropped, written again and moved."""
    for steps in count(1):
        replica = Replica(SHORT_LIFE_SEED)
        replica.files.end_at = replica.files.steps + steps
        try:
            names = set(replica.files.sizes())
            for _ in range(SHORT_LIFE_TICKS):
                replica.tick()
                names |= set(replica.files.sizes())
        except CrashError:
            replica.restart(power=power)
        else:
            break
    kinds = [name.partition(".")[2] for name in names - set(replica.files.sizes())]
    assert steps > 100
    assert replica.term > 1, "nothing was taken back: look for another seed"
    assert {"log", "spare"} <= set(kinds), "nothing was dropped, or written again"
    assert any(name.endswith(".kept") for name in names), "nothing was moved"


@pytest.mark.parametrize("variant", BROKEN.values(), ids=BROKEN)
def test_a_broken_rule_is_noticed(variant: Variant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variant.place, variant.name, variant.instead)
    for seed in range(variant.seed, variant.seed + SEEDS_MAX):
        try:
            variant.lives(seed)
        except Exception:
            return
    pytest.fail("nobody noticed")
