"""Taking, checking and restoring backups. A directory that all machines share takes the place of S3."""

import re
import time
from functools import partial
from pathlib import Path

import aiohttp

from tests.lifetime.checks import doctor_reports
from tests.lifetime.client import decode
from tests.lifetime.journal import Journal
from tests.lifetime.machine import SITE, stop_service
from tests.lifetime.manual import commands, follows, substitute
from tests.lifetime.model import CLOCK_TOLERANCE_S
from tests.lifetime.procedures.deploy import prepare_cluster, start_nodes
from tests.lifetime.procedures.life import Backup, Life, procedure
from tests.lifetime.scheduling import timestamp
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation, until_none

PAGE = "backup.md"
DETAILS = "maintenance-details.md"
CREATE_KEY, TAKE = commands(PAGE, "Take a backup").splitlines()
CONTINUOUSLY = commands(PAGE, "Back up continuously")
CHECK = commands(PAGE, "Check a backup")
INIT_WITH_SEAL_KEY = commands(PAGE, "Restore a cluster", "init")
RESTORE_FIRST = commands(PAGE, "Restore a cluster", "--at")
RESTORE_OTHER = commands(PAGE, "Restore a cluster", "--restore-id")
RESUME = commands(PAGE, "Restore a cluster", "resume")
RESTORE_WITH_PORTS = commands(DETAILS, "Clusters with shards")
NEW_FORK_KEY, RESTORE_FORK, SERVE_FORK = commands(PAGE, "Fork production onto a laptop").splitlines()
follows(PAGE, "Restore a cluster", steps=7)

BUCKET, EXAMPLE_TIME = "s3://bucket/prod", "2027-01-09T03:12:00Z"
DESTINATIONS = SITE / "backups"
CONTINUOUS = DESTINATIONS / "continuous"
KEY = {"backup.key": str(SITE / "backup.key")}
INTERVALS, LARGE_INTERVALS = {"15m": "8s", "7d": "30s"}, {"15m": "30s", "7d": "45s"}


async def keep_backups_running(site: Site) -> None:
    """Start the backup process if no machine runs it, as its systemd unit and the manual's procedures do."""
    if any(machine.backup and machine.backup.process.poll() is None for machine in site.members):
        return
    await stop_backups(site)
    machine = site.members[0]
    if not DESTINATIONS.exists():
        CONTINUOUS.mkdir(parents=True)
        # The operator starts the backups before the key exists.
        await site.run(CONTINUOUSLY, KEY | {BUCKET: str(CONTINUOUS)}, on=machine, codes=(1,))
        await doctor_reports(site, machine, "none has succeeded yet")
        await site.run(CREATE_KEY, KEY, on=machine)
    intervals = LARGE_INTERVALS if site.is_large else INTERVALS
    machine.backup = machine.start_service(
        "backup", substitute(CONTINUOUSLY, KEY | intervals | {BUCKET: str(CONTINUOUS)})
    )


async def stop_backups(site: Site) -> None:
    for machine in site.machines:
        await machine.stop_backup()


def _points(folder: Path) -> list[int]:
    return [int(path.name) for path in folder.glob("*") if path.name.isdigit()]


def pruned_points() -> int:
    """Count the restore points that `--keep` has deleted."""
    numbers = [_points(folder) for folder in CONTINUOUS.glob("*/points")]
    return sum(max(each) - len(each) for each in numbers if each)


@procedure(weight=2)
async def take_backup(life: Life) -> None:
    """Take a single backup for a restore in the future, and check it."""
    site, machine = life.site, life.rng.choice(life.site.members)
    destination = DESTINATIONS / f"single-{len(list(DESTINATIONS.iterdir()))}"
    destination.mkdir()
    async with life.traffic.paused():
        journal = await Journal.create(life.traffic.client)
        async with journal.writing():
            began_s = time.monotonic()
            await site.run(TAKE, KEY | {"/mnt/backups": str(destination)}, on=machine)
            check = partial(journal.check, began_s, time.monotonic())
        await journal.delete()
        life.backups.append(Backup(str(destination), life.traffic.save(), site.key, life.has_shards, check))
    await site.run(CHECK, KEY | {BUCKET: str(destination)})


async def restore_onto_new_machines(site: Site, destination: str, at: str = "", *, gives_ports: bool = False) -> None:
    """Prepare three new machines with the old seal key, and restore onto them. Their nodes are not started."""
    await site.run("rm -rf old-certs; mv trimaran-certs old-certs; cat old-certs/seal.key* > seal.key")
    await prepare_cluster(site, INIT_WITH_SEAL_KEY)
    first, *others = site.members
    common = {"/etc/trimaran/backup.key": KEY["backup.key"], BUCKET: destination}
    first_block, other_block = RESTORE_FIRST.replace(f"--at {EXAMPLE_TIME}", at), RESTORE_OTHER
    example = re.search(r"--restore-id \S+", RESTORE_OTHER)[0]
    if gives_ports:
        common |= {f"n{number}=": f"{machine.name}=" for number, machine in enumerate(site.members, 1)}
        others[0].configure(shard_ports="7901-7916")
        first_block, other_block = RESTORE_WITH_PORTS, f"{RESTORE_WITH_PORTS.strip()} {example}"
    restore_id = re.search(r"--restore-id \S+", await site.run(first_block, common, on=first))[0]
    for machine in others:
        await site.run(other_block, common | {example: restore_id}, on=machine)


async def _restore(life: Life, backup: Backup, at: str = "") -> None:
    """Lose all machines, and restore onto three new ones days later. `at` has the flags that choose the point."""
    site = life.site
    async with life.traffic.paused():
        site.destroy(*site.members)
        site.pass_days(life.days_of_downtime(), is_confirmed=True)  # the new machines have just booted, though
        gives_ports = not at and backup.has_shards and life.rng.random() < 0.5
        await restore_onto_new_machines(site, backup.destination, at, gives_ports=gives_ports)
        site.use_key(backup.key)
        life.traffic.roll_back(backup.models)
        await start_nodes(site, *site.members)
        await life.traffic.audit()  # the operator inspects the queues
        await doctor_reports(site, site.members[0], "paused")
        await site.run(RESUME)
        await backup.check_journal()
        life.has_shards = backup.has_shards


@procedure(weight=2)
async def restore_old_backup(life: Life) -> None:
    if not life.backups:
        await take_backup(life)
        await life.traffic.progress()
    await _restore(life, life.rng.choice(life.backups))


@procedure()
async def restore_point_in_time(life: Life) -> None:
    """Restore the continuous backup to a time before its newest point."""
    folder = CONTINUOUS / (await life.site.get("/v1/cluster"))["cluster"]

    async def further_points(count: int) -> None:
        target = max(_points(folder / "points"), default=0) + count

        async def is_missing() -> bool:
            return max(_points(folder / "points"), default=0) < target

        await until_none(is_missing, f"the backup process writes {count} restore points")

    journal = await Journal.create(life.traffic.client)
    async with journal.writing():
        async with life.traffic.paused():
            paused_s = time.monotonic()
            await further_points(2)  # the first may have begun before the pause
            at = timestamp(life.site.clocks.wall_s())
            check = partial(journal.check, paused_s, time.monotonic() + CLOCK_TOLERANCE_S)
            backup = Backup(str(CONTINUOUS), life.traffic.save(), life.site.key, life.has_shards, check)
            await further_points(1)  # so that no later write can be stamped before that time
        await further_points(1)
    await stop_backups(life.site)
    await _restore(life, backup, f"--at {at} --cluster {folder.name}")


@procedure(weight=0.5)
async def fork_onto_laptop(life: Life) -> None:
    """Restore a backup as a single node on the workstation, and compare its queues with the models."""
    site = life.site
    if not life.backups:
        await take_backup(life)
    backup = life.backups[-1]
    raft = " --raft 127.0.0.1:7800" if backup.has_shards else ""
    await site.run(f"rm -rf fork fork.key; {NEW_FORK_KEY}; {RESTORE_FORK}{raft}", KEY | {BUCKET: backup.destination})
    fork = site.workstation.start_service("fork", SERVE_FORK + raft)

    async def difference() -> object:
        for model in backup.models:
            listed = []
            try:
                while True:
                    path = f"/v1/queues/{model.name}/messages?limit=1000&after={listed[-1].id if listed else 0}"
                    async with laptop.get(f"http://127.0.0.1:7700{path}", raise_for_status=True) as response:
                        if not (page := (await response.json())["messages"]):
                            break
                    listed += map(decode, page)
            except aiohttp.ClientError as error:
                return repr(error)
            if {each.id: each.content for each in listed} != {n: each.content for n, each in model.messages.items()}:
                raise Violation(f"the fork's queue {model.name} differs from the original at the restore point")
        return None

    async with aiohttp.ClientSession() as laptop:
        await until_none(difference, "the fork lists its queues")
    await stop_service(fork)
