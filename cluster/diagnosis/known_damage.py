"""Derives one problem from the damage in spite of which replicas serve (`cluster.replica.known_damage`)."""

from __future__ import annotations

from collections.abc import Iterator

from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.diagnosis.status import Status

MESSAGES_REMEDY = (
    "A damaged message is never delivered: it is dead-lettered when it is next received. Send it again from its source "
    "or from a backup, and delete the dead letter."
)
CHECK_REMEDY = (
    "If all replicas of a shard report the check, it is a bug and not a bad disk: keep the data, take a backup, report "
    "the bug, and upgrade when it is fixed. If only one does, replace that node's disk once trimaran cluster may-stop "
    "allows it, and keep the old one."
)
LOST_WRITES = "lost-writes.txt: "
"""Begins a finding that describes an accepted loss (`cluster.replica.known_damage.lost_writes`)."""
LOSS_REMEDY = (
    "Send the lost messages again from their source. Then delete lost-writes.txt from the shard's folder in the data "
    "directory, which ends this warning."
)


def find_known_damage(status: Status) -> Iterator[Finding]:
    """Yield one finding for the whole cluster, however many shards and replicas are affected."""
    messages = 0
    checks = list[str]()
    losses = list[str]()
    for shard in status.shards:
        reports = {each.name: each.scrub for each in status.replicas_of(shard.shard) if each.scrub is not None}
        messages += max((report.damaged_messages for report in reports.values()), default=0)
        failing = {name: report.known_finding for name, report in reports.items() if report.known_finding}
        for name in [name for name, finding in failing.items() if finding.startswith(LOST_WRITES)]:
            losses.append(f"On {name} in shard {shard.shard}, {failing.pop(name).removeprefix(LOST_WRITES)}")
        if failing:
            place = ", ".join(failing) + (f" in shard {shard.shard}" if shard.shard else "")
            checks.append(f"on {place} ({next(iter(failing.values()))})")
    parts = []
    if messages:
        subject = "1 message is" if messages == 1 else f"{messages} messages are"
        parts.append((f"{subject} damaged on every replica", MESSAGES_REMEDY))
    if checks:
        parts.append((f"A storage check keeps failing {' and '.join(checks)}, and no repair helps", CHECK_REMEDY))
    if losses:
        parts.append((". ".join(losses), LOSS_REMEDY))
    if parts:
        remedy = " ".join(["The cluster serves all other messages.", *(remedy for _, remedy in parts)])
        yield Finding("known-damage", "warning", ". ".join(what for what, _ in parts), remedy)
