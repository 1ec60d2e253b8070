"""Checks of the cluster's health as an operator sees it: `doctor`, the logs, the replicas' digests and disk use."""

import asyncio
import json
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.chaos.fleet import forbidden_events
from tests.lifetime.machine import COUNTS, MIB, Machine
from tests.lifetime.safeguards import SAFEGUARDS
from tests.lifetime.site import Site
from tests.lifetime.violation import POLL_S, Violation, until_none

REPLICA_BYTES_MAX = 40 * MIB
"""The disk use of a replica without messages: its preallocated files, and a log too small to be compacted."""
LARGE_REPLICA_BYTES_MAX = 320 * MIB
"""The same with the default size of log files."""
DAMAGE_EVENT = "the store is damaged"
COUNTED_EVENTS = {"scrub finished": "scrubs", "snapshot installed": "snapshots"}


async def cluster_problems(site: Site, machine: Machine) -> list[dict[str, Any]] | None:
    """Return the problems that make a node's `doctor` exit with 1, or None if it does not respond.

    Problems of queues are left out, because the applications leave dead letters and old messages on purpose. So is
    `no-backups`, because only some procedures run backups.
    """
    status, response = await site.call(machine, "GET", "/v1/problems")
    if status != 200:
        return None
    failures = (each for each in response["problems"] if each["severity"] != "note")
    return [each for each in failures if "queue" not in each and each["code"] != "no-backups"]


async def doctor_is_silent(site: Site) -> None:
    async def problems() -> dict[str, Any]:
        found = {machine.name: await cluster_problems(site, machine) for machine in site.members}
        return {name: each for name, each in found.items() if each != []}

    await until_none(problems, "doctor reports no problem on any node")


async def doctor_reports(site: Site, machine: Machine, pattern: str, before_each=lambda: None) -> None:
    """Wait until `trimaran doctor` on one node fails with a text that matches `pattern`."""

    async def other_output() -> str:
        before_each()
        output = await site.run(f"trimaran doctor --url {site.url(machine)}", codes=range(256))
        return "" if re.search(pattern, output, re.DOTALL) else output or "no output"

    await until_none(other_output, f"doctor on {machine.name} reports {pattern!r}")


async def doctor_finds(site: Site, machine: Machine, code: str, about: Machine) -> None:
    """Wait until one node's `doctor` has a problem with this code that names a node."""

    async def other_problems() -> object:
        found = await cluster_problems(site, machine) or []
        return not any(each["code"] == code and each.get("node") == about.name for each in found) and (found or "none")

    await until_none(other_problems, f"doctor on {machine.name} reports {code} for {about.name}")


async def replicas_agree(site: Site) -> None:
    """Wait until all replicas of each shard have applied the same entries, and compare their states."""

    async def difference() -> object:
        responses = await asyncio.gather(*(site.call(each, "GET", "/v1/cluster/digest") for each in site.members))
        if any(status != 200 for status, _ in responses):
            return responses
        states = {(s["shard"], s["applied_index"], s["digest"]) for _, each in responses for s in each["shards"]}
        if len({state[:2] for state in states}) < len(states):
            raise Violation(f"replicas differ after the same entry: {sorted(states)}")
        return len({state[0] for state in states}) < len(states) and sorted(states)

    await until_none(difference, "all replicas catch up")


async def disk_use_is_at_baseline(site: Site) -> None:
    """Wait until every node of the drained cluster uses no more than empty replicas do."""
    placement = await site.placement()

    async def excess() -> dict[str, str]:
        found = {}
        for machine in site.members:
            replicas, used = 1 + sum(machine.name in nodes for nodes in placement.values()), _used(machine.disk.place)
            if used > replicas * (LARGE_REPLICA_BYTES_MAX if site.is_large else REPLICA_BYTES_MAX):
                found[machine.name] = f"{used // MIB} MiB for {replicas} replicas"
        return found

    await until_none(excess, "disk use returns to its baseline")


def _used(folder: Path) -> int:
    """Return the allocated size of a data directory. A damaged store is kept on purpose, and does not count."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += 0 if "damaged" in path.parts else path.lstat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total


class LogWatcher:
    """Follows the nodes' processes and logs. It counts maintenance and safeguards, and fails on unexplained events."""

    def __init__(self, site: Site, on_event: Callable[[dict[str, Any]], None] = lambda event: None) -> None:
        self._site, self._on_event = site, on_event
        self._offsets = Counter[Path]()
        self._counts = Counter(dict.fromkeys(COUNTED_EVENTS.values(), 0))
        self.triggered = Counter(dict.fromkeys(SAFEGUARDS.values(), 0))

    async def run(self) -> None:
        while True:
            self.check()
            await asyncio.sleep(POLL_S)

    def check(self) -> None:
        for machine in self._site.machines:
            text = self._new_lines(self._site.logs / f"{machine.name}.log")
            for event in forbidden_events(text):
                raise Violation(f"{machine.name} logged {event}")
            for line in text.splitlines():
                fields = json.loads(line) if line.startswith("{") and line.endswith("}") else {}
                event = fields.get("event")
                self._on_event(fields)
                if event == DAMAGE_EVENT and not machine.has_injected_damage:
                    raise Violation(f"{machine.name} reports damage, but none was injected: {line}")
                if event in COUNTED_EVENTS:
                    self._counts[COUNTED_EVENTS[event]] += 1
                if safeguard := SAFEGUARDS.get(event) or SAFEGUARDS.get(str(fields.get("cause"))):
                    self.triggered[safeguard] += 1
            if machine.node is not None and machine.node.process.poll() is not None:
                last_lines = machine.node.log.read_text(errors="replace")[-1500:]
                raise Violation(f"{machine.name} exited with {machine.node.process.returncode}: {last_lines}")

    def _new_lines(self, log: Path) -> str:
        if not log.exists():
            return ""
        with log.open("rb") as file:
            file.seek(self._offsets[log])
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offsets[log] += len(complete)
        return complete.decode(errors="replace")

    def counts(self) -> dict[str, int]:
        """Return how often the release under test did each kind of maintenance."""
        files = [COUNTS / name for name in ("compactions", "checkpoints")]
        return {path.name: path.stat().st_size if path.exists() else 0 for path in files} | dict(self._counts)
