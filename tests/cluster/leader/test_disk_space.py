"""Room: who must have some before what adds is taken, and what it is that adds."""

from __future__ import annotations

import pytest

from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.leader.disk_space import HANDOVER_BACKOFF_S, SETTLE_S, STORE_FULL, DiskSpace, adds_data
from trimaran.storage.block import encode_block
from trimaran.storage.operations.entry import Keyed, Operation, Outcome
from trimaran.storage.operations.messages import AwaitCompletion, MessageStatus
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, Extend, Settled
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.settings import QueueSettings

VOTERS = ["a", "b", "c"]


@pytest.mark.parametrize(
    ("here", "others", "may_accept_data"),
    [
        (True, {}, True),  # without a majority nothing is committed, but not for lack of room
        (True, {"b": False}, False),
        (True, {"b": True, "c": False}, True),
        (True, {"b": False, "c": False}, False),
        (False, {"b": True, "c": True}, False),
        (False, {"b": True}, False),
        (True, {"d": False}, True),  # it has no vote
    ],
)
def test_the_leader_and_a_majority_must_have_room(here: bool, others: dict[str, bool], may_accept_data: bool) -> None:
    space = DiskSpace(100)
    space.measured(100 if here else 99, 0.0)
    for node, has_room in others.items():
        space.update_peer(node, has_room, 0.0)
    assert space.may_accept_data(VOTERS, SETTLE_S) is may_accept_data


def test_a_leader_hears_of_the_others_before_it_minds_its_own_lack_of_room() -> None:
    space = DiskSpace(100)
    space.measured(99, 0.0)
    for node in "bc":
        space.update_peer(node, True, 0.0)
    space.measured(98, 0.1)
    assert space.may_accept_data(VOTERS, 0.2)
    assert not space.may_accept_data(VOTERS, SETTLE_S)
    assert not space.may_accept_data(["a"], 0.2), "there is nobody to hear of"
    space.update_peer("c", False, 0.2)
    assert not space.may_accept_data(VOTERS, 0.2)


def test_who_has_room_again_is_handed_over_to_when_it_has_had_it_for_a_while() -> None:
    space, able = DiskSpace(100), {"b": 7, "c": 8}
    space.measured(99, 0.0)
    space.update_peer("b", True, 0.0)
    space.update_peer("c", True, 0.0)
    assert space.transfer_target(VOTERS, able, 0.0) == "c", "it holds most"
    assert space.transfer_target(VOTERS, {"b": 7}, 0.0) == "b"
    space.update_peer("c", False, 1.0)
    assert space.transfer_target(VOTERS, able, 1.0) is None, "whoever leads could take nothing"
    space.update_peer("c", True, 2.0)
    assert space.transfer_target(VOTERS, able, 2.2) is None
    assert space.transfer_target(VOTERS, able, 2.0 + 2 * SETTLE_S) == "c"


def test_who_is_not_heard_any_more_has_no_say() -> None:
    space = DiskSpace(100)
    space.update_peer("b", False, 0.0)
    space.disconnected("b")
    assert space.may_accept_data(VOTERS, 0.0)


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (Send("q", 1), True),
        (Keyed(b"", b"", Send("q", 1)), True),
        (PutQueue("q", QueueSettings()), True),
        (Transaction([Ack("q", []), Send("q", 1)]), True),
        (Transaction([Ack("q", [])]), False),
        (Receive("q", 1, 0, 1), False),
        (Ack("q", []), False),
        (DeleteQueue("q"), False),
    ],
)
def test_what_adds_is_told_from_what_makes_room(operation: Operation, expected: bool) -> None:
    assert adds_data(operation) is expected


# --- a replica that has none, among others ----------------------------------------------------------------------------


def serving(names: str = "abc") -> MemoryCluster:
    trio = MemoryCluster(names)
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings()))
    trio.run(0.2)
    return trio


def send(trio: MemoryCluster) -> Outcome:
    return trio.do(Send("q", 1), encode_block([(b"x", b"")]))


def followers(trio: MemoryCluster) -> list[str]:
    return [name for name in trio.names if name != trio.leader]


def test_a_leader_without_room_has_somebody_lead_who_has_some() -> None:
    trio = serving()
    leader = trio.leader
    trio.fill(leader)
    asked = trio.ask(Send("q", 1), encode_block([(b"x", b"")]))
    engine, held_s = trio.replicas[leader].engine, 0.0
    while not any(replica.report().serving for name, replica in trio.replicas.items() if name != leader):
        trio.run(STEP_S)
        held_s += 0.0 if engine.is_leader and engine.may_propose else STEP_S
        assert not isinstance(trio.answer(asked), Refused), "what is asked meanwhile is asked again of the next leader"
        assert held_s <= 0.05
    assert trio.leader != leader
    assert isinstance(send(trio), Sent)
    trio.run(2 * HANDOVER_BACKOFF_S)
    assert trio.leader != leader
    assert isinstance(send(trio), Sent)
    trio.run(2 * trio.tuning.heartbeat_s)
    assert trio.replicas[leader].engine.applied_index == trio.replicas[trio.leader].engine.applied_index
    assert engine.handovers == {"no_room": 1}


def test_room_that_comes_back_everywhere_moves_nobody() -> None:
    """The leader may hear of it before it has measured its own."""
    trio = serving()
    leader = trio.leader
    for _ in range(5):
        trio.fill(*trio.names)
        trio.run(1.0)
        assert isinstance(send(trio), Refused)
        trio.make_room(*followers(trio))
        trio.run(STEP_S)
        trio.make_room(leader)
        trio.run(0.73)
        assert isinstance(send(trio), Sent)
    assert trio.leader == leader


@pytest.mark.parametrize("crowd", [2, 3])
def test_without_room_on_a_majority_nobody_hands_over_and_only_what_adds_is_refused(crowd: int) -> None:
    trio = serving()
    assert isinstance(send(trio), Sent)
    leader, term = trio.leader, trio.replicas["a"].engine.current_term
    trio.fill(*[leader, *followers(trio)][:crowd])
    trio.run(0.3)
    refused = send(trio)
    assert isinstance(refused, Refused)
    assert refused.code == STORE_FULL
    received = trio.do(Receive("q", 1, 10_000, 1))
    assert isinstance(received, Received)
    assert isinstance(trio.do(Ack("q", [Claim(1, 1, 1)])), Settled)
    trio.run(2 * HANDOVER_BACKOFF_S)
    assert (trio.leader, trio.replicas[leader].engine.current_term) == (leader, term)


def test_a_follower_without_room_keeps_nobody_from_sending_and_keeps_up() -> None:
    trio = serving()
    leader, (full_peers, _) = trio.leader, followers(trio)
    trio.fill(full_peers)
    trio.run(0.3)
    for _ in range(10):
        assert isinstance(send(trio), Sent)
    trio.run(0.2)
    assert trio.leader == leader
    assert trio.replicas[full_peers].engine.applied_index == trio.replicas[leader].engine.applied_index


def test_leadership_does_not_bounce_among_disks_that_have_little_room_in_turn() -> None:
    trio = serving()
    first = trio.leader
    trio.fill(first)
    trio.run(0.5)
    second = trio.leader
    assert second != first
    trio.make_room(first)
    trio.fill(second)
    trio.run(HANDOVER_BACKOFF_S - 1.0)
    assert trio.leader == second, "it was handed over to a moment ago"
    assert isinstance(send(trio), Refused)
    trio.run(1.0)
    assert trio.leader != second
    assert isinstance(send(trio), Sent)


def test_a_hand_over_that_came_to_nothing_is_not_tried_again_at_once() -> None:
    trio = serving()
    leader, (deaf, other) = trio.leader, followers(trio)
    engine = trio.replicas[leader].engine
    for name in (deaf, other):
        trio.replicas[name].engine.mark_removed()  # it never campaigns
    trio.fill(leader)
    trio.run(HANDOVER_BACKOFF_S - 0.5)
    assert engine.handovers == {"no_room": 1}
    assert isinstance(send(trio), Refused), "it leads on"
    trio.run(1.0)
    assert engine.handovers == {"no_room": 2}


def test_whoever_was_elected_without_room_hands_over_at_once() -> None:
    """Only it had everything."""
    trio = serving()
    leader, (full_peers, other) = trio.leader, followers(trio)
    trio.fill(full_peers)
    trio.run(0.3)
    trio.block(other)
    assert isinstance(send(trio), Sent)
    trio.heal()
    trio.crash(leader)
    trio.run(1.5)
    assert trio.leader == full_peers
    trio.start(leader)
    trio.run(1.0)
    assert trio.leader != full_peers
    assert isinstance(send(trio), Sent)


@pytest.mark.parametrize("position", [0, 1])
def test_a_replica_without_room_lets_others_campaign_first(position: int) -> None:
    trio = serving()
    full_peers = followers(trio)[position]
    trio.fill(full_peers)
    trio.run(1.0)
    trio.crash(trio.leader)
    trio.run(1.0)
    assert trio.leader != full_peers


def test_replicas_without_room_lead_when_nobody_else_can() -> None:
    trio = serving()
    trio.fill(*followers(trio))
    trio.run(1.0)
    trio.crash(trio.leader)
    trio.run(0.5)
    assert isinstance(trio.do(Receive("q", 1, 10_000, 1)), Received)


def test_a_planned_stop_hands_over_to_who_has_room() -> None:
    """Of all who have everything."""
    trio = serving("abcde")
    leader = trio.leader
    full_peers = followers(trio)[2:]
    trio.fill(*full_peers)
    trio.run(1.0)
    trio.replicas[leader].engine.transfer()
    trio.run(0.2)
    assert trio.leader in set(trio.names) - set(full_peers) - {leader}


def test_without_room_what_is_done_is_done_and_its_notes_are_not_kept() -> None:
    trio = serving()
    trio.do(Send("q", 4), encode_block([(b"x", b"")] * 4))
    trio.do(Receive("q", 4, 60_000, 5))
    trio.do(Extend("q", [Claim(5, 1, 1)], 60_000, notes={1: "half"}))
    trio.fill(*trio.names)
    trio.run(2 * SETTLE_S)
    last_id = 4
    for operation in (
        Extend("q", [Claim(5, 1, 1)], 60_000, notes={1: "n" * 60_000}),
        Ack("q", [Claim(5, 2, 1)], notes={2: "n" * 60_000}),
        Keyed(b"k" * 16, b"w" * 16, Ack("q", [Claim(5, 3, 1)], notes={3: "n" * 60_000})),
        Transaction([Ack("q", [Claim(5, last_id, 1)], notes={last_id: "n" * 60_000})]),
    ):
        assert not isinstance(trio.do(operation), Refused)
    fates = [trio.do(AwaitCompletion("q", message_id)) for message_id in range(1, last_id + 1)]
    assert [(fate.state, fate.note) for fate in fates if isinstance(fate, MessageStatus)] == [
        ("leased", "half"),
        *[("", None)] * 3,
    ]
