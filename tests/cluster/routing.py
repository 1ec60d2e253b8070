"""A publish as a leader routes it, without the leader."""

from __future__ import annotations

from trimaran.cluster.leader.dispatcher import Request
from trimaran.cluster.leader.matching import Matching
from trimaran.cluster.leader.router import Router
from trimaran.cluster.leader.schedules import Occurrences
from trimaran.storage.base.protocols import State
from trimaran.storage.operations.refusals import Refused


def routed(state: State, request: Request) -> Request | Refused:
    """The request as it is logged, or why it is refused."""
    matching = Matching(lambda: 0.0)
    router = Router(state, matching)
    if not router.take(request):
        return request
    while not router.routed:
        matching.go_on()
    found, refused = router.routed.popleft()
    return refused or found


def due(state: State, now_ms: int) -> list[bytes]:
    """What schedules have a leader propose now, where it is all known."""
    matching = Matching(lambda: 0.0)
    occurrences = Occurrences(state, Router(state, matching), matching)
    items = occurrences.due(now_ms, "")
    while matching.is_due:
        matching.go_on()
    if not items:
        items = occurrences.due(now_ms, "")
    return items
