"""When a shard's process ticks, in a world in which nothing is wrong: not for every message, and never too late."""

from __future__ import annotations

import re
from collections import Counter

from tests.simulation.broken import Variant
from tests.simulation.oracle import Watched
from tests.simulation.plan import Plan
from tests.simulation.run import lived
from tests.simulation.test_simulation import quiet
from trimaran.cluster.gateways import REPORT_S, SAME_REPORT_S
from trimaran.cluster.network.peers import PING_S
from trimaran.cluster.network.wire import PING, REPORT, Connection

LINE = re.compile(r".* gateway +answers (\w+) \w+ after ([\d.]+) s")


def latencies_s(plan: Plan, kinds: set[str]) -> list[float]:
    """How long the gateways waited for the answers to operations of these kinds."""
    outcome = lived(plan, transcript=True)
    assert outcome.check is None
    found = [match for line in outcome.transcript if (match := LINE.match(line))]
    return [float(waited_s) for kind, waited_s in (match.groups() for match in found) if kind in kinds]


def test_what_a_majority_has_confirmed_does_not_wait_for_a_heartbeat() -> None:
    plan = quiet(heartbeat_ms=500)
    plan.election_min_ms, plan.election_max_ms = 2000, 4000
    waited_s = latencies_s(plan, {"Send", "Keyed", "GetQueue", "Browse", "ListQueues"})
    assert len(waited_s) > 100
    assert max(waited_s) < 0.02


class Counting(Watched):
    """Counts its ticks."""

    ticks: Counter[bool]

    def tick(self) -> None:
        super().tick()
        self.ticks[self.engine.is_leader] += 1


def test_who_follows_ticks_to_report_and_who_leads_for_each_heartbeat() -> None:
    Counting.ticks = Counter()
    plan = quiet(clients=0)
    outcome = lived(plan, Variant(replica=Counting))
    assert outcome.check is None
    assert Counting.ticks[False] < 2 * outcome.simulated_s / REPORT_S * 1.5
    assert Counting.ticks[True] < outcome.simulated_s / (plan.heartbeat_ms / 1000) * 1.5


def test_an_idle_cluster_says_little() -> None:
    """Each frame wakes a process, and that is what an idle cluster costs."""
    frames, send = Counter[int](), Connection.send

    def counted(connection: Connection, kind: int, *payload: bytes | memoryview) -> None:
        frames[kind] += 1
        send(connection, kind, *payload)

    outcome = lived(quiet(clients=0), Variant(patches={Connection: {"send": counted}}))
    assert outcome.check is None
    pings, reports = (frames[kind] / outcome.simulated_s for kind in (PING, REPORT))
    assert 1 / PING_S < pings < 3 / PING_S, "two followers ping each other; the leader has heartbeats and answers"
    most = 3 * (1 / REPORT_S + 2 / SAME_REPORT_S)
    assert 0.7 * most < reports < 1.1 * most, "a leader and two followers report to three gateways"
