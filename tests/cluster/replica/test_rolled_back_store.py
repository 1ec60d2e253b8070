"""A store that returns to an earlier moment forgets its vote, so one term can have two leaders and two histories."""

import pytest

from tests.cluster.raft.harness import EngineHarness, payload
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AppendEntries, RequestVote
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.log.format import encode_fingerprint, fingerprint_of


def fingerprint(text):
    return encode_fingerprint(fingerprint_of(2, 1, payload(text)))


def message_with(text, place):
    if place == "previous entry":
        return AppendEntries(2, 2, 1, [], 1, 0, 0.0, None, fingerprint(text))
    return AppendEntries(2, 1, 0, [(1, payload(text))], 1, 0, 0.0)


@pytest.mark.parametrize("place", ["previous entry", "repeated entry"])
def test_entry_with_the_same_term_and_other_contents_is_a_conflict(place):
    node = EngineHarness()
    node.connect("b", "c")
    node.tick(("b", RequestVote(1, 1, 0, False)), ("b", node.append((1, 0), (1, "mine"), term=1)))
    node.tick(("c", message_with("mine", place)))
    with pytest.raises(ConflictError, match="other contents"):
        node.tick(("c", message_with("ours", place)))


def test_leader_sends_the_fingerprint_only_until_the_logs_match():
    node = EngineHarness()
    node.lead()
    node.tick(propose=("x",))
    assert [each.prev_fingerprint for each in node.got(AppendEntries)] == [b"", b""]
    node.connect("b")
    node.tick()
    (probe,) = node.got(AppendEntries, "b")
    assert probe.prev_fingerprint == node.store.fingerprint(probe.prev_index)


@pytest.mark.parametrize("message", [message_with("ours", "previous entry"), AppendEntries(3, 2, 2, [], 1, 0, 0.0)])
def test_restarted_replica_keeps_its_last_entry_as_evidence_of_a_conflict(message):
    node = EngineHarness()
    node.connect("b", "c")
    node.tick(("b", RequestVote(1, 1, 0, False)), ("b", node.append((1, 0), (1, "mine"), term=1, commit=2)))
    node.tick()
    assert node.store.checkpoint_index == 2
    node = EngineHarness(store=node.store)
    node.connect("c")
    for _ in range(3):
        node.wait(Tuning().log_retention_s)
        node.tick()
    with pytest.raises(ConflictError):
        node.tick(("c", message))
