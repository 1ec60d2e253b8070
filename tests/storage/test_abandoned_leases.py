"""The search for the leases of consumers."""

import pytest

from tests.storage.test_machine import Shard
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import FindAbandonedLeases
from trimaran.storage.operations.settle import Claim, Extend, Nack
from trimaran.storage.queries import leases
from trimaran.storage.queries.answer import answer
from trimaran.storage.settings import QueueSettings


def scans(shard, *consumers):
    """Return the message ids that each scan finds."""
    found, start = [], b""
    while start is not None:
        outcome, _ = answer(shard.store, FindAbandonedLeases("q", list(consumers), start))
        found.append([claim.message_id + at for claim in outcome.claims for at in range(claim.count)])
        start = outcome.resume
    return found


@pytest.mark.parametrize("segments_max", [1, 7, leases.SEGMENTS_LOOKED_AT])
def test_each_lease_of_the_consumer_is_found_once_among_others_and_delays(monkeypatch, segments_max):
    monkeypatch.setattr(leases, "SEGMENTS_LOOKED_AT", segments_max)
    shard = Shard()
    assert answer(shard.store, FindAbandonedLeases("q", ["a"]))[0] == Refused(QUEUE_NOT_FOUND)
    shard.do(PutQueue("q", QueueSettings()))
    shard.send(*[""] * 600)
    for token, consumer in enumerate("abab", 1):
        shard.do(Receive("q", 140, 1000 * token, token, 0, consumer))
    shard.do(Extend("q", [Claim(1, 5, 2)], 600_000))
    shard.do(Nack("q", [Claim(1, 1, 1)], 500))
    found = scans(shard, "a")
    assert sorted(number for scan in found for number in scan) == [*range(2, 141), *range(281, 421)]
    assert (len(found) == 1) == (segments_max > 7)
    assert not any(scans(shard, "c"))
    assert sorted(number for scan in scans(shard, "a", "b", "c") for number in scan) == [*range(2, 561)]
    assert scans(shard) == [[]]


def test_delays_behind_the_last_lease_are_not_scanned(monkeypatch):
    monkeypatch.setattr(leases, "SEGMENTS_LOOKED_AT", 1)
    shard = Shard()
    shard.do(PutQueue("q", QueueSettings()))
    shard.send(*"abcd")
    shard.do(Receive("q", 4, 1000, 1, 0, "a"))
    for number in (2, 3, 4):
        shard.do(Nack("q", [Claim(1, number, 1)], 60_000 * number))
    assert scans(shard, "a") == [[1]]
