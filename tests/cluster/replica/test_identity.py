"""When a replica comes to belong to a cluster, and that it does so once."""

from __future__ import annotations

from tests.cluster.raft.harness import EngineHarness
from trimaran.cluster.raft.messages import RequestVote
from trimaran.cluster.replica.identity import new_cluster_id

START = (1, 0)


class Asked:
    """Stands for what a replica knows of others, and notes what it was asked."""

    def __init__(self) -> None:
        self.nodes: list[str | None] = []

    def __call__(self, node: str | None) -> str:
        self.nodes.append(node)
        return f"of {node}"


def test_a_blank_replica_belongs_to_whom_it_follows_first_through_a_crash() -> None:
    asked = Asked()
    harness = EngineHarness(belong=asked)
    harness.connect("b", "c", initialized=True)
    harness.tick()
    assert harness.engine.is_blank, "being connected binds it to nobody"
    harness.tick(("b", harness.append(START, (1, "x"), term=1)))
    harness.tick(("c", harness.append((2, 1), (2, "y"), term=2)))
    again = EngineHarness(store=harness.store.crashed(), belong=asked)
    again.connect("b", "c", initialized=True)
    again.tick(("c", again.append((3, 2), term=2)))
    assert again.engine.membership.cluster == "of b"
    assert asked.nodes == ["b"]


def test_in_a_founding_it_belongs_to_whom_it_votes_for_or_founds_one() -> None:
    asked = Asked()
    voter = EngineHarness(belong=asked)
    voter.connect("b", "c")
    voter.tick(("b", RequestVote(1, 1, 0, forced=False)))
    EngineHarness(belong=asked).elect()
    assert asked.nodes == ["b", None]


def test_who_holds_something_keeps_the_identity_that_it_was_founded_with() -> None:
    """As stores of earlier releases do, that were never told one."""
    asked, old = Asked(), EngineHarness()
    old.lead()
    harness = EngineHarness(store=old.store.crashed(), belong=asked)
    harness.lead()
    assert (harness.engine.membership.cluster, asked.nodes) == ("", [])


def test_founders_come_to_the_same_identity_and_other_disks_to_another() -> None:
    first = new_cluster_id({"n1": "a", "n2": "b"})
    assert first == new_cluster_id({"n2": "b", "n1": "a"})
    assert len({first, new_cluster_id({"n1": "a", "n2": "c"}), new_cluster_id({"n1": "b", "n2": "a"})}) == 3
