"""Waits until a queue has no unfinished message, for `wait_until_done` and `trimaran queues wait`."""

import asyncio
import math
import re
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from trimaran.client.errors import AccessDenied, Conflict, NotFound, TooManyRequests, Unavailable
from trimaran.client.leases import deadline_s, now_s
from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration
from trimaran.client.pending_work import PendingWork, describe_signals, read_queue
from trimaran.common.balances import LOSS_CAUSES, lost

FIRST_PAUSE_S = 0.02
PAUSE_S_MAX = 1.0
LAST_POLL_S = 5.0
"""How long a poll may continue after the timeout. So a timeout of 0 still checks the queue once."""
OUTAGE_S = 300.0
"""How long the nodes may fail to respond before the wait ends. That allows a reboot."""
RATE_WINDOW_S = 30.0
IDLE_S = 3.0
"""How long ready messages must go undelivered before the consumers are checked."""
_STEP_KEY = re.compile(r"workflow/([\w-]{1,64}|[\w-]{1,80}(?:\.fifo)?\.\d{1,19})/\d+", re.ASCII)
_STATE = ("created", "last_id", "ready", "leased", "delayed", "dead", "counts")


@dataclass(frozen=True)
class QueueProgress:
    """The state of a queue that is not done yet.

    Attributes:
        ready: The number of messages that wait for a consumer.
        leased: The number of messages that are being processed.
        delayed: The number of messages that wait for a retry, or for their delivery time.
        acked: The number of messages that were acked since the wait began.
        seconds_left: An estimate from the last 30 seconds; None if the queue is not shrinking.
        waiting_for: Why the queue is not moving or not done, in words; empty if no cause is known.
    """

    ready: int
    leased: int
    delayed: int
    acked: int
    seconds_left: float | None
    waiting_for: str

    @property
    def unfinished(self) -> int:
        """The number of ready, leased and delayed messages."""
        return self.ready + self.leased + self.delayed

    def __str__(self) -> str:
        counts = f"{self.ready:,} ready, {self.leased:,} leased, {self.delayed:,} delayed"
        return f"{counts}; {self.waiting_for}" if self.waiting_for else counts


@dataclass(frozen=True)
class QueueOutcome:
    """How a queue's latest batch has ended.

    A batch begins when a message enters a queue that has no ready, leased or delayed message. Losses count from the
    start of the batch that was the latest when the wait began.

    Attributes:
        dead: The number of the queue's dead letters, including those of earlier batches.
        dead_in: That number for each queue that holds some: the queue itself, or a dead-letter queue.
        dead_removed: The number of messages that moved to the dead-letter queue, and have since left it without
            returning to this queue.
        expired: The number of messages that were deleted at the end of their lifetime.
        dropped: The number of messages that were dropped, because the queue was full.
        purged: The number of messages that were purged.
        cancelled: The number of messages that were cancelled or deleted.
    """

    dead: int
    dead_in: dict[str, int]
    dead_removed: int
    expired: int
    dropped: int
    purged: int
    cancelled: int = 0

    @property
    def succeeded(self) -> bool:
        """Whether there is no dead letter, and every message of the batch has left by an ack or a move."""
        return not (self.dead or self.dead_removed or lost(vars(self)))


class QueueWatch:
    """One wait for a queue. Call `poll` until it returns the outcome."""

    def __init__(self, nodes: Nodes, queue: str, timeout: Duration | None) -> None:
        self._nodes = nodes
        self._queue = queue
        self._until_s = deadline_s(timeout)
        self._pending = PendingWork(nodes, queue)
        self._first: dict[str, Any] = {}
        self._latest: dict[str, Any] = {}
        self._last_progress: QueueProgress | None = None
        self._pause_s = FIRST_PAUSE_S
        self._outage_began_s = math.inf
        self._delivered_s = now_s()
        self._samples: deque[tuple[float, int]] = deque()
        """Recent times, each with the number of unfinished messages."""

    async def poll(self) -> QueueProgress | QueueOutcome:
        """Read the queue, after a pause unless it is the first time. Raises `TimeoutError` and the client's errors."""
        if self._last_progress is not None:
            if now_s() >= self._until_s:
                raise TimeoutError(f"queue {self._queue} is not done: {self._last_progress}")
            await asyncio.sleep(min(self._pause_s, self._until_s - now_s()))
            self._pause_s = min(1.5 * self._pause_s, PAUSE_S_MAX)
        try:
            left_s = max(0, self._until_s - now_s())
            async with asyncio.timeout(None if left_s == math.inf else left_s + LAST_POLL_S):
                state = await self._check()
            self._outage_began_s = math.inf
        except TimeoutError:
            raise TimeoutError(f"the cluster did not say in time whether queue {self._queue} is done") from None
        except Unavailable, TooManyRequests:
            self._outage_began_s = min(self._outage_began_s, now_s())
            if not self._first or now_s() - self._outage_began_s > OUTAGE_S:
                raise
            state = self._progress("the cluster is not responding")
        if isinstance(state, QueueProgress):
            self._last_progress = state
        return state

    async def _check(self) -> QueueProgress | QueueOutcome:
        info = await self._read()
        if info["backlog"] or info["delayed"]:
            return self._progress(await self._obstacle(info))
        has_moved_letters = info["counts"]["given_up"] > info["dead"]
        # A node of the last release reports only the setting.
        holders = info.get("dead_letter_queues", [info["settings"]["dead_letter_queue"]])
        letters_in = list(filter(None, holders)) if has_moved_letters else []
        if pending := await self._pending.find(letters_in):
            return self._progress(pending)
        moved = {name: await self._count_letters(name) for name in letters_in}
        dead_in = {self._queue: info["dead"]} | moved
        # These requests read at different times. They describe one state only if no message has come or gone meanwhile.
        again = await self._read()
        if any(again[name] != info[name] for name in _STATE):
            return self._progress("")
        # Below level 14, a queue does not know where its batch began, so losses count from the first poll.
        before = self._first["balance"].get("before_batch") or _counters(self._first)
        batch = {name: count - before[name] for name, count in _counters(info).items() if name in before}
        moved_away = min(batch["given_up"], batch["moved_out"]) - batch["moved_in"]
        return QueueOutcome(
            dead=sum(dead_in.values()),
            dead_in={name: count for name, count in dead_in.items() if count},
            dead_removed=max(0, moved_away - sum(moved.values())),
            **{cause: batch[cause] for cause in LOSS_CAUSES},
        )

    async def _read(self) -> dict[str, Any]:
        info = await read_queue(self._nodes, self._queue)
        self._first = self._first or info
        if info["created"] != self._first["created"]:
            detail = f"queue {self._queue} was deleted with its messages during the wait, and created again"
            raise Conflict(409, {"type": "queue-replaced", "detail": detail})
        if self._latest and info["counts"]["delivered"] != self._latest["counts"]["delivered"]:
            self._delivered_s = now_s()
        self._latest = info
        self._samples.append((now_s(), info["backlog"] + info["delayed"]))
        while self._samples[0][0] < self._samples[-1][0] - RATE_WINDOW_S:
            self._samples.popleft()
        return info

    def _progress(self, waiting_for: str) -> QueueProgress:
        if waiting_for:  # A standstill says nothing about the rate after it.
            self._samples = deque([self._samples[-1]])
        earlier_s, earlier = self._samples[0]
        latest_s, left = self._samples[-1]
        seconds_left = left * (latest_s - earlier_s) / (earlier - left) if left < earlier else None
        info = self._latest
        acked = info["counts"]["acked"] - self._first["counts"]["acked"]
        return QueueProgress(info["ready"], info["leased"], info["delayed"], acked, seconds_left, waiting_for)

    async def _obstacle(self, info: dict[str, Any]) -> str:
        """Say why the queue's messages are not being processed, or return "" if no cause is known."""
        if info["leased"]:
            return ""
        if info["settings"]["paused"]:
            return "the queue is paused"
        if "throttled" in info:
            return f"the queue is throttled until {info['throttled']['until']}"
        if info["ready"] and now_s() - self._delivered_s < IDLE_S:
            return ""
        try:
            if info["ready"] and not (await read_queue(self._nodes, self._queue, "/waiting"))["waiting"]:
                return "no consumer is asking for messages"
            if info["delayed"]:
                soonest = (await read_queue(self._nodes, self._queue, "/browse?state=delayed&limit=1"))["messages"]
                return await self._describe_delay(soonest[0]) if soonest else ""
        except AccessDenied:
            return (
                "no message is being delivered" if info["ready"] else "all messages are delayed, or wait for a signal"
            )
        return "a limit or a filter keeps the messages from the consumers"

    async def _describe_delay(self, message: dict[str, Any]) -> str:
        step = _STEP_KEY.fullmatch(message.get("key", ""))
        signals = step and await describe_signals(self._nodes, self._queue, step[1])
        due = f"the next delayed message is due at {message['due']}"
        return f"{signals}, and {due}" if signals else due

    async def _count_letters(self, holder: str) -> int:
        """Count this queue's messages in its dead-letter queue, which other queues may use too."""
        count = 0
        try:
            with suppress(NotFound):
                info = await read_queue(self._nodes, holder)
                page = {"complete": not (info["backlog"] or info["delayed"] or info["dead"]), "after": 0}
                while not page["complete"]:
                    resource = f"/dead-letters?group_by=reason_type&after={page['after']}"
                    page = found = await read_queue(self._nodes, holder, resource)
                    count += sum(each["count"] for each in found["groups"] if each["queue"] == self._queue)
        except AccessDenied as denied:
            title = f"Queue {self._queue} has no unfinished message, but its dead letters in {holder} cannot be counted"
            remedy = f"Wait with an access key that has the role viewer on {holder}"
            raise AccessDenied(
                denied.status, denied.problem | {"title": title, "detail": "", "remedy": remedy}
            ) from None
        return count


def _counters(info: dict[str, Any]) -> dict[str, int]:
    return {**info["counts"], **info["balance"]["left_by"]}
