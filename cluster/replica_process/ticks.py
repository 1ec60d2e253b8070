"""Decides when the event loop runs a replica, and which kind of tick it runs.

A *tick* is one round of the replica's work. A full tick does all work that is due, and a short tick does only the work
that clients are waiting for (`cluster.replica.replica`).

All events of one event-loop iteration share one tick, which runs at the end of that iteration. Some work, such as
sending heartbeats, is triggered by time instead of by an event. A timer schedules a full tick for such work.
"""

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
"""Shortest delay for a timer.

uvloop rounds much shorter delays down to zero, which would make the replica tick in a busy loop.
"""

STALL_S = 0.25
"""A tick that takes this long, usually because the disk is slow, is followed by a pause without ticks."""
PAUSE_S = 0.02
"""How long no tick runs after a tick that took `STALL_S` or longer.

The handshake of a new connection needs several iterations of the event loop. Without the pause, a slow tick could run
in every iteration, and the handshake would time out.
"""


class TickHooks(Protocol):
    """Callbacks through which the process does its own work before and after the replica's ticks."""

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
        """Monotonic time at which a full tick is due. No short tick starts at or after this time."""
        self._wakeup_s = -inf
        """The time for which the last full tick has scheduled the next one. Short ticks may ask for an earlier time."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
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
        # A heartbeat that `receive_now` has handled postpones the election timeout, so the tick timer may now fire too
        # early. One needless tick is cheaper than computing the next wakeup for every heartbeat.

    def tick_soon(self) -> None:
        """Schedule a full tick for the end of this event-loop iteration."""
        self._full_tick_s = -inf
        self._wakeup_s = -inf
        self._any_tick_soon()

    def tick_by(self, due_s: float) -> None:
        """Schedule a full tick or a short tick for no later than the monotonic time `due_s`."""
        if due_s <= time.monotonic():
            self._any_tick_soon()
        elif due_s < self._full_tick_s:
            self._full_tick_at(due_s)

    def _any_tick_soon(self) -> None:
        """Schedule a tick for the end of this event-loop iteration. `_run` decides which kind of tick it is."""
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_unless_paused)

    def _full_tick_at(self, due_s: float) -> None:
        """Set the time of the next full tick. A timer that is now too early is kept: most entries move this time."""
        self._full_tick_s = due_s
        if due_s < self._timer_s:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = due_s - time.monotonic()
            if delay_s <= 0:
                self._on_timer()
            else:
                self._timer_s = due_s
                self._timer = asyncio.get_running_loop().call_later(max(delay_s, TIMER_S), self._on_timer)

    def _on_timer(self) -> None:
        self._timer_s = inf
        if self._full_tick_s < time.monotonic() + TIMER_S:
            self.tick_soon()
        else:
            self._full_tick_at(self._full_tick_s)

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
        """Run the cheapest kind of tick that can do the pending work."""
        self._is_scheduled = False
        if self._is_stopped:
            return
        try:
            if self._lifecycle.response_tick():
                # The waiting requests still need a tick. Scheduling that tick, instead of running it now, lets the
                # event loop read further requests from the sockets first.
                self._any_tick_soon()
                return
            if self._try_short_tick():
                return
            self._hooks.before_full_tick()
            result = self._lifecycle.tick()
        except (StorageFailure, UnsupportedLevelError) as error:
            self._hooks.on_tick_failed(error)
            return
        process_due_s = self._hooks.after_full_tick(result)
        # Do not set the timer if the hook has requested another full tick with `tick_soon`. Setting the timer would
        # overwrite `_full_tick_s`, and the requested tick would then run as a short tick.
        if not self._is_scheduled:
            self._wakeup_s = min(self._lifecycle.next_wakeup(), process_due_s)
            self._full_tick_at(self._wakeup_s)

    def _try_short_tick(self) -> bool:
        """Run a short tick unless a full one is due. Return False if a full tick must run in this iteration."""
        begun_s = time.monotonic()
        if begun_s >= self._full_tick_s:
            return False
        due_s = self._lifecycle.short_tick()
        if due_s == -inf:
            return False  # the store may be damaged, and only a full tick handles that
        # If the short tick was slow, the full tick is left to a later iteration of the event loop, so that the sockets
        # are read first. Responses from peers may be waiting in the socket buffers. A full tick that ran before they
        # were read would conclude that those peers had stopped responding.
        ended_s = time.monotonic()
        was_slow = ended_s >= begun_s + self._tuning.defer_s
        if due_s <= ended_s and not was_slow:
            return False
        self._full_tick_at(min(due_s, self._wakeup_s))
        replica = self._lifecycle.replica
        if replica.engine.core.is_leader and replica.has_work:  # a sole voter can commit its new entry right away
            self._any_tick_soon()
        return True
