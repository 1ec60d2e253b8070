"""Logs and counts the elections and handovers in which a replica takes part."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Container
from math import inf

import structlog

from trimaran.cluster.metrics import ReplicaMetrics
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.handover import Cause

ELECTION_STEPS = {"asked": "asks for pre-votes", "campaigned": "campaigns", "won": "won the election"}
"""The log's words for the steps of an election: `trimaran bench failover` reads from it where the time went."""

HANDOVERS: dict[Cause, str] = {
    "stop": "this node stops",
    "removal": "this node is to be removed",
    "damage": "this node's store is damaged",
    "no_room": "this node's disk has too little room, and others have enough",
}
"""The log's words for why a leader hands over."""

PRE_VOTE_LOG_S = 60.0
"""Pause between two lines that say that this replica asks for pre-votes, which it does four times a second."""

_log = structlog.get_logger()


class ElectionLog:
    """Compares an engine's counters with what it has logged."""

    def __init__(self, node: str, metrics: ReplicaMetrics) -> None:
        self._node, self._metrics = node, metrics
        self._steps: Counter[str] = Counter()
        self._handovers: Counter[Cause] = Counter()
        self._pre_vote_logged_s = -inf

    def reset(self) -> None:
        """Expect another engine, which counts from 0."""
        self._steps.clear()
        self._handovers.clear()

    def update(self, engine: Engine, connected: Container[str]) -> None:
        """Log what has happened since the last look. `connected`: the replicas that are connected."""
        if engine.election_steps.total() != self._steps.total():
            for step, count in (engine.election_steps - self._steps).items():
                if step != "asked":
                    _log.info(ELECTION_STEPS[step], term=engine.current_term, times=count)
                elif time.monotonic() >= self._pre_vote_logged_s + PRE_VOTE_LOG_S:
                    self._pre_vote_logged_s = time.monotonic()
                    unreachable = [
                        name for name in engine.membership.voters if name != self._node and name not in connected
                    ]
                    _log.info(ELECTION_STEPS[step], term=engine.current_term, not_reached=unreachable)
                self._metrics.elections[step] = self._metrics.elections.get(step, 0) + count
            self._steps = engine.election_steps.copy()
        if engine.leader is not None:
            self._pre_vote_logged_s = -inf
        if engine.handovers.total() != self._handovers.total():
            for cause, count in (engine.handovers - self._handovers).items():
                _log.info("handing over", term=engine.current_term, cause=HANDOVERS[cause])
                self._metrics.handovers[cause] = self._metrics.handovers.get(cause, 0) + count
            self._handovers = engine.handovers.copy()
