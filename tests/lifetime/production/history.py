"""What the applications have sent before the run. It follows from the scale alone.

Each message had a request and an idempotency key of its own. The first third was consumed, and the last ones had dedup
ids. Half went to four long queues.
"""

from collections import defaultdict
from collections.abc import Iterator
from hashlib import shake_128
from typing import NamedTuple

KEYS, DEDUP_IDS, BACKLOG, QUEUES = 1_500_000, 200_000, 1_000_000, 1000
BODY_BYTES = 256
MERGED = 20
"""The requests that a gateway has merged into one send."""
LONG_QUEUES = 4
TEAMS = ("shop", "mail", "billing", "audit")
"""The prefixes of the queues' names. The manual's split takes two of them."""
TRAFFIC_QUEUES = [f"{TEAMS[number % len(TEAMS)]}-live-{number}" for number in range(64)]
"""These are empty at the start."""
WINDOW_DAYS = 14
"""How long the history's messages, dedup ids and idempotency keys last."""


class Message(NamedTuple):
    number: int
    """Its position in the history."""
    queue: str
    id: int
    has_dedup_id: bool

    @property
    def key(self) -> str:
        return f"request-{self.number}"

    @property
    def dedup_id(self) -> str:
        return f"event-{self.number}" if self.has_dedup_id else ""

    @property
    def body(self) -> str:
        return shake_128(self.number.to_bytes(8)).hexdigest(BODY_BYTES // 2)

    @property
    def request(self) -> dict[str, str]:
        return {"body": self.body} | ({"dedup_id": self.dedup_id} if self.has_dedup_id else {})


class History:
    def __init__(self, scale: float) -> None:
        self.keys, self.dedup_ids, self.backlog = (
            MERGED * max(1, round(scale * count / MERGED)) for count in (KEYS, DEDUP_IDS, BACKLOG)
        )
        self.consumed = self.keys - self.backlog
        """The number of the first message that is still waiting."""
        count = max(2 * LONG_QUEUES, round(scale * QUEUES) - len(TRAFFIC_QUEUES))
        self.queues = [f"{TEAMS[number % len(TEAMS)]}-{number}" for number in range(count)]
        self._sends: list[tuple[str, int]] = []
        """The queue and the first id of each send."""
        self._waiting: dict[str, list[int]] = {queue: [] for queue in self.queues}
        sent = defaultdict(int)
        for send in range(self.keys // MERGED):
            choices = LONG_QUEUES if send % 2 else count
            queue = self.queues[send // 2 % choices]
            self._sends.append((queue, sent[queue] + 1))
            sent[queue] += MERGED
            if send * MERGED >= self.consumed:
                self._waiting[queue].append(send * MERGED)

    def message(self, number: int) -> Message:
        queue, first_id = self._sends[number // MERGED]
        return Message(number, queue, first_id + number % MERGED, number >= self.keys - self.dedup_ids)

    def send(self, first: int) -> list[Message]:
        """Return the messages of the send that begins with this number."""
        return [self.message(number) for number in range(first, first + MERGED)]

    def waiting(self, queue: str) -> Iterator[Message]:
        return (message for first in self._waiting[queue] for message in self.send(first))

    def backlogs(self) -> dict[str, int]:
        return {queue: MERGED * len(sends) for queue, sends in self._waiting.items()}

    def describe(self) -> str:
        counts = f"{self.keys:,} idempotency keys, {self.dedup_ids:,} dedup ids, a backlog of {self.backlog:,} messages"
        return f"{counts}, {len(self.queues) + len(TRAFFIC_QUEUES):,} queues"
