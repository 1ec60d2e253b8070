"""Requests that wait for the end of a message, at the leader. Nothing here is logged."""

from __future__ import annotations

import heapq
from math import inf

import msgspec

from trimaran.cluster.leader.dispatcher import Request
from trimaran.storage.limits import WAIT_MS_MAX
from trimaran.storage.operations.messages import AwaitFate

Place = tuple[str, int]
"""A queue, and the id of a message there."""


class Endings:
    """Those who wait, by the message that they wait for."""

    def __init__(self) -> None:
        self._waiting: dict[str, dict[int, dict[tuple[int, int], Request]]] = {}
        """By queue, message, and session with seq."""
        self._places: dict[tuple[int, int], Place] = {}
        self._deadlines: list[tuple[float, int, int]] = []

    def __len__(self) -> int:
        return len(self._places)

    @property
    def next_deadline_s(self) -> float:
        """Monotonic time at which somebody has waited for long enough; inf: nobody waits."""
        while self._deadlines and self._deadlines[0][1:] not in self._places:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else inf

    def park(self, request: Request, message_id: int) -> None:
        """Let a request wait for the end of a message: of this one, though another may have its key by then."""
        assert isinstance(request.operation, AwaitFate)
        name, place = (request.session, request.seq), (request.operation.queue, message_id)
        request.operation = msgspec.structs.replace(request.operation, message_id=message_id)
        self.cancel(*name)  # its gateway asks again when it has lost a connection
        self._places[name] = place
        self._waiting.setdefault(place[0], {}).setdefault(message_id, {})[name] = request
        heapq.heappush(self._deadlines, (deadline_s(request), *name))

    def ended(self, ended: dict[str, list[range]]) -> list[Request]:
        """Take out those who waited for one of these messages."""
        found: list[Request] = []
        for queue in ended.keys() & self._waiting.keys():
            waiting = self._waiting[queue]
            for ids in ended[queue]:
                for message_id in ids if len(ids) < len(waiting) else [each for each in waiting if each in ids]:
                    found += waiting.get(message_id, {}).values()
        for request in found:
            self.cancel(request.session, request.seq)
        return found

    def given_up(self, now_s: float) -> list[Request]:
        """Take out those who have waited for long enough."""
        found: list[Request] = []
        while self.next_deadline_s <= now_s:
            _, session, seq = heapq.heappop(self._deadlines)
            request = self.cancel(session, seq)
            assert request is not None, "who has a place waits there"
            found.append(request)
        return found

    def cancel(self, session: int, seq: int) -> Request | None:
        """Take out one who waits, if it is here."""
        place = self._places.pop((session, seq), None)
        if place is None:
            return None
        queue, message_id = place
        here = self._waiting[queue][message_id]
        request = here.pop((session, seq))
        if not here:
            del self._waiting[queue][message_id]
            if not self._waiting[queue]:
                del self._waiting[queue]
        return request

    def forget_gateway(self, gateway: object) -> None:
        """Drop what a gateway waited for: it has gone."""
        gone = [
            name
            for name, (queue, message_id) in self._places.items()
            if self._waiting[queue][message_id][name].gateway is gateway
        ]
        for name in gone:
            self.cancel(*name)


def deadline_s(request: Request) -> float:
    """Until when a request waits."""
    assert isinstance(request.operation, AwaitFate)
    return request.arrived_s + min(request.operation.wait_ms, WAIT_MS_MAX) / 1000
