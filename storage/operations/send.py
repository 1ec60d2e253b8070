"""Sending messages, and the outcome."""

from collections.abc import Iterable, Iterator
from itertools import accumulate

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.limits import ACCESS_KEY_ID_MAX, fits
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.traits import QueueLayout, Scope, send_traits
from trimaran.storage.options import Run
from trimaran.storage.rights import Right
from trimaran.storage.settings import DAY_MS

KEYS_PER_COST = 8
"""The idempotency keys that take as long to store as one unit of cost."""


class SendKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The idempotency key of the request that gave `count` messages of a send or publish, from position `first` on.

    The other fields are those of `storage.operations.entry.Keyed`, and the stored record is the same.
    """

    first: int
    count: int
    key: bytes
    fingerprint: bytes
    owner: str


def are_valid_keys(keys: list[SendKey], count: int) -> bool:
    """Whether each key is well-formed, and has its own positions, in ascending order, among `count` messages."""
    end = 0
    for each in keys:
        if each.first < end or each.count < 1 or len(each.key) != 16 or not fits(each.owner, ACCESS_KEY_ID_MAX):
            return False
        end = each.first + each.count
    return end <= count


def _cost_of_send(send: Send, layout: QueueLayout) -> int:
    of_keys = len(send.keys) // KEYS_PER_COST
    if send.count > 1 and layout.has_per_message_cost(send.queue):
        return of_keys + send.count
    return of_keys + max(1, sum([run.count if run.options.key or run.options.dedup_id else 1 for run in send.runs]))


class Send(Command["Sent"], frozen=True, tag=4):
    """Add messages to a queue atomically. Their bodies are in the item's block."""

    traits = send_traits(Right.SEND, Scope.QUEUE, cost=_cost_of_send, message_count=lambda send: send.count)

    queue: str
    count: int
    runs: list[Run] = []
    """The options of the messages, in order; empty if no message has any."""
    counted: list[int] = []
    """The size that each message counts towards the queue's `body_bytes_max`. If empty, the body sizes count."""
    dedup_window_ms: int = 0
    """How long the dedup ids are remembered if the queue has no window of its own. In SQS, every FIFO queue has one."""
    keys: list[SendKey] = []
    """The idempotency keys of the requests that a gateway has combined into this send, by position.

    If one of them has been used, the send is refused. The gateway then submits each request alone, as `Keyed`.
    """
    sender: str = ""

    @property
    def is_valid(self) -> bool:
        if self.keys and not are_valid_keys(self.keys, self.count):
            return False
        has_valid_runs = not self.runs or all(run.is_valid for run in self.runs)
        return has_valid_runs and 0 <= self.dedup_window_ms <= DAY_MS


class SentRun(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive messages of a send."""

    message_id: int
    """The id of the first message. The others have consecutive ids."""
    count: int
    duplicate: bool
    """Whether they are duplicates. If so, the ids are those of the originals."""
    sent_ms: Instant = 0
    """When they were sent. For duplicates, this is derived from the queue's current deduplication window."""


class Sent(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The messages were sent."""

    message_id: int
    """The id of the first new message. The others have consecutive ids."""
    count: int
    at_ms: Instant
    """When they were sent, by cluster time."""
    runs: list[SentRun] = []
    """The result for each message, in order. Empty unless some were duplicates."""

    def parts(self, places: Iterable[tuple[int, int]]) -> Iterator[Sent]:
        """Yield the outcome of each request in a combined send, given its first position and its number of messages."""
        if not self.runs:
            for first, count in places:
                yield Sent(self.message_id + first, count, self.at_ms)
            return
        each = [
            SentRun(run.message_id + at, 1, run.duplicate, run.sent_ms) for run in self.runs for at in range(run.count)
        ]
        next_ids = list(accumulate([not run.duplicate for run in each], initial=self.message_id))
        for first, count in places:
            new = next_ids[first + count] - next_ids[first]
            yield Sent(next_ids[first], new, self.at_ms, each[first : first + count] if new < count else [])
