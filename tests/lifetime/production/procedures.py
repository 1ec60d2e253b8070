"""The procedures of a run at production size, in their order. They are those of `tests.lifetime.procedures`, without
the random choices that would make two runs incomparable.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from tests.lifetime.checks import doctor_reports
from tests.lifetime.client import decode
from tests.lifetime.procedures import backups, members, shards, upgrades
from tests.lifetime.procedures.deploy import install, start_nodes
from tests.lifetime.procedures.encryption import rotate_storage_key
from tests.lifetime.production.traffic import Flow, Traffic, is_state_between, number_of
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation

INSTALL_S = 20
"""How long a node is down for its upgrade. That is longer than a leader retains its log for a stopped node."""
CAPACITY_S = 30
DESTINATION = backups.DESTINATIONS / "single"


@dataclass
class Production:
    """The state that the procedures share. It has those members of `Life` that the reused procedures need."""

    site: Site
    traffic: Traffic
    backup_positions: list[dict[str, range]] = field(default_factory=list)
    """The contents of the traffic's queues before and after the backup."""


async def scrub(life: Production) -> None:
    """Compare the replicas, as in the optional first step of an upgrade. That takes ten minutes or more."""
    await life.site.run(upgrades.BEFORE)


async def upgrade(life: Production) -> None:
    site = life.site
    leaders = await members.leaders(site, site.members)
    for machine in sorted(site.members, key=lambda each: each is leaders[0]):
        await site.run(upgrades.MAY_STOP, {"n2": machine.name})
        await site.stop(machine)
        install(site, machine)
        await life.traffic.progress(INSTALL_S)
        await site.start(machine)
        await site.ready(machine, query="?for=rollout")
    await site.run(upgrades.FINISH)


async def wipe_node(life: Production) -> None:
    site = life.site
    leader, *_ = await members.leaders(site, site.members)
    machine = next(each for each in site.members if each is not leader)
    await members.may_stop(site, machine)
    await site.stop(machine)
    await asyncio.to_thread(machine.replace_disk)
    await site.start(machine)


async def take_backup(life: Production) -> None:
    site, machine = life.site, life.site.members[0]
    DESTINATION.mkdir(parents=True)
    await site.run(backups.CREATE_KEY, backups.KEY, on=machine)
    before = life.traffic.positions()
    await site.run(backups.TAKE, backups.KEY | {"/mnt/backups": str(DESTINATION)}, on=machine)
    life.backup_positions = [before, life.traffic.positions()]


async def restore(life: Production) -> None:
    """Lose all machines. Each of the traffic's queues must be restored to its state at some time during the backup."""
    site = life.site
    if not life.backup_positions:
        raise Violation("there is no backup to restore")
    async with life.traffic.paused():
        site.destroy(*site.members)
        await backups.restore_onto_new_machines(site, str(DESTINATION))
        await start_nodes(site, *site.members)
        await doctor_reports(site, site.members[0], "paused")
        await site.run(backups.RESUME)
        for flow in life.traffic.flows:
            await _check_and_purge(life, flow)


async def _check_and_purge(life: Production, flow: Flow) -> None:
    site, path = life.site, f"/v1/queues/{flow.queue}"
    listed = (await site.get(f"{path}/messages?limit=1000"))["messages"]
    numbers = [number_of(decode(each).content.body) for each in listed]
    before, after = (positions[flow.queue] for positions in life.backup_positions)
    if not is_state_between(numbers, before, after):
        raise Violation(f"queue {flow.queue}: the restored messages {numbers} are no state from {before} to {after}")
    status, response = await site.call(site.members[0], "POST", f"{path}/purge", {})
    if not 200 <= status < 300:
        raise Violation(f"POST {path}/purge returned {status}: {response}")
    flow.received = flow.sent


def _names(site: Site, part: slice) -> str:
    return ",".join(machine.name for machine in site.members[part])


async def enable_shards(life: Production) -> None:
    await life.site.run(shards.ENABLE, {"n1,n2,n3": _names(life.site, slice(3))})


async def split(life: Production) -> None:
    """Give half of the queues to a new shard on the last three nodes."""
    await life.site.run(shards.SPLIT, {"n4,n5,n6": _names(life.site, slice(-3, None)), " --dry-run": ""})


async def move(life: Production) -> None:
    """Move the leader of shard 1 to a node that has no replica of that shard."""
    site = life.site
    nodes = (await site.placement())[1]
    source = (await members.leaders(site, site.members))[1]
    target = next(machine for machine in site.members if machine.name not in nodes)
    await site.run(shards.MOVE, {"move 2": "move 1", "n4": source.name, "n7": target.name})


async def measure_capacity(life: Production) -> None:
    """Let the flows work without waiting, and print their rate."""

    async def saturate(flow: Flow) -> int:
        first = flow.sent
        while time.monotonic() < began_s + CAPACITY_S:
            await flow.step()
        return flow.sent - first

    async with life.traffic.paused():
        began_s = time.monotonic()
        sent = sum(await asyncio.gather(*map(saturate, life.traffic.flows)))
        life.site.report(f"  the capacity is {sent / (time.monotonic() - began_s):,.0f} messages a second")


PROCEDURES: dict[str, Callable[[Production], Awaitable[None]]] = {
    "upgrade": upgrade,
    "restart_nodes": members.restart_nodes,
    "wipe_node": wipe_node,
    "rotate_storage_key": rotate_storage_key,
    "take_backup": take_backup,
    "restore": restore,
    "add_node": members.add_node,
    "enable_shards": enable_shards,
    "split": split,
    "move": move,
    "scrub": scrub,
    "measure_capacity": measure_capacity,
}
ON_REQUEST = ("scrub", "measure_capacity")
PAUSING_TRAFFIC = ("restore", "measure_capacity")
PREREQUISITES = {"restore": ("take_backup",), "split": ("enable_shards",), "move": ("add_node", "enable_shards")}
