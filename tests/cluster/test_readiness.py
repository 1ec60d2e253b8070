"""A replica says that it is fit only when the others may do without one of themselves."""

from __future__ import annotations

import pytest

from tests.cluster.trio import STEP_S, Trio
from trimaran.cluster.raft.taking import Taking
from trimaran.storage.database.memory_store import MemoryStore


def with_one_wiped() -> tuple[Trio, str]:
    """Start three replicas, and a follower once more with an empty store; return them and its name."""
    trio = Trio()
    trio.start()
    trio.run(1.0)
    wiped = next(name for name in trio.names if name != trio.leader)
    trio.crash(wiped)
    trio.stores[wiped] = MemoryStore()
    trio.start(wiped)
    return trio, wiped


def test_a_wiped_replica_is_not_fit_before_its_word_counts() -> None:
    trio, wiped = with_one_wiped()
    replica, seen = trio.replicas[wiped], set()
    for _ in range(300):
        trio.run(STEP_S)
        seen.add((replica.report().trouble is None, replica.engine.is_trusted))
    assert (True, True) in seen, "it becomes fit"
    assert (False, False) in seen, "it was not at first"
    assert (True, False) not in seen, "it said it was fit while its word did not count"


def test_a_wiped_replica_says_why_it_cannot_get_what_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    trio, wiped = with_one_wiped()
    replica = trio.replicas[wiped]
    monkeypatch.setattr(Taking, "trouble", "there is no room")
    for _ in range(300):
        if replica.engine.leader is not None:
            break
        trio.run(STEP_S)
    assert not replica.engine.is_trusted
    assert replica.report().trouble == "there is no room"
