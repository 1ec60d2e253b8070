"""Keeps a message that kills its consumer's process from taking other messages with it.

If a process dies, as when it runs out of memory, the leases of all its messages expire together, and each message loses
an attempt. They would be delivered together again until all are dead letters. One expiry is common and usually
harmless: a machine was shut down, or the network failed. After a second one, or before its last attempt, a message is a
*suspect*. A process holds only one suspect at a time, which has the *turn*, and postpones the others.

`clients/typescript/src/suspects.ts` has the same rule.
"""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet, ref

from trimaran.client.errors import TrimaranError
from trimaran.client.messages import AsyncMessage

POSTPONED = "waiting to run apart from other jobs whose worker died"
"""The reason for releasing a suspect. It keeps the message a suspect after older events have left its history."""
SPACING_S = 0.5
"""The interval at which the suspects that a consumer has postponed return."""
QUIET_S = 0.2
"""A suspect starts this long after the latest postponement, so that it cannot hit others that are still arriving."""
QUIET_WAIT_S_MAX = 3.0
TURN_S = 60.0
"""How long a suspect keeps the others waiting. Each further expiry makes that four times as long."""
LAST_TURN_S = 3600.0
"""The least such time for a suspect's last attempt."""
BACKOFF_S = 5.0
"""The delay after a suspect's third expiry, in which other messages can finish. Each further expiry doubles it."""
DOUBLINGS_MAX = 6
RENEWAL_S = 10.0
"""A turn ends this long after its process has died."""
TICK_S = 0.05
LOOKUP_TIMEOUT_S = 10.0


class Turn(Protocol):
    """The monotonic time until which a suspect has the turn. Processes that die together can share one."""

    value: float


PROCESS_TURN: Turn = SimpleNamespace(value=0.0)


class _Verdict(NamedTuple):
    """How long a suspect may have the turn, and how long it must wait before it may take it."""

    turn_s: float
    backoff_s: float


class _Holder(NamedTuple):
    """A suspect that has been given the turn."""

    receipt: str
    message: ref[AsyncMessage[Any]]
    until_s: float

    @property
    def is_active(self) -> bool:
        message = self.message()
        return message is not None and message.is_held and time.monotonic() < self.until_s


class Screen:
    """Checks the redelivered messages in a consumer's buffer.

    The consumer passes new messages to `check` before it buffers them. It takes none that is in `pending`, none behind
    such a message, and none that is no longer held. `on_checked` is called when messages have left `pending`.
    """

    def __init__(self, on_checked: Callable[[], None], turn: Turn = PROCESS_TURN) -> None:
        self.pending: set[str] = set()
        """The receipts of the messages that must not start yet. Any thread may test for one."""
        self.admitted: WeakSet[AsyncMessage[Any]] = WeakSet()
        """The suspects that have had the turn."""
        self._on_checked = on_checked
        self._turn = turn
        self._holder: _Holder | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._postponing = 0
        self._postponed_s = -math.inf
        self._return_s = -math.inf

    def check(self, messages: list[AsyncMessage[Any]]) -> None:
        """Start checking messages that have arrived from one queue. A first delivery needs no check."""
        if redelivered := [message for message in messages if message.attempt > 1]:
            self.pending.update(message.receipt for message in redelivered)
            task = asyncio.create_task(self._check(redelivered))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def cancel(self) -> None:
        """Stop the checks, and give up the turn. The consumer releases the pending messages."""
        for task in self._tasks:
            task.cancel()

    async def _check(self, messages: list[AsyncMessage[Any]]) -> None:
        receipts = {message.receipt for message in messages}
        try:
            holder = self._choose(messages, await _verdicts(messages))
            del messages  # Keep no message alive, so that the lease of one that the consumer drops can expire.
            await asyncio.sleep(0)  # The postponements begin, so their messages are no longer held.
            if holder is not None:
                self._clear(receipts - {holder.receipt})
                await self._keep_turn(holder)
        finally:
            self._clear(receipts)
            if self._holder is not None and self._holder.receipt in receipts:
                self._holder = None
                self._turn.value = 0.0

    def _choose(self, messages: list[AsyncMessage[Any]], verdicts: list[_Verdict | None]) -> _Holder | None:
        """Give the turn to the first suspect that may take it, and postpone the others."""
        chosen = None
        for message, verdict in zip(messages, verdicts, strict=True):
            if verdict is None or not message.is_held:
                continue
            now_s = time.monotonic()
            is_taken = self._turn.value > now_s if self._holder is None else self._holder.is_active
            if is_taken or verdict.backoff_s:
                self._postponing += 1
                message.queue.client.run_cleanup(self._postpone(message, verdict.backoff_s))
            else:
                self._turn.value = now_s + RENEWAL_S
                self.admitted.add(message)
                chosen = self._holder = _Holder(message.receipt, ref(message), now_s + verdict.turn_s)
        return chosen

    async def _postpone(self, message: AsyncMessage[Any], backoff_s: float) -> None:
        try:
            if message.is_held:  # It has been released already if it follows a postponed message in its FIFO group.
                now_s = time.monotonic()
                self._return_s = max(self._return_s, now_s) + SPACING_S
                with suppress(TrimaranError):
                    await message.release(POSTPONED, delay=self._return_s - now_s + backoff_s)
        finally:
            self._postponing -= 1
            self._postponed_s = time.monotonic()

    async def _keep_turn(self, holder: _Holder) -> None:
        """Let the suspect start when no other is in this consumer's hands, and wait until its turn is over."""
        start_by_s = time.monotonic() + QUIET_WAIT_S_MAX
        while holder.is_active:
            now_s = time.monotonic()
            self._turn.value = now_s + RENEWAL_S
            is_quiet = len(self.pending) == 1 and not self._postponing and now_s > self._postponed_s + QUIET_S
            if holder.receipt in self.pending and (is_quiet or now_s > start_by_s):
                self._clear({holder.receipt})
            await asyncio.sleep(TICK_S)

    def _clear(self, receipts: set[str]) -> None:
        if not self.pending.isdisjoint(receipts):
            self.pending.difference_update(receipts)
            self._on_checked()


async def _verdicts(messages: list[AsyncMessage[Any]]) -> list[_Verdict | None]:
    """Return a verdict for each suspect, and None for each other message."""
    info = await _read(messages[0], "")
    return await asyncio.gather(*(_verdict(message, info) for message in messages))


async def _verdict(message: AsyncMessage[Any], info: dict[str, Any]) -> _Verdict | None:
    counts = info.get("counts", {})
    if not counts.get("lease_ended"):
        return None
    is_last = 0 < info["settings"]["attempts_max"] <= message.attempt
    if message.attempt == 2 and not is_last:
        return None
    history = await _read(message, f"/messages/{message.id}/history")
    ends = [event for event in history.get("events", ()) if event["event"] in ("lease_ended", "nacked")]
    expiries = sum(event["event"] == "lease_ended" for event in ends)
    if history.get("forgotten"):
        # Messages that were sent together share a history of limited length. If nothing is left of this one's, judge by
        # how attempts usually end in the queue.
        was_postponed = any(event.get("reason") == POSTPONED for event in ends)
        if expiries or was_postponed or (not ends and counts["lease_ended"] > counts["nacked"]):
            expiries = message.attempt - 1
    expiries = min(expiries, message.attempt - 1)  # A redrive resets the attempts, but keeps the history.
    if expiries < (1 if is_last else 2):
        return None
    further = min(max(0, expiries - 2), DOUBLINGS_MAX)
    has_just_expired = bool(ends) and ends[-1]["event"] == "lease_ended"
    backoff_s = BACKOFF_S * 2 ** (further - 1) if further and has_just_expired else 0
    return _Verdict(max(TURN_S * 4**further, LAST_TURN_S if is_last else 0), backoff_s)


async def _read(message: AsyncMessage[Any], route: str) -> dict[str, Any]:
    """Read a route of a message's queue. Without a response, return no fields, so that the message runs as usual."""
    with suppress(TrimaranError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            response = await message.queue.client.nodes.request("GET", message.queue.path + route)
            return dict(response.document)
    return {}
