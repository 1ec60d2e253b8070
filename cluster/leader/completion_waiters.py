"""Requests that wait at the leader until a message or a workflow reaches its final state. None enters the Raft log."""

import heapq
from collections.abc import Callable
from math import inf

import msgspec

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.storage.limits import WAIT_MS_MAX
from trimaran.storage.operations.messages import AwaitCompletion, AwaitCompletions
from trimaran.storage.operations.waiting import wait_ms_of

MessageRef = tuple[str, int]
"""A queue name, and the id of a message in that queue or the `waiter_id` of a workflow."""


class CompletionWaiters:
    """The waiting requests, indexed by the message that they wait for."""

    def __init__(self) -> None:
        self._waiting: dict[str, dict[int, dict[tuple[int, int], GatewayRequest]]] = {}
        """Requests by queue, message id, and (session, seq)."""
        self._messages: dict[tuple[int, int], MessageRef] = {}
        self._deadlines: list[tuple[float, int, int]] = []

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def next_deadline_s(self) -> float:
        """Monotonic time at which the next request times out, or inf if none is waiting."""
        while self._deadlines and self._deadlines[0][1:] not in self._messages:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else inf

    def park(self, request: GatewayRequest, message_id: int) -> None:
        """Make a request wait for a message. It is tied to the id, because another message may reuse the key."""
        request_id = (request.session, request.seq)
        message = (request.operation.resource_names[0], message_id)
        if isinstance(request.operation, AwaitCompletion):
            request.operation = msgspec.structs.replace(request.operation, message_id=message_id)
        elif isinstance(request.operation, AwaitCompletions):
            messages = [message_id, *request.operation.messages[1:]]
            request.operation = msgspec.structs.replace(request.operation, messages=messages)
        # Replace an earlier copy of the request, which a gateway resends after it has reconnected.
        self.cancel(*request_id)
        self._messages[request_id] = message
        self._waiting.setdefault(message[0], {}).setdefault(message_id, {})[request_id] = request
        heapq.heappush(self._deadlines, (deadline_s(request), *request_id))

    def pop_completed(self, completed: dict[str, list[range]]) -> list[GatewayRequest]:
        """Remove and return the requests that wait for any of these messages."""
        found: list[GatewayRequest] = []
        for queue in completed.keys() & self._waiting.keys():
            waiting = self._waiting[queue]
            for ids in completed[queue]:
                for message_id in ids if len(ids) < len(waiting) else [each for each in waiting if each in ids]:
                    found += waiting.get(message_id, {}).values()
        for request in found:
            self.cancel(request.session, request.seq)
        return found

    def pop_unless(self, is_served: Callable[[str], bool]) -> list[GatewayRequest]:
        """Remove and return the requests for the queues that this shard no longer serves."""
        moved = {queue: ids for queue, ids in self._waiting.items() if not is_served(queue)}
        return self.pop_completed({queue: [range(each, each + 1) for each in ids] for queue, ids in moved.items()})

    def pop_timed_out(self, now_s: float) -> list[GatewayRequest]:
        """Remove and return the requests that are past their deadline."""
        found: list[GatewayRequest] = []
        while self.next_deadline_s <= now_s:
            _, session, seq = heapq.heappop(self._deadlines)
            request = self.cancel(session, seq)
            assert request is not None, "every tracked request is waiting"
            found.append(request)
        return found

    def cancel(self, session: int, seq: int) -> GatewayRequest | None:
        """Remove and return a waiting request, or return None if it is not waiting here."""
        message = self._messages.pop((session, seq), None)
        if message is None:
            return None
        queue, message_id = message
        waiters = self._waiting[queue][message_id]
        request = waiters.pop((session, seq))
        if not waiters:
            del self._waiting[queue][message_id]
            if not self._waiting[queue]:
                del self._waiting[queue]
        return request

    def forget_gateway(self, gateway: object) -> None:
        """Drop the requests of a gateway that has disconnected."""
        gone = [
            request_id
            for request_id, (queue, message_id) in self._messages.items()
            if self._waiting[queue][message_id][request_id].gateway is gateway
        ]
        for request_id in gone:
            self.cancel(*request_id)


def deadline_s(request: GatewayRequest) -> float:
    """Return the monotonic time at which a request times out."""
    return request.arrived_s + min(wait_ms_of(request.operation), WAIT_MS_MAX) / 1000
