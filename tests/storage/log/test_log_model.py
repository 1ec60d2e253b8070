"""Under any fault at any time, synced data is recovered, and an unsynced frame is complete or absent."""

from collections.abc import Callable
from itertools import count

import pytest

from tests.simulation.files import CrashError
from tests.storage.log.broken import BROKEN, Variant
from tests.storage.log.replica import Replica
from tests.storage.log.scenarios import (
    crashes,
    damage,
    entry_repair,
    errors,
    forged_frames,
    full_disk,
    lost_writes,
    reuse,
    snapshots,
)
from trimaran.storage.base.cipher import Cipher

SEEDS_MAX = 100
SHORT_RUN_SEED, SHORT_RUN_TICKS = 5, 13


@pytest.fixture(params=["plain", "encrypted"])
def either_storage(request, monkeypatch):
    monkeypatch.setattr(Replica, "cipher", Cipher(bytes(32)) if request.param == "encrypted" else None)


@pytest.mark.usefixtures("either_storage")
@pytest.mark.parametrize(
    ("scenario", "seeds"),
    [
        pytest.param(crashes, 12, marks=pytest.mark.extended),
        pytest.param(errors, 10, marks=pytest.mark.slow),
        pytest.param(full_disk, 5, marks=pytest.mark.extended),
        (damage, 10),
        pytest.param(forged_frames, 5, marks=pytest.mark.extended),
        pytest.param(reuse, 5, marks=pytest.mark.extended),
        pytest.param(snapshots, 12, marks=pytest.mark.extended),
        pytest.param(lost_writes, 20, marks=pytest.mark.slow),
        pytest.param(entry_repair, 8, marks=pytest.mark.extended),
    ],
)
def test_synced_data_is_recovered(scenario: Callable[[int], None], seeds: int) -> None:
    for seed in range(seeds):
        scenario(seed)


@pytest.mark.usefixtures("either_storage")
@pytest.mark.parametrize("power", [True, False])
def test_recovery_after_a_crash_at_every_step(power: bool) -> None:
    """One short run that includes truncation, released and recycled files, and compaction."""
    for steps in count(1):
        replica = Replica(SHORT_RUN_SEED)
        replica.files.end_at = replica.files.steps + steps
        try:
            names = set(replica.files.sizes())
            for _ in range(SHORT_RUN_TICKS):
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


@pytest.mark.extended
@pytest.mark.parametrize("variant", BROKEN.values(), ids=BROKEN)
def test_broken_variant_is_detected(variant: Variant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variant.target, variant.name, variant.replacement)
    for seed in range(variant.seed, variant.seed + SEEDS_MAX):
        try:
            variant.scenario(seed)
        except TypeError:  # the variant no longer fits the code
            raise
        except Exception:
            return
    pytest.fail("the broken variant was not detected")
