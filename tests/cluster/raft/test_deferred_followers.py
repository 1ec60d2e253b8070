"""Which followers get an entry at once, and which get it later in a batch."""

import pytest

from tests.cluster.raft.harness import EngineHarness, payload
from trimaran.cluster.raft.host import HostStatus
from trimaran.cluster.raft.messages import AppendEntries
from trimaran.cluster.raft.tuning import Tuning


def acknowledge(harness: EngineHarness, order: str) -> None:
    for name in order:
        harness.wait(0.0001)
        assert harness.engine.receive_now(name, harness.ack(harness.engine.journal.last_index))


def leading(order: str, tuning: Tuning | None = None) -> EngineHarness:
    """Return a leader whose followers have just acknowledged an entry, in this order."""
    harness = EngineHarness("a" + order, tuning=tuning)
    harness.lead()
    harness.tick(propose=("first",))
    acknowledge(harness, order)
    harness.tick()
    return harness


def receivers(harness: EngineHarness, text: str = "x") -> str:
    """Propose an entry as a short tick does, and return the followers that are sent entries."""
    harness.sent.clear()
    harness.store.begin()
    harness.engine.leader_role.propose(payload(text))
    harness.engine.leader_role.replicate_to_majority()
    harness.store.commit()
    harness.engine.synced()
    return "".join(sorted({name for name, message in harness.sent if message.entries or message.part}))


@pytest.mark.parametrize(("order", "needed"), [("b", "b"), ("bc", "b"), ("cb", "c"), ("dcb", "cd"), ("ebdc", "be")])
@pytest.mark.parametrize("size", [0, 1, 3 * Tuning().batch_bytes])
def test_fastest_majority_gets_the_entry_and_commits_it(order: str, needed: str, size: int) -> None:
    harness = leading(order)
    assert receivers(harness, "x" * size) == needed
    acknowledge(harness, needed)
    assert harness.engine.core.can_commit()


def test_deferred_entries_are_sent_in_one_message() -> None:
    harness = leading("bc")
    for text in "xyz":
        assert receivers(harness, text) == "b"
        acknowledge(harness, "b")
    harness.tick()
    (batch,) = harness.got(AppendEntries, "c")
    assert [data for _, data in batch.entries] == [payload(text) for text in "xyz"]


def test_deferred_entries_are_sent_once_they_fill_a_batch() -> None:
    harness = leading("bc", Tuning(defer_bytes=250))
    found = []
    for _ in range(6):
        found.append(receivers(harness, "x" * 100))
        acknowledge(harness, found[-1])
    assert found == ["b", "b", "bc"] * 2


def test_other_follower_takes_over_from_a_stalled_one() -> None:
    harness = leading("bc")
    assert receivers(harness) == "b"
    harness.tick()
    acknowledge(harness, "c")
    assert harness.engine.core.can_commit()
    assert receivers(harness) == "c"


def tick_with(harness: EngineHarness, status: HostStatus) -> None:
    harness.status = status
    harness.tick()


UNSUITABLE = {
    "disconnected": lambda harness: harness.disconnect("b"),
    "wiped": lambda harness: harness.tick(("b", harness.ack(harness.engine.journal.last_index, is_eligible=False))),
    "damaged": lambda harness: tick_with(harness, HostStatus(damaged_replicas=frozenset("b"))),
    "nearly full": lambda harness: tick_with(harness, HostStatus(full_replicas=frozenset("b"))),
}


@pytest.mark.parametrize("change", UNSUITABLE.values(), ids=UNSUITABLE)
def test_follower_that_cannot_lead_is_not_relied_on(change) -> None:
    harness = leading("bc")
    change(harness)
    assert receivers(harness) == "c"


def test_infrequent_entries_go_to_all_followers() -> None:
    harness = leading("bc")
    harness.wait(1.1 * Tuning().defer_s)
    assert receivers(harness) == "bc"


def test_confirmation_of_a_read_is_not_deferred() -> None:
    harness = leading("bc")
    harness.engine.leader_role.request_heartbeats()
    assert receivers(harness) == "bc"


@pytest.mark.parametrize(("window", "needs_tick"), [(2, False), (1, True)])
def test_response_to_a_batch_needs_a_tick_only_if_it_opens_the_window(window: int, needs_tick: bool) -> None:
    harness = leading("bc", Tuning(window_messages=window))
    harness.tick(propose=("x",))
    late = harness.ack(harness.engine.journal.last_index)
    acknowledge(harness, "b")
    assert receivers(harness) == "b"
    assert harness.engine.receive_now("c", late) is not needs_tick
