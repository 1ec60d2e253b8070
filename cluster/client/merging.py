"""Merges concurrent requests to one queue or topic into a single operation, and splits its outcome among them.

An operation costs the leader and every replica about the same for one message as for a hundred. Sends, publishes,
acks and single-message receives therefore wait in a merge queue while `IN_FLIGHT_MAX` operations from it are in flight,
and are then sent together. Those that find fewer in flight are sent at the end of their event-loop iteration.

    sends      share one block; each request keeps its options and its idempotency key, and gets the next message ids
    publishes  are merged like sends, as far as the topic's fan-out allows (`cluster.client.fan_outs`)
    acks       join their claims; the outcome counts the stale messages of each claim
    receives   are merged only while there is a backlog; each keeps its own token, so receipts cannot be guessed

A merged operation has one id and takes effect once, however often it is resent. It never long-polls at the leader, so a
merge queue always makes progress. A receive that gets no message is resubmitted alone. If the merged operation is
refused, all its requests are resubmitted alone: nothing has changed, and a single request may have caused the refusal.
An ack or a receive is not merged if it has an idempotency key or options.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import accumulate, islice, repeat
from operator import attrgetter
from typing import Any, Protocol

import msgspec

from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.fan_outs import FanOuts
from trimaran.cluster.client.reply import Reply
from trimaran.storage.block import join, join_blocks, messages_between, split_block
from trimaran.storage.limits import CHUNK_MESSAGES_MAX, QUEUES_MAX
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.publish import Publish, Published, combine
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, SendKey, Sent
from trimaran.storage.operations.settle import SPANS_MAX, Ack, Claim, Settled
from trimaran.storage.options import Run, append_runs

MERGED_MESSAGES_MAX = 256
"""Messages per merged operation. This is the most that a leader puts into one entry if it handles them one by one."""
MERGED_BYTES_MAX = 1024 * 1024
"""Bytes per merged operation. A larger one would delay small requests."""
REQUEST_MESSAGES_MAX = 32
"""Maximum messages of a mergeable request. A larger one would gain nothing from merging."""
REQUEST_BYTES_MAX = 64 * 1024
"""Maximum size of a mergeable send, for the same reason."""
IN_FLIGHT_MAX = 8
"""Operations in flight per merge queue. With only a few, requests miss the leader's next entry, which costs a sync."""
NO_BLOCK = memoryview(b"")
MergeKey = tuple[object, ...]
"""The name of a merge queue. Requests with the same one can be merged."""
_POSITION = attrgetter("token", "message_id")


class Waiter(Protocol):
    """Gets the end of a request. An `asyncio.Future` is one. Other waiters must neither wait nor raise an exception."""

    def set_result(self, reply: Reply[Any], /) -> None:
        """Take the reply."""

    def set_exception(self, error: ClusterError, /) -> None:
        """Take the failure."""


class Request(msgspec.Struct, eq=False):
    """One caller's operation, from its submission to its reply."""

    operation: Operation
    block: bytes
    waiter: Waiter | None
    """None once the request has ended, or was cancelled."""
    shard: int
    deadline: dict[Request, None]
    """Its bucket in `Deadlines`."""
    inner: Any = None
    """The operation without its idempotency key."""
    messages: int = 0
    merge_key: MergeKey | None = None
    """None if the request runs alone."""
    seq: int = 0
    """The id of the operation that carries it; 0 while it is in a merge queue."""
    is_in_wait: bool = False
    """Whether its timeout has passed, and its deadline is now the end of its long poll."""


class Merging:
    """The merge queues of one gateway for one shard."""

    def __init__(self) -> None:
        self._waiting = defaultdict[MergeKey, deque[Request]](deque)
        self._in_flight: dict[MergeKey, int] = {}
        self._backlogs: set[str] = set()
        """Queues that still had ready messages after the latest receive."""
        self.fan_outs = FanOuts()

    def add(self, request: Request) -> bool:
        """Append a request to its merge queue. Return False instead if it must run alone."""
        operation: Any = request.operation
        inner = request.inner = operation.operation if type(operation) is Keyed else operation
        key: MergeKey
        if type(inner) is Send and not inner.keys:
            messages = inner.count
            key = Send, inner.queue, not inner.counted, inner.dedup_window_ms, inner.sender
        elif type(inner) is Publish and not inner.keys and inner.count <= self.fan_outs.messages_max(inner):
            messages = inner.count
            key = Publish, inner.shared_values
        elif type(operation) is Ack and not operation.notes:
            messages = len(operation.claims)
            key = Ack, operation.queue, operation.late
        elif type(operation) is Receive and operation.messages_max == 1 and operation.queue in self._backlogs:
            messages = 0 if operation.consumer or operation.filter or operation.others else 1
            key = Receive, operation.queue, operation.lease_ms
        else:
            return False
        if not 0 < messages <= REQUEST_MESSAGES_MAX or len(request.block) > REQUEST_BYTES_MAX:
            return False
        request.messages = messages
        request.merge_key = key
        self._waiting[key].append(request)
        return True

    def take(self) -> list[list[Request]]:
        """Remove the requests that may be sent now, and return those of each operation."""
        taken = []
        for key, waiting in list(self._waiting.items()):
            while waiting and (in_flight := self._in_flight.get(key, 0)) < IN_FLIGHT_MAX:
                if requests := self._take_next(waiting):
                    self._in_flight[key] = in_flight + 1
                    taken.append(requests)
            if not waiting:
                del self._waiting[key]
        return taken

    def _take_next(self, waiting: deque[Request]) -> list[Request]:
        requests: list[Request] = []
        messages = 0
        messages_max = MERGED_MESSAGES_MAX
        size = 0
        spans = set[int]()
        while waiting:
            request = waiting[0]
            waiter = request.waiter
            if waiter is not None and not (isinstance(waiter, asyncio.Future) and waiter.cancelled()):
                inner = request.inner
                if type(inner) is Ack:
                    for claim in inner.claims:
                        messages += claim.count
                        spans.add(claim.message_id // CHUNK_MESSAGES_MAX)
                else:
                    messages += request.messages
                    size += len(request.block)
                    if type(inner) is Publish:
                        messages_max = min(messages_max, self.fan_outs.messages_max(inner))
                if requests and (messages > messages_max or size > MERGED_BYTES_MAX or len(spans) > SPANS_MAX):
                    break
                requests.append(request)
            waiting.popleft()
        return requests

    def on_finished(self, key: MergeKey) -> bool:
        """Record that an operation is no longer in flight. Return whether requests have waited for that."""
        if in_flight := self._in_flight.pop(key) - 1:
            self._in_flight[key] = in_flight
        return key in self._waiting

    def update_backlog(self, queue: str, received: Received) -> None:
        """Record whether a queue has a backlog, from the outcome of a receive."""
        if received.backlog:
            # More backlogs than a shard can have queues means that most of these queues were deleted.
            if len(self._backlogs) >= QUEUES_MAX:
                self._backlogs.clear()
            self._backlogs.add(queue)
        else:
            self._backlogs.discard(queue)

    @property
    def waiting(self) -> list[Request]:
        """The requests that have not been sent yet."""
        return [request for waiting in self._waiting.values() for request in waiting if request.waiter is not None]

    def clear(self) -> None:
        """Forget the requests that have not been sent yet."""
        self._waiting.clear()


# --- merging and splitting each kind of operation ---------------------------------------------------------------------


def merge(requests: list[Request]) -> tuple[Operation, bytes]:
    """Combine the requests into one operation and its block. A merged receive never waits for messages."""
    first = requests[0].inner
    if type(first) is Receive:
        others = [request.inner.token for request in requests[1:]]
        return Receive(first.queue, len(requests), first.lease_ms, first.token, others=others), b""
    if len(requests) == 1:
        return requests[0].operation, requests[0].block
    if type(first) is Ack:
        return Ack(first.queue, _joined_claims(requests), first.late), b""
    keys: list[SendKey] = []
    runs: list[Run] = []
    counted: list[int] = []
    count = 0
    for request in requests:
        each = request.inner
        if type(keyed := request.operation) is Keyed:
            keys.append(SendKey(count, each.count, keyed.key, keyed.fingerprint, keyed.owner))
        if type(each) is Send:
            if runs or each.runs:
                append_runs(runs, count, each.runs, each.count)
            counted += each.counted
        count += each.count
    if type(first) is Publish:
        publish = combine([request.inner for request in requests], keys)
        return publish, _join_forms(requests) if first.enveloped else _join(requests)
    return Send(first.queue, count, runs, counted, first.dedup_window_ms, keys, first.sender), _join(requests)


def _join(requests: list[Request]) -> bytes:
    return join_blocks([(request.messages, request.block) for request in requests])


def _join_forms(requests: list[Request]) -> bytes:
    """Join the blocks of enveloped publishes: all raw messages, and then all enveloped ones."""
    forms = [list(messages_between(each.block, 2 * each.messages, 0, 2 * each.messages)) for each in requests]
    raw = [*both[: len(both) // 2] for both in forms]
    return join(raw + [*both[len(both) // 2 :] for both in forms])


def _joined_claims(requests: list[Request]) -> list[Claim]:
    """Return the claims of acks, with consecutive messages of one lease in one claim, which costs a replica less."""
    joined: list[Claim] = []
    token = 0
    end = -1
    for claim in sorted([*request.inner.claims for request in requests], key=_POSITION):
        if claim.message_id == end and claim.token == token:
            joined[-1] = Claim(token, joined[-1].message_id, joined[-1].count + claim.count)
        else:
            joined.append(claim)
        token = claim.token
        end = claim.message_id + claim.count
    return joined


def split(requests: list[Request], reply: Reply[Any]) -> Iterable[Reply[Any] | None]:
    """Return each request's share of the reply to `merge(requests)`, or None if it must be resubmitted alone."""
    outcome = reply.outcome
    if len(requests) == 1:
        return (None if type(outcome) is Received and not outcome.deliveries else reply,)
    if type(outcome) is Received:
        return _split_received(requests, outcome, reply.block)
    if type(outcome) is Refused:
        return repeat(None)
    if type(outcome) is Settled:
        return _split_settled(requests, outcome) if outcome.stale else repeat(reply)
    assert isinstance(outcome, Sent | Published)
    counts = [request.messages for request in requests]
    shares = outcome.parts(zip(accumulate(counts, initial=0), counts, strict=False))
    return map(tuple.__new__, repeat(Reply), zip(shares, repeat(NO_BLOCK)))  # `Reply` itself is a Python call


def _split_settled(requests: list[Request], settled: Settled) -> Iterator[Reply[Any]]:
    """If several requests claim the same message under one lease, it is stale for all but one of them."""
    claims = _joined_claims(requests)
    ids = iter(settled.stale)
    stale = Counter[tuple[int, int]]()
    for claim, count in zip(claims, settled.stale_per_claim or [len(settled.stale)], strict=True):
        stale.update(zip(repeat(claim.token), islice(ids, count)))
    shares = []
    for request in reversed(requests):
        own: list[list[int]] = []
        for claim in request.inner.claims:
            own.append([at for at in range(claim.message_id, claim.message_id + claim.count) if stale[claim.token, at]])
            stale.subtract(zip(repeat(claim.token), own[-1]))
        counts = list(map(len, own)) if len(own) > 1 and any(own) else []
        shares.append(Reply(Settled([*each for each in own], counts), NO_BLOCK))
    return reversed(shares)


def _split_received(requests: list[Request], received: Received, block: memoryview) -> list[Reply[Any] | None]:
    tokens = received.tokens or [received.token] * len(received.deliveries)
    # `block` holds the message bodies. It is empty in the reply to `OUTCOME_PROBE`, because that reply lists the
    # deliveries without their bodies.
    blocks = split_block(block, len(tokens)) if block else [b""] * len(tokens)
    found = {
        token: Reply(Received(token, received.until_ms, [delivery], backlog=received.backlog), memoryview(own))
        for token, delivery, own in zip(tokens, received.deliveries, blocks, strict=True)
    }
    return [found.get(request.inner.token) for request in requests]
