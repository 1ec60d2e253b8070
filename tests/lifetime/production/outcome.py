"""The verdict on one procedure, from the nodes' logs and from what the applications saw."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any

from tests.lifetime.production.client import Tally
from trimaran.cluster.election_log import ELECTION_STEPS, HANDOVERS

PLANNED_HANDOVERS = {HANDOVERS[cause] for cause in ("stop", "removal", "balance")}
STARTED, INSTALLED, FOUNDING = "shard started", "snapshot installed", "founding a shard"
TIMED_OUT, STALLED = "replica timed out; reconnecting", "the event loop stalled"
SHARE_OF_RATE_MIN = 0.8
"""With less of the traffic, the cluster has fallen behind it, and the procedure had an easier task."""


def _replica(event: dict[str, Any]) -> str:
    return f"{event['node']}/{event['process']}"


@dataclass
class Outcome:
    name: str
    rate: float
    """The messages a second that the traffic must reach, or 0 if the procedure interrupts it."""
    starts_cluster: bool = False
    seconds: float = 0.0
    keys: int = 0
    """The live idempotency keys at its start."""
    events: list[dict[str, Any]] = field(default_factory=list)
    """The lines that the nodes logged meanwhile."""
    tally: Tally = field(default_factory=Tally)
    traffic_s: float = 0.0
    """The period of `tally`, which includes the checks around the procedure."""
    violations: list[str] = field(default_factory=list)

    def _logged(self, name: str) -> list[dict[str, Any]]:
        return [each for each in self.events if each.get("event") == name]

    @property
    def snapshots(self) -> Counter[str]:
        return Counter(map(_replica, self._logged(INSTALLED)))

    def needless_snapshots(self) -> dict[str, int]:
        """Return the replicas with too many snapshots. A replica that the procedure has started may have one."""
        started = set(map(_replica, self._logged(STARTED)))
        return {replica: count for replica, count in self.snapshots.items() if count > (replica in started)}

    def needless_elections(self) -> list[str]:
        """Return the elections that follow neither a planned handover nor the start of their shard."""
        handovers = defaultdict(list)
        for each in self._logged("handing over"):
            if each["cause"] in PLANNED_HANDOVERS:
                handovers[each["process"]].append(each["term"])
        founded = {each["process"] for each in self._logged(FOUNDING)}
        previous, found = {}, []
        for won in sorted(self._logged(ELECTION_STEPS["won"]), key=lambda each: each["term"]):
            shard, term = won["process"], won["term"]
            is_first = shard not in previous and (self.starts_cluster or shard in founded)
            if not (is_first or any(previous.get(shard, 0) <= each < term for each in handovers[shard])):
                found.append(f"{_replica(won)} won term {term} at {won['timestamp']}")
            previous[shard] = term
        return found

    @property
    def reached_rate(self) -> float:
        return self.tally.messages / self.traffic_s if self.traffic_s else 0.0

    def failures(self) -> list[str]:
        tally, found = self.tally, list(self.violations)
        found += [f"replica {name} installed {count} snapshots" for name, count in self.needless_snapshots().items()]
        found += [f"an election that the procedure did not cause: {each}" for each in self.needless_elections()]
        found += [f"{count} failed requests on {error}" for error, count in tally.failures.most_common(10)]
        if tally.lost or tally.doubled:
            found.append(f"{tally.lost} messages were lost, and {tally.doubled} doubled")
        if self.reached_rate < SHARE_OF_RATE_MIN * self.rate:
            found.append(f"the traffic reached only {self.reached_rate:,.0f} of {self.rate:,.0f} messages a second")
        return found

    def describe(self) -> list[str]:
        tally, stalls = self.tally, defaultdict(list)
        for each in self._logged(STALLED):
            stalls[_replica(each)].append(each["seconds"])
        timeouts = Counter(f"{_replica(each)} for {each['peer']}" for each in self._logged(TIMED_OUT))
        elections = len(self._logged(ELECTION_STEPS["won"]))
        details = {
            "snapshots": [f"{count} by {replica}" for replica, count in sorted(self.snapshots.items())],
            "elections": [f"{elections}, of which {len(self.needless_elections())} without cause"] if elections else [],
            "requests": [
                f"{tally.requests:,}, of which {tally.failures.total():,} failed",
                f"the slowest took {tally.slowest_s:.2f} s",
                f"{self.reached_rate:,.0f} messages a second",
            ],
            "replica timed out": [f"{count} on {pair}" for pair, count in sorted(timeouts.items())],
            "event loop stalls": [
                f"{len(each)} of up to {max(each)} s on {name}" for name, each in sorted(stalls.items())
            ],
        }
        lines = [f"{self.name}: {'FAILED' if self.failures() else 'passed'}, {self.seconds:.0f} s"]
        lines += [f"  {name}: {'; '.join(values) or 'none'}" for name, values in details.items()]
        return lines + [f"  FAILED: {each}" for each in self.failures()]
