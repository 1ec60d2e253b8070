"""Outages, damage, full disks, and forced recovery."""

import json
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import combinations

from tests.chaos.fault import wait_for
from tests.lifetime.checks import doctor_reports, replicas_agree
from tests.lifetime.clocks import DAY_S
from tests.lifetime.journal import Journal
from tests.lifetime.machine import DATA, MIB, Machine
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.backups import stop_backups
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import NODES_MAX, grow_to, may_stop
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation, until_none
from trimaran.storage.base.disk import CRASH_MARKER

PAGE = "recovery.md"
DETAILS = "maintenance-details.md"
SCRUB = commands(PAGE, "Damaged data")
RESYNCS = commands(PAGE, "Replicas differ").splitlines()
INSPECT = commands(PAGE, "Lost majority", without="--force")
FORCE = commands(PAGE, "Lost majority", "--force")
INSPECT_SHARD = commands(DETAILS, "A data shard", "recover", without="--force")
FORCE_SHARD = commands(DETAILS, "A data shard", "--force")
RETIRE_AND_BALANCE = commands(DETAILS, "A data shard", "drain")
FORCE_SHARD_0 = commands(DETAILS, "Shard 0")
COPY = commands(DETAILS, "Copy a stopped node", "--create")
UNPACK = commands(DETAILS, "Copy a stopped node", "--extract")
follows(PAGE, "Lost majority", steps=5)
follows(DETAILS, "A data shard", steps=5)
follows(DETAILS, "Shard 0", steps=5)
follows(DETAILS, "Copy a stopped node", steps=3)

UNAVAILABLE = r"critical: .*(cannot be sent or received|trimaran recover)"
CLOCK_NOTICED_S = 3
"""A replica reads the state of its clock about once a second, and a follower does not report it."""


@procedure(weight=3)
async def days_of_downtime(life: Life) -> None:
    """All machines are shut down or lose power, and return days later. The downtime counts."""
    site, client, timer = life.site, life.traffic.client, "/v1/queues/tomorrow"
    if site.clocks_may_be_behind:  # the remedy that `doctor` gives
        for machine in site.members:
            machine.set_synchronized(True)
        await wait_for(CLOCK_NOTICED_S)
        await life.traffic.progress()
    async with life.traffic.paused():  # a request that stays unanswered for days has no idempotency record left
        await client.request("PUT", timer, {"retention_ms": 366 * DAY_S * 1000})
        await client.request("POST", f"{timer}/messages", {"body": "x", "delay_ms": (DAY_S - 60) * 1000})
        journal, days = await Journal.create(client), site.clocks.days
        async with journal.writing():
            if life.rng.random() < 0.5:
                await stop_backups(site)
                await site.stop(*site.members)
            for machine in site.members:
                machine.signal(signal.SIGSTOP)
        for machine in site.members:
            machine.cut_power()
        site.pass_days(life.days_of_downtime(), is_confirmed=True)
        await site.start(*site.shuffled())
    await journal.check()

    async def is_delayed() -> bool:
        return site.clocks.days > days and not (await client.request("GET", timer))["backlog"]

    await until_none(is_delayed, "a delay has ended during the downtime")
    await client.request("DELETE", timer)


@procedure()
async def lose_power(life: Life) -> None:
    """A majority of the machines loses power under load, and returns."""
    site = life.site
    survivor, *others = site.shuffled()
    for machine in others:
        machine.cut_power()
    await doctor_reports(site, survivor, UNAVAILABLE)
    await site.start(*others)


@procedure()
async def verify_after_crash(life: Life) -> None:
    """One node verifies every page of its states, as it does after a crash, and must find no damage."""
    site, machine = life.site, life.rng.choice(life.site.members)
    await may_stop(site, machine)
    await site.stop(machine)
    for store in machine.disk.place.glob("shard-*/store"):
        store.with_name(CRASH_MARKER).touch(0o600)
    await site.start(machine)
    await site.ready(machine, query="?for=rollout")
    assert not (machine.disk.place / "shard-0" / CRASH_MARKER).exists(), "the state was not verified"


@procedure()
async def repair_damage(life: Life) -> None:
    """One node's log files get flipped bits while it is stopped."""
    site, machine = life.site, life.rng.choice(life.site.members)
    await may_stop(site, machine)
    await site.stop(machine)
    machine.has_injected_damage = True
    files = sorted(path for path in machine.disk.place.glob("shard-*/store/log/*") if path.suffix != ".spare")
    for path in life.rng.sample(files, min(3, len(files))):
        with path.open("r+b") as file:
            position = life.rng.randrange(path.stat().st_size)
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, position)[0] ^ 1]), position)
    await site.start(machine)
    await site.ready(machine, query="?for=rollout")
    await site.run(SCRUB)


@procedure(weight=0.5)
async def resync_needlessly(life: Life) -> None:
    """A resync of replicas that agree must be harmless."""
    site = life.site
    shard = max(await site.placement(), default=0)
    for line, replacements in zip(RESYNCS, ({}, {"n1": site.members[0].name}, {"2": str(shard)}), strict=True):
        await site.run(line, replacements, codes=(0, 1))


@procedure()
async def fill_disks(life: Life) -> None:
    """Other files fill all disks into the reserve, until the operator deletes them."""
    site = life.site
    site.are_disks_full = True

    def fill() -> None:  # repeatedly, because the nodes free space by deleting the log that they kept for their peers
        for machine in site.members:
            machine.disk.fill(leave_bytes=(48 if site.is_large else 4) * MIB)

    await doctor_reports(site, site.members[0], r"critical: .*the disk is full", before_each=fill)
    for machine in site.members:
        machine.disk.empty()
    await life.traffic.progress()
    site.are_disks_full = False


async def newest(site: Site, inspect: str, machines: list[Machine], shard: int) -> tuple[Machine, str]:
    """Inspect stopped nodes. Return the one with the newest log of a shard, and the id that confirms a recovery."""
    found = []
    for machine in machines:
        await site.run(inspect, on=machine)
        shards = json.loads(await site.run(f"trimaran recover --data {DATA} --json", on=machine))["shards"]
        (facts,) = (each for each in shards if each["shard"] == shard)
        found.append(((facts["last_term"], facts["last_index"]), machine, shards[0]["cluster"]))
    return max(found, key=lambda each: each[0])[1:]


async def _lose(life: Life, lost: list[Machine], pattern: str = UNAVAILABLE) -> Callable[[], Awaitable[None]]:
    """Destroy machines, and return the check of a journal that was being written.

    The survivors have all writes of the paused applications. Of the journal's, they may lack only the newest.
    """
    site, journal = life.site, await Journal.create(life.traffic.client)
    replicated_s = time.monotonic()
    await replicas_agree(site)
    async with journal.writing():
        for machine in lost:
            machine.signal(signal.SIGSTOP)
    survivor = next(machine for machine in site.members if machine not in lost)
    if life.rng.random() < 0.5:  # at first only the disks are lost, and the advice must protect the last copy
        for machine in lost:
            machine.replace_disk()
        await site.start(*lost)
        await doctor_reports(site, survivor, "last copy.*trimaran recover")
    site.destroy(*lost)
    await doctor_reports(site, survivor, pattern)
    await stop_backups(site)
    return partial(journal.check, replicated_s)


@procedure(weight=2, applies=lambda life: not life.has_shards)
async def recover_lost_majority(life: Life) -> None:
    site = life.site
    async with life.traffic.paused():
        lost = site.shuffled()[: (len(site.members) + 1) // 2]
        check_journal = await _lose(life, lost)
        await site.stop(*site.members)
        survivor, cluster = await newest(site, INSPECT, site.members, 0)
        await site.run(FORCE, on=survivor, typed=cluster)
        site.destroy(*(machine for machine in site.members if machine is not survivor))
        site.release_addresses(*lost)
        await site.start(survivor)
    await check_journal()
    await grow_to(life, 3)


async def _recover_shard(site: Site, shard: int, nodes: list[str]) -> None:
    """Recover a data shard on the best of these stopped nodes."""
    survivor, cluster = await newest(site, INSPECT_SHARD, list(map(site.member, nodes)), shard)
    await site.run(FORCE_SHARD, {"--shard 2": f"--shard {shard}"}, on=survivor, typed=cluster)


async def _unsettled_map(site: Site, shard: int) -> object:
    """Return the shard's replicas while it has several, or else the change that is in progress."""
    shards = await site.get("/v1/shards?sample_ms=0")
    (replicas,) = (each["replicas"] for each in shards["shards"] if each["shard"] == shard)
    return replicas if len(replicas) > 1 else shards["change"]["current"]


@procedure(applies=lambda life: life.has_shards)
async def recover_data_shard(life: Life) -> None:
    """Two of five machines are lost, which leaves shard 0 its majority."""
    site = life.site
    await grow_to(life, NODES_MAX)
    async with life.traffic.paused():
        placement = await site.placement()
        names = life.rng.sample(life.rng.choice(list(placement.values())), 2)
        lost = list(map(site.member, names))
        check_journal = await _lose(life, lost, r"critical: [Ss]hard")
        for shard, nodes in placement.items():
            if len(remaining := [name for name in nodes if name not in names]) == 1:
                await site.stop(site.member(remaining[0]))
                await _recover_shard(site, shard, remaining)
                await site.start(site.member(remaining[0]))
                await until_none(partial(_unsettled_map, site, shard), f"the map drops the lost replicas of {shard}")
    await check_journal()
    retire, balance = RETIRE_AND_BALANCE.strip().rsplit("\n", 1)
    for machine in lost:
        await site.run(retire, {"n4": machine.name})
    await site.run(balance)
    site.release_addresses(*lost)
    site.update_peers()


@procedure(weight=2, applies=lambda life: life.has_shards)
async def recover_shard_0(life: Life) -> None:
    site = life.site
    async with life.traffic.paused():
        placement = await site.placement()
        choices = [
            list(machines)
            for machines in combinations(site.members, (len(site.members) + 1) // 2)
            if all({*nodes} - {machine.name for machine in machines} for nodes in placement.values())
        ]
        lost = life.rng.choice(choices)
        check_journal = await _lose(life, lost)
        await site.stop(*site.members)
        survivor, cluster = await newest(site, INSPECT_SHARD, site.members, 0)
        names = ",".join(machine.name for machine in lost)
        output = await site.run(FORCE_SHARD_0, {"n2,n3": names}, on=survivor, typed=cluster)
        for shard, nodes in re.findall(r"Shard (\d+) has lost its majority too. On the one of (.*) with", output):
            await _recover_shard(site, int(shard), nodes.split(", "))
        site.release_addresses(*lost)
        await site.start(*site.members)
    await check_journal()
    await grow_to(life, 3)
    await site.run("trimaran shards balance")
    if few := {shard: nodes for shard, nodes in (await site.placement()).items() if len(nodes) < 3}:
        raise Violation(f"after balancing, these shards still lack replicas: {few}")


@procedure(applies=lambda life: not life.has_shards)
async def restore_stopped_copy(life: Life) -> None:
    """Copy a stopped node, lose the whole cluster later, and continue from the archive."""
    site, traffic = life.site, life.traffic
    machine = life.rng.choice(site.members)
    archive = {"trimaran-n3": f"trimaran-{machine.name}"}
    async with traffic.paused():
        await may_stop(site, machine)
        await replicas_agree(site)
        await site.run(COPY, archive, on=machine)
        models = traffic.save()
    await traffic.progress()
    async with traffic.paused():
        site.destroy(*(each for each in site.members if each is not machine))
        machine.replace_disk()
        site.pass_days(life.days_of_downtime(), is_confirmed=life.rng.random() < 0.5)
        unpacked = await site.run(UNPACK, archive, on=machine, typed="", codes=(2,))  # shows the id to type
        await site.run(UNPACK, archive, on=machine, typed=re.search(r"name, (\w+), to confirm", unpacked)[1])
        traffic.roll_back(models)
        await site.start(machine)
    if life.rng.random() < 0.5:  # before the kernel has written the unpacked files of its own accord
        await traffic.progress()
        machine.cut_power()
        await site.start(machine)
    await grow_to(life, 3)
