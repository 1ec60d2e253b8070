"""Who waits for the end of a message: each is kept once, until it has come, or he has waited for long enough."""

from __future__ import annotations

from trimaran.cluster.leader.completion_waiters import CompletionWaiters
from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.storage.operations.messages import AwaitCompletion


def waiting(completion_waiters: CompletionWaiters, message_id: int, gateway: str = "g") -> GatewayRequest:
    request = GatewayRequest(gateway, 1, 5, AwaitCompletion("q", 0, "k", 1000), b"", arrived_s=0.0, index=0)
    completion_waiters.park(request, message_id)
    return request


def test_who_asks_again_by_a_key_that_another_message_has_by_now_waits_for_that_one_alone() -> None:
    completion_waiters = CompletionWaiters()
    waiting(completion_waiters, 1)
    again = waiting(completion_waiters, 2, "the same, connected anew")
    assert completion_waiters.pop_completed({"q": [range(1, 2)]}) == []
    assert completion_waiters.pop_completed({"q": [range(2, 3)]}) == [again]
    assert completion_waiters.pop_timed_out(10.0) == []
    assert (len(completion_waiters), completion_waiters._waiting) == (0, {})
