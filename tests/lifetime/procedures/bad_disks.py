"""Disks that sync slowly, lose the end of a file, or go back in time."""

import os
import signal
from pathlib import Path

from tests.lifetime.checks import doctor_finds, doctor_reports, replicas_agree
from tests.lifetime.journal import Journal
from tests.lifetime.machine import DATA, Machine, stop_service
from tests.lifetime.manual import commands, follows, substitute
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import leaders, may_stop
from tests.lifetime.procedures.recovery import INSPECT, UNAVAILABLE, newest
from tests.lifetime.safeguards import DAMAGE, SLOW_DISK_HANDOVER
from tests.lifetime.violation import Violation, until_none
from trimaran.storage.log.format import HEADER_PAGES, PAGE_BYTES

RECOVER_COPY, SERVE_COPY = commands("maintenance-details.md", "Conflicting histories", "recover").splitlines()
LIST_COPY = commands("maintenance-details.md", "Conflicting histories", "message list")
follows("maintenance-details.md", "Conflicting histories", steps=4)

ATTEMPTS = 10
WRITE_BYTES = 8 * PAGE_BYTES
"""The size of the last write. If the log is cut in its middle, it looks like one that a crash has interrupted."""


def _checkpoints(machine: Machine) -> list[int]:
    return [path.stat().st_mtime_ns for path in sorted(machine.disk.place.glob("shard-*/store/**/data.mdb"))]


def _newest_logs(machine: Machine) -> dict[Path, bytes]:
    paths = [max(folder.glob("*.log")) for folder in machine.disk.place.glob("shard-*/store/log")]
    return {path: path.read_bytes() for path in paths}


def cut_size(earlier: bytes | None, contents: bytes, kept_bytes: int) -> int | None:
    """Return a size at which a segment loses some of the data written since `earlier`, or None if it is unchanged.

    A new segment keeps only its header, because its first frame may be smaller than `kept_bytes`.
    """
    if earlier is None:
        return HEADER_PAGES * PAGE_BYTES
    pages = (slice(start, start + PAGE_BYTES) for start in range(0, len(contents), PAGE_BYTES))
    return next((page.start + kept_bytes for page in pages if contents[page] != earlier[page]), None)


async def _write_and_freeze(journal: Journal, machine: Machine) -> dict[Path, bytes]:
    """Freeze a node after a write, and return its log files as they were before.

    If possible, no checkpoint follows that write, because it would prove that the log has been longer.
    """
    for attempt in range(1, ATTEMPTS + 1):
        checkpoints, before = _checkpoints(machine), _newest_logs(machine)
        await journal.write(body_bytes=WRITE_BYTES)
        machine.signal(signal.SIGSTOP)
        if _checkpoints(machine) == checkpoints or attempt == ATTEMPTS:
            break
        machine.signal(signal.SIGCONT)
    return before


@procedure(weight=0.5, applies=lambda life: len(life.site.members) == 3, triggers=DAMAGE)
async def cut_log_short(life: Life) -> None:
    """One node is down, the others crash, and one's log loses its end. The only complete node returns last."""
    site = life.site
    behind, damaged, intact = site.shuffled()
    async with life.traffic.paused():
        await may_stop(site, behind)
        await site.stop(behind)
        journal = await Journal.create(life.traffic.client)
        before = await _write_and_freeze(journal, damaged)
        for machine in (intact, damaged):
            machine.kill()
        damaged.has_injected_damage = True
        kept_bytes = life.rng.choice((0, WRITE_BYTES // 2))
        for path, contents in _newest_logs(damaged).items():
            if size := cut_size(before.get(path), contents, kept_bytes):
                site.report(f"  {path.relative_to(damaged.disk.place)} of {damaged.name} is cut to {size} bytes")
                os.truncate(path, size)
        detections = life.watcher.triggered[DAMAGE]
        await site.start(damaged, behind)

        async def is_unnoticed() -> bool:
            if life.watcher.triggered[DAMAGE] > detections:
                return False
            if (await site.call(behind, "GET", f"/v1/queues/{journal.name}"))[0] == 200:
                await journal.check()
                raise Violation(f"{damaged.name} counts towards the quorum, although its log was cut short")
            return True

        await until_none(is_unnoticed, f"{damaged.name} notices that its log was cut short")
        await doctor_reports(site, behind, UNAVAILABLE)
        await site.start(intact)
        await site.ready(*site.members, query="?for=rollout")
        await journal.check()


@procedure(weight=0.5, applies=lambda life: len(life.site.members) == 3 and not life.has_shards)
async def rescue_messages(life: Life) -> None:
    """A disk goes back in time, and forms a majority with an outdated node. Only the third has the newest message."""
    site, client, path = life.site, life.traffic.client, "/v1/queues/rescued"
    behind, rolled_back, intact = site.shuffled()
    async with life.traffic.paused():
        await client.request("PUT", path, {})
        await replicas_agree(site)
        await site.stop(behind, rolled_back)
        await site.run(f"rm -rf earlier; cp -a {DATA} earlier", on=rolled_back)
        await site.start(rolled_back)
        await client.request("POST", f"{path}/messages", {"body": "the last copy"})
        for machine in (intact, rolled_back):
            machine.kill()
        await site.run(f"rm -r {DATA}/*; cp -a earlier/. {DATA}; rm -r earlier", on=rolled_back)
        await site.start(behind, rolled_back)
        assert not await client.listing("rescued"), "the cluster has not lost the message"
    key_flag = {" --storage-key storage.key": " --storage-key /etc/trimaran/storage.key" if site.is_encrypted else ""}
    with intact.unplugged():
        await site.run(f"rm -rf rescue; cp -a {DATA} rescue; cp /etc/trimaran/seal.key .", on=intact)
        _, cluster = await newest(site, INSPECT, [intact], 0)
        await site.run(RECOVER_COPY, key_flag, on=intact, typed=cluster)
        copy = intact.start_service("rescue", substitute(SERVE_COPY, {"n1": intact.name} | key_flag))

        async def other_output() -> str:
            script = f"export TRIMARAN_KEY={site.key}\n{LIST_COPY}"
            output = await site.run(script, {"orders": "rescued"}, on=intact, codes=range(256))
            return "" if "the last copy" in output else output or "no output"

        await until_none(other_output, "the copy lists the message")
        await stop_service(copy)
    intact.replace_disk()
    await site.start(intact)
    await site.ready(intact)
    await client.request("DELETE", path)


@procedure(weight=0.5)
async def lose_leader_with_slow_disks(life: Life) -> None:
    """All volumes are throttled, and the others must elect a leader and serve."""
    site = life.site
    await may_stop(site, leader := life.rng.choice(await leaders(site, site.members)))
    for machine in site.members:
        machine.delay_syncs(0.5)
    leader.kill()
    others = [each for each in site.members if each is not leader]

    async def refusal() -> object:
        response = await site.call(life.rng.choice(others), "PUT", "/v1/queues/throttled", {})
        return response[0] not in (200, 201) and response

    await leaders(site, others)
    await until_none(refusal, "a write succeeds on slow disks")
    for machine in site.members:
        machine.delay_syncs(0)
    await site.start(leader)
    await life.traffic.client.request("DELETE", "/v1/queues/throttled")


@procedure(weight=0.5, triggers=SLOW_DISK_HANDOVER)
async def slow_down_leader(life: Life) -> None:
    """Only the volume of the leader is throttled. If an election replaces that leader first, the next one's is."""
    site, handovers = life.site, life.watcher.triggered[SLOW_DISK_HANDOVER]
    slow: Machine | None = None

    async def keeps_leading() -> str:
        nonlocal slow
        leader = (await leaders(site, site.members))[1 if life.has_shards else 0]  # shard 0 then has few writes
        life.watcher.check()
        if life.watcher.triggered[SLOW_DISK_HANDOVER] > handovers:
            return "" if leader is not slow else f"{leader.name} has not handed over"
        slow = leader
        for machine in site.members:
            machine.delay_syncs(0.15 if machine is slow else 0)
        return f"{slow.name} keeps leading"

    await until_none(keeps_leading, "a leader with a slow disk hands over")
    await doctor_finds(site, next(each for each in site.members if each is not slow), "slow-disk", about=slow)
    slow.delay_syncs(0)
