"""Who waits for the end of a message: each is kept once, until it has come, or he has waited for long enough."""

from __future__ import annotations

from trimaran.cluster.leader.completion_waiters import Endings
from trimaran.cluster.leader.dispatcher import Request
from trimaran.storage.operations.messages import AwaitFate


def waiting(endings: Endings, message_id: int, gateway: str = "g") -> Request:
    request = Request(gateway, 1, 5, AwaitFate("q", 0, "k", 1000), b"", arrived_s=0.0, index=0)
    endings.park(request, message_id)
    return request


def test_who_asks_again_by_a_key_that_another_message_has_by_now_waits_for_that_one_alone() -> None:
    endings = Endings()
    waiting(endings, 1)
    again = waiting(endings, 2, "the same, connected anew")
    assert endings.ended({"q": [range(1, 2)]}) == []
    assert endings.ended({"q": [range(2, 3)]}) == [again]
    assert endings.given_up(10.0) == []
    assert (len(endings), endings._waiting) == (0, {})
