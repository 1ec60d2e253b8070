"""Known damage is one problem for the whole cluster."""

from trimaran.cluster.diagnosis.known_damage import find_known_damage
from trimaran.cluster.diagnosis.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.network.wire import ScrubReport


def problems(*shards):
    """Each argument has the reports of one shard's replicas."""
    replicas = [
        [NodeStatus(f"n{number}", "a:1", True, scrub=report) for number, report in enumerate(reports, 1)]
        for reports in shards
    ]
    statuses = [ShardStatus(shard, "n1", 1, 1, 1, replicas=each) for shard, each in enumerate(replicas)]
    return list(find_known_damage(Status(node="n1", nodes=replicas[0], shards=statuses)))


def test_known_damage_is_not_reported_for_healthy_or_silent_replicas():
    assert problems([ScrubReport(damages=1, repairs=1), None]) == []


def test_known_damage_counts_each_message_once():
    (found,) = problems([ScrubReport(damaged_messages=1)] * 3)
    assert (found.code, found.severity, found.what) == (
        "known-damage",
        "warning",
        "1 message is damaged on every replica",
    )
    assert ("dead letter" in found.remedy, "report the bug" in found.remedy) == (True, False)


def test_known_damage_of_several_kinds_and_shards_is_one_problem():
    both = ScrubReport(damaged_messages=2, known_finding="a cause")
    (found,) = problems([ScrubReport(damaged_messages=1), ScrubReport()], [both, None, both])
    assert found.what.startswith("3 messages are damaged on every replica. ")
    assert "on n1, n3 in shard 1 (a cause)" in found.what
    assert ("dead letter" in found.remedy, "report the bug" in found.remedy) == (True, True)
