"""Upgrades of a simulated cluster in which nothing else goes wrong. Seeds add upgrades to all other faults."""

import pytest

from tests.simulation.broken import BROKEN
from tests.simulation.manual_cluster import ManualCluster
from tests.simulation.plan import Clients, Event
from tests.simulation.run import run_plan
from tests.simulation.test_simulation import describe, quiet
from tests.simulation.upgrades import try_to_finish
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED

pytestmark = pytest.mark.slow

ALL = ["n1", "n2", "n3"]


def upgrade(*events, auto_finish=False):
    """The nodes are upgraded in turn. The operator tries to finish too early, with an old and with a new leader."""
    installs = [
        Event(at_s, "install", [name], value=LEVEL_MAX) for at_s, name in zip((1.0, 3.1, 5.5), ALL, strict=True)
    ]
    transfers = [Event(0.5, "transfer", ["n3"]), Event(5.0, "transfer", ["n1"])]
    attempts = [Event(at_s, "finish", ALL) for at_s in (3.0, 5.3, *(() if auto_finish else (8.0, 12.0)))]
    plan = quiet(*installs, *transfers, *attempts, *events, clients=2)
    plan.level_max, plan.auto_finish, plan.episodes[0].faults_s = LEVEL_SERVED, auto_finish, 13.0
    plan.clients.append(Clients("early_adopter", 2, 0.3))
    return plan


def finished(plan):
    outcome = run_plan(plan)
    assert outcome.check is None, describe(run_plan(plan, transcript=True))
    assert outcome.totals["finish upgrade_not_finished"] > 0, "the gateway refuses for an old leader"
    assert outcome.totals["finish members_not_ready"] > 0, "a new leader refuses"
    assert outcome.totals["refused upgrade_not_finished"] > 0
    assert outcome.totals["new feature used"] > 0
    return outcome.totals


@pytest.mark.parametrize("auto_finish", [False, True])
def test_upgrade_turns_on_a_new_feature_only_when_it_is_finished(auto_finish):
    assert ("finish done" in finished(upgrade(auto_finish=auto_finish))) != auto_finish


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "delay_s"), [("kill_leader_at_raise", 0.0), ("kill_all_at_raise", 0.0), ("kill_all_at_raise", 0.02)]
)
def test_upgrade_survives_kills_at_the_raise(fault, delay_s):
    assert finished(upgrade(Event(0.0, fault, ALL, value=delay_s)))[f"struck {fault}"] == 1


def test_upgrade_reaches_a_follower_by_snapshot():
    plan = upgrade(Event(0.0, "miss_raise", ALL))
    plan.tuning = "tight"
    assert finished(plan)["raises crossed by snapshot"] == 1


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("holds", ["no raise", "the raise in its log", "the raise in its checkpoint"])
def test_downgrade_at_the_raise_takes_out_only_that_node(role, holds):
    cluster = ManualCluster(1, level_max=LEVEL_SERVED)
    world, levels = cluster.world, cluster.oracle.levels
    with world.installed():
        cluster.boot(*ALL)
        assert cluster.serves("n1")
        cluster.crash()
        for machine in world.machines.values():
            machine.installed_level_max = LEVEL_MAX
        cluster.boot(*ALL)
        assert all(cluster.serves(name) for name in ALL)
        leader = world.leader()
        victim = next(machine for machine in world.machines.values() if (machine is leader) == (role == "leader"))
        others = [name for name in ALL if name != victim.name]
        raise_index = leader.replica.engine.journal.last_index + 1

        def has_come():
            if holds == "the raise in its checkpoint":
                return victim.disk.checkpoint_index >= raise_index
            holder = victim if holds == "the raise in its log" else leader
            return holder.replica.engine.journal.last_index >= raise_index

        world.spawn(try_to_finish(world, others[0]))
        while not has_come():
            assert cluster.now_s < 30
            cluster.run_for(0.0001)
        victim.installed_level_max = LEVEL_SERVED
        cluster.crash([victim.name])
        cluster.boot(victim.name)
        cluster.run_for(4.0)

        assert levels.level == LEVEL_MAX
        assert all(cluster.serves(name) for name in others)
        assert not cluster.serves(victim.name)
        assert any("the cluster is at level" in line for line in cluster.said if line.startswith(victim.name))
        victim.installed_level_max = LEVEL_MAX
        cluster.crash([victim.name])
        cluster.check_recovery()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("variant", "check"),
    [
        ("raises-unchecked", "all members support a raise"),
        ("no-leader-gate", "no entry is above its level"),
        ("no-gateway-gate", "a release gets only what it can decode"),
        ("ignores-a-newer-level", "an older release never uses newer data"),
    ],
)
def test_upgrade_with_a_broken_rule_is_noticed(variant, check):
    plan = upgrade(Event(0.0, "downgrade_follower_at_raise", ALL, value=0.5))
    assert run_plan(plan, BROKEN[variant]).check == check
