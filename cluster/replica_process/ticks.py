"""Decides when a replica runs on the event loop, and through which of its entry points (`cluster.replica.replica`).

All events of one event-loop iteration share one tick, which runs at the end of that iteration. A timer schedules a full
tick for the next time at which the replica has work that no event will prompt.
"""

from __future__ import annotations

import asyncio
import time
from math import inf
from typing import Protocol

from trimaran.cluster.raft.messages import Message
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.cluster.replica.lifecycle import Lifecycle, TickResult
from trimaran.storage.base.protocols import StorageFailure

TIMER_S = 0.001
"""Shortest timer delay. uvloop rounds much shorter delays down to zero, which would make the replica tick in a busy
loop.
"""

STALL_S = 0.25
"""A tick that takes this long, usually because the disk is slow, is followed by a pause without ticks."""
PAUSE_S = 0.02
"""The length of that pause. The handshake of a new connection needs several iterations of the event loop. It would time
out if a slow tick ran in each of them.
"""


class TickHooks(Protocol):
    """The work of the process that surrounds the replica's ticks."""

    def before_full_tick(self) -> None:
        """Prepare for a full tick. This may replace the replica."""

    def after_full_tick(self, result: TickResult) -> float:
        """Act on the replica's new state. Return the monotonic time by which the process needs another full tick."""

    def on_tick_failed(self, error: StorageFailure | UnsupportedLevelError) -> None:
        """Recover from an error that ended a tick, or exit the process."""


class TickScheduler:
    """Schedules and runs the ticks of the replica that `lifecycle` holds."""

    def __init__(self, lifecycle: Lifecycle, tuning: Tuning, hooks: TickHooks) -> None:
        self._lifecycle = lifecycle
        self._tuning = tuning
        self._hooks = hooks
        self._is_scheduled = False
        """Whether the event loop already has a callback that will run a tick."""
        self._full_tick_s = -inf
        """Monotonic time from which the next tick must be a full one."""
        self._timer: asyncio.TimerHandle | None = None
        self._paused_until_s = -inf
        self._is_stopped = False

    def stop(self) -> None:
        """Run no further tick."""
        self._is_stopped = True

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def deliver(self, node: str, message: Message) -> None:
        """Pass a message from another replica to this one, and schedule a tick if one is needed."""
        replica = self._lifecycle.replica
        if not replica.receive_now(node, message):
            self._lifecycle.deliver(node, message)
            self._any_tick_soon()
        elif not self._is_scheduled and replica.has_work:
            self._any_tick_soon()
        # A heartbeat also postpones the election, so the timer may now be too early. It is left as it is, because one
        # needless tick is cheaper than a new timer for every heartbeat.

    def tick_soon(self) -> None:
        """Schedule a full tick for the end of this event-loop iteration."""
        self._full_tick_s = -inf
        self._any_tick_soon()

    def tick_by(self, due_s: float) -> None:
        """Schedule a tick, possibly a short one, for no later than the monotonic time `due_s`."""
        if due_s <= time.monotonic():
            self._any_tick_soon()
        elif due_s < self._full_tick_s:
            self._full_tick_at(due_s)

    def _any_tick_soon(self) -> None:
        """Schedule a tick, possibly a short one, for the end of this event-loop iteration."""
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_unless_paused)

    def _full_tick_at(self, due_s: float) -> None:
        """Set the timer for the next full tick, replacing the previous one."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._full_tick_s = due_s
        delay_s = due_s - time.monotonic()
        if delay_s <= 0:
            self.tick_soon()
        else:
            self._timer = asyncio.get_running_loop().call_later(max(delay_s, TIMER_S), self.tick_soon)

    # --- running ------------------------------------------------------------------------------------------------------

    def _run_unless_paused(self) -> None:
        begun_s = time.monotonic()
        if begun_s < self._paused_until_s:
            delay_s = max(self._paused_until_s - begun_s, TIMER_S)
            asyncio.get_running_loop().call_later(delay_s, self._run_unless_paused)
            return
        self._run()
        ended_s = time.monotonic()
        if ended_s - begun_s >= STALL_S:
            self._paused_until_s = ended_s + PAUSE_S

    def _run(self) -> None:
        """Run the cheapest kind of tick that is enough."""
        self._is_scheduled = False
        if self._is_stopped:
            return
        try:
            if self._lifecycle.response_tick():
                self._any_tick_soon()  # the event loop reads the sockets before that tick
                return
            if self._try_short_tick():
                return
            self._hooks.before_full_tick()
            result = self._lifecycle.tick()
        except (StorageFailure, UnsupportedLevelError) as error:
            self._hooks.on_tick_failed(error)
            return
        process_due_s = self._hooks.after_full_tick(result)
        # If the hook has asked for another full tick, setting the timer would turn that tick into a short one.
        if not self._is_scheduled:
            self._full_tick_at(min(self._lifecycle.next_wakeup(), process_due_s))

    def _try_short_tick(self) -> bool:
        """Run a short tick unless a full one is due. Return False if a full tick must run in this iteration."""
        begun_s = time.monotonic()
        if begun_s >= self._full_tick_s:
            return False
        due_s = self._lifecycle.short_tick()
        if due_s == -inf:
            return False  # the store may be damaged, and only a full tick handles that
        # After a slow short tick, the sockets are read before the full tick. Otherwise the full tick would consider
        # peers silent whose responses are still in the socket buffers.
        ended_s = time.monotonic()
        was_slow = ended_s >= begun_s + self._tuning.defer_s
        if due_s <= ended_s and not was_slow:
            return False
        if due_s < self._full_tick_s:
            self._full_tick_at(due_s)
        replica = self._lifecycle.replica
        if replica.engine.core.is_leader and replica.has_work:  # a sole voter can commit its new entry right away
            self._any_tick_soon()
        return True
