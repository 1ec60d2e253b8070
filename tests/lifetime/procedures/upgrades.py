"""Upgrades from each release. A run that starts on an earlier release begins with one of these."""

from tests.lifetime.machine import Machine
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.deploy import install
from tests.lifetime.procedures.life import Life
from tests.lifetime.violation import Violation
from tests.releases.checkout import Checkout

PAGE = "upgrading.md"
BEFORE = commands(PAGE, "Rolling upgrade", "scrub")
MAY_STOP = commands(PAGE, "Rolling upgrade", "may-stop")
FINISH = commands(PAGE, "Finish the upgrade")
follows(PAGE, "Rolling upgrade", steps=4)
follows("compatibility.md", "Stop all nodes", steps=4)
OLD_QUEUES = {"old-default": ({}, 0), "old-chosen": ({"retention_ms": 14 * 86_400_000}, 14 * 86_400_000)}
"""The settings of each queue before the upgrade, and its retention afterwards."""


async def _switch(life: Life, machine: Machine, release: Checkout | None) -> None:
    """Switch a node to the last release, or for None to the release under test."""
    site = life.site
    await site.run(MAY_STOP, {"n2": machine.name})
    await site.stop(machine)
    install(site, machine, release)
    await site.start(machine)
    await site.ready(machine, query="?for=rollout")


async def _create_old_queues(life: Life) -> None:
    """With the old release, create one queue that has its default retention, and one that was given the same."""
    for name, (settings, _) in OLD_QUEUES.items():
        await life.traffic.client.request("PUT", f"/v1/queues/{name}", settings)


async def _finish(life: Life) -> None:
    site = life.site
    await site.run(FINISH)
    site.is_upgraded = True
    for name, (_, expected_ms) in OLD_QUEUES.items():
        if (found_ms := (await site.get(f"/v1/queues/{name}"))["settings"]["retention_ms"]) != expected_ms:
            raise Violation(f"after the upgrade, {name} has a retention of {found_ms} ms instead of {expected_ms}")
        await life.traffic.client.request("DELETE", f"/v1/queues/{name}", allowed=(404,))


async def upgrade_rolling(life: Life) -> None:
    """Upgrade one node at a time, the leader last. The first one may go back once."""
    site, previous = life.site, life.site.members[0].release
    await _create_old_queues(life)
    await site.run(BEFORE)
    leader = (await site.get("/v1/cluster"))["shards"][0]["leader"]
    first, *others = sorted(site.shuffled(), key=lambda machine: machine.name == leader)
    await _switch(life, first, None)
    if life.rng.random() < 0.5:
        await life.traffic.progress()
        await _switch(life, first, previous)
        others.insert(0, first)
    for machine in others:
        await _switch(life, machine, None)
    await life.traffic.progress()
    await _finish(life)


async def upgrade_with_outage(life: Life) -> None:
    """Stop all nodes at once, which is the only way from a release before the last one."""
    site = life.site
    await _create_old_queues(life)
    async with life.traffic.paused():
        await site.stop(*site.members)
        site.pass_days(life.rng.choice((0, 0, 5)), is_confirmed=life.rng.random() < 0.5)
        site.workstation.install(site.release, is_under_test=True)
        for machine in site.members:
            install(site, machine)
            if not site.has_https:
                machine.configure(plain_http=True)
        await site.start(*site.members)
    await life.traffic.progress()  # the operator watches the cluster before finishing
    await site.ready(*site.members)  # a node may still be replacing its migrated state
    await _finish(life)
