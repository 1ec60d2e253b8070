"""Disks of an earlier life: of a cluster of the same nodes at the same addresses that is another one all the same."""

from __future__ import annotations

import pytest

import trimaran.cluster.replica.handshake
from tests.simulation.clockwork import Killed
from tests.simulation.disk import Disk, Trouble
from tests.simulation.life import Life


def earlier_disk(restarts: int) -> Disk:
    """The disk of n3 in a cluster that was started so often again.

    Its state is as new as its log: what it would apply again alone, no oracle of another life knows.
    """
    life = Life(1)
    life.world.machines["n3"].disk.save_chance = 1.0
    with life.world.standing():
        for _ in range(1 + restarts):
            life.boot("n1", "n2", "n3")
            assert life.serves("n1")
            life.crash()
    return life.world.machines["n3"].disk


ORDERS = ["n3 n1 n2", "n1 n2 n3", "n1 n3 n2"]


@pytest.mark.parametrize("order", ORDERS)
def test_a_disk_of_an_earlier_life_is_refused_by_name_and_harms_nobody(order: str) -> None:
    old, life = earlier_disk(restarts=3), Life(2)
    with life.world.standing():
        life.boot("n1", "n2", "n3")
        assert life.serves("n2")
        life.crash()
        life.world.machines["n3"].disk = old
        for name in order.split():
            life.boot(name)
            life.go_on(3.0)
        assert life.serves("n1")
        assert life.serves("n2")
        assert not life.serves("n3")
        assert life.oracle.totals["elections"] == 2, "one at each start"
        told = [line for line in life.said if "n3 and n1 belong to different clusters" in line]
        assert {line.partition(" ")[0] for line in told} >= {"n1", "n3"}, "both logs say so"
        assert "empty data directory" in told[0]
        assert "different clusters" in life.trouble("n3"), "so does /readyz"
        assert not life.trouble("n1")

        life.crash(["n3"])
        life.world.machines["n3"].disk.wipe()
        life.boot("n3")
        assert life.serves("n3"), "as it was told, it has begun anew"
        assert life.cluster("n3") == life.cluster("n1")


@pytest.mark.parametrize("victims", ["n1", "n1 n2 n3"])
def test_a_founding_that_is_interrupted_anywhere_makes_one_cluster(victims: str) -> None:
    for steps in (1, 2, 4, 7, 11):
        life = Life(steps)
        for name in victims.split():
            life.world.machines[name].disk.trouble = Trouble(steps, lambda: Killed("killed at a step of its store"))
        with life.world.standing():
            life.boot("n1", "n2", "n3")
            assert life.go_on_until(lambda life=life: life.serves("n1"), 20.0)
            life.crash()
            life.boot("n1", "n2", "n3")
            assert all(life.serves(name) for name in ("n1", "n2", "n3"))
            assert life.cluster("n1") == life.cluster("n2") == life.cluster("n3")


def test_a_disk_that_is_replaced_while_a_cluster_is_founded_makes_no_second_one() -> None:
    for seed, after_s in enumerate((0.01, 0.04, 0.045, 0.05, 0.055, 0.07)):
        life = Life(seed)
        with life.world.standing():
            life.boot("n1", "n2", "n3")
            life.go_on(after_s)
            life.crash(["n3"])
            life.world.machines["n3"].disk.wipe()
            life.boot("n3")
            assert life.go_on_until(lambda life=life: life.serves("n3"), 20.0)
            assert life.cluster("n1") == life.cluster("n2") == life.cluster("n3")


def test_new_nodes_beside_one_of_an_earlier_life_wait_and_say_for_whom() -> None:
    """They cannot know that it is not the last one of theirs."""
    life = Life(2)
    life.world.machines["n3"].disk = earlier_disk(restarts=1)
    with life.world.standing():
        life.boot("n1", "n2", "n3")
        life.go_on(5.0)
        assert "n1 is empty, and waits for a leader of the cluster of n3" in life.trouble("n1")
        old = life.cluster("n3")
        life.crash()
        life.world.machines["n3"].disk.wipe()
        life.boot("n1", "n2", "n3")
        assert life.serves("n1")
        assert life.cluster("n1") == life.cluster("n2") == life.cluster("n3") != old


@pytest.mark.parametrize("order", ORDERS)
def test_where_both_lives_have_one_identity_who_is_wrong_is_left_and_nobody_ends(
    order: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As clusters have it that were founded by the first releases."""
    monkeypatch.setattr(trimaran.cluster.replica.handshake, "new_cluster_id", lambda numbers: "the digest of the peers")
    old, life = earlier_disk(restarts=3), Life(2)
    life.world.has_strangers = True
    with life.world.standing():
        for writes in (1, 8):
            life.boot("n1", "n2", "n3")
            assert all(life.serves("n2") for _ in range(writes))
            life.crash()
        life.world.machines["n3"].disk = old
        monkeypatch.setattr(life.oracle, "violate", life.violated)
        for name in order.split():
            life.boot(name)
            life.go_on(3.0)
        assert life.serves("n1")
        assert life.serves("n2")
        assert any("have conflicting histories" in line for line in life.said)
    assert "no process fails" not in life.violations
