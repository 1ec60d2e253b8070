"""The circuit breaker of one push target: it spaces requests out while the endpoint is down.

`TRANSITIONS` lists every change of state. `outage_detector.py` decides which event a failure is.

The breaker differs from the usual one in two ways:

- A run of bad messages fails just like an endpoint that is down. The state `SUSPECT` covers the time until the two can
  be told apart.
- A request may run for half an hour, so a half-open breaker does not wait for the result of its probe. It sends more
  probes, at shorter and shorter intervals.

The breaker reads no clock. Its callers pass the time, in monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import MutableSet
from enum import Enum, auto

BACKOFF_S_MIN = 0.1
"""The shortest time between two probes. It keeps a backlog from flooding an endpoint that is restarting."""
BACKOFF_S_MAX = 4.0
"""The longest backoff. It bounds the time for which the recovery of an endpoint goes unnoticed."""
RESPONDING_BACKOFF_RATIO = 1 / 1000
"""The backoff as a fraction of the outage's duration, if the endpoint responds with errors.

The errors may still come from a long run of bad messages. The good messages behind that run wait for one backoff per
bad message, so this backoff grows slowly.
"""
NODE_PROBES_PER_S_MAX = 100
"""The limit on the probes of all of a node's targets together. It keeps many dead endpoints from loading the node."""


class State(Enum):
    """The state of a circuit breaker. `SUSPECT`, `OPEN` and `HALF_OPEN` together are an *outage*."""

    CLOSED = auto()
    """The endpoint works. The breaker delays no request."""
    SUSPECT = auto()
    """All requests fail, but the messages may be the cause. The breaker still delays no request."""
    OPEN = auto()
    """The endpoint is down. No request starts until the backoff has passed."""
    HALF_OPEN = auto()
    """A probe has started, and no request has failed since. A probe is an ordinary request for the next message."""
    DISABLED = auto()
    """The endpoint is gone. No request starts. Resuming the target replaces its breaker."""


class Event(Enum):
    """An input of a circuit breaker."""

    START = auto()
    """A request has started."""
    SUCCESS = auto()
    """The endpoint has accepted a message."""
    FAILURE = auto()
    """A request has failed, but too few have failed in a row to suggest an outage."""
    FAILURE_STREAK = auto()
    """A request has failed, as have several before it. Either the messages or the endpoint may be the cause."""
    ENDPOINT_DOWN = auto()
    """A request has failed, as have several before it, and the endpoint is the likely cause."""
    GONE = auto()
    """The endpoint has responded with 410."""


TRANSITIONS: dict[tuple[State, Event], State] = {
    (State.CLOSED, Event.FAILURE_STREAK): State.SUSPECT,
    (State.CLOSED, Event.ENDPOINT_DOWN): State.OPEN,
    (State.CLOSED, Event.GONE): State.DISABLED,
    (State.SUSPECT, Event.SUCCESS): State.CLOSED,
    (State.SUSPECT, Event.ENDPOINT_DOWN): State.OPEN,
    (State.SUSPECT, Event.GONE): State.DISABLED,
    (State.OPEN, Event.START): State.HALF_OPEN,
    (State.OPEN, Event.SUCCESS): State.CLOSED,
    (State.OPEN, Event.GONE): State.DISABLED,
    (State.HALF_OPEN, Event.SUCCESS): State.CLOSED,
    (State.HALF_OPEN, Event.FAILURE): State.OPEN,
    (State.HALF_OPEN, Event.FAILURE_STREAK): State.OPEN,
    (State.HALF_OPEN, Event.ENDPOINT_DOWN): State.OPEN,
    (State.HALF_OPEN, Event.GONE): State.DISABLED,
}
"""The next state for a state and an event. Any other event leaves the state as it is."""

_OUTAGE_STATES = (State.SUSPECT, State.OPEN, State.HALF_OPEN)


class CircuitBreaker:
    """Holds the state, and the time at which the next probe may start."""

    def __init__(self, state: State, now_s: float, outages: MutableSet[CircuitBreaker]) -> None:
        """`outages` is shared by all breakers of a node. Each breaker is a member while it is in an outage."""
        self.state = State.CLOSED
        self._outages = outages
        self._outage_began_s = now_s
        self._probe_interval_s = BACKOFF_S_MIN
        self._backoff_end_s = now_s
        self._next_probe_s = now_s
        self._enter(state, now_s)

    @property
    def is_in_outage(self) -> bool:
        """Whether all requests fail, whatever the cause."""
        return self.state in _OUTAGE_STATES

    @property
    def is_tripped(self) -> bool:
        """Whether the breaker lets only probes through."""
        return self.state in (State.OPEN, State.HALF_OPEN)

    @property
    def interval_s(self) -> float:
        """The time that the breaker demands between two requests; 0 if it demands none."""
        return self._probe_interval_s if self.is_tripped else 0.0

    @property
    def next_start_s(self) -> float:
        """The earliest time at which the breaker lets a request start."""
        if self.state is State.DISABLED:
            return math.inf
        return self._next_probe_s if self.is_tripped else -math.inf

    def outage_s(self, now_s: float) -> float:
        """Return how long the current outage has lasted; 0 if there is none."""
        return now_s - self._outage_began_s if self.is_in_outage else 0.0

    def record_start(self, now_s: float) -> None:
        """Record the start of a request. Each probe halves the interval between the later ones."""
        self._handle(Event.START, now_s)
        if self.state is State.HALF_OPEN:
            self._next_probe_s = max(self._next_probe_s, now_s) + self._probe_interval_s
            self._probe_interval_s = max(self._probe_interval_s / 2, BACKOFF_S_MIN)

    def record_result(self, event: Event, now_s: float, *, is_retry: bool = False, is_reachable: bool = True) -> None:
        """Record the end of a request. If it leaves the breaker open, the backoff begins again.

        A failed retry is the exception, and begins no backoff. Its message has a delay of its own, and a few bad
        messages would otherwise use up all probes.
        """
        self._handle(event, now_s)
        if self.state is State.OPEN:
            self._probe_interval_s = self._backoff_s(now_s, is_reachable=is_reachable)
            if not is_retry:
                self._backoff_end_s = now_s + self._probe_interval_s
            self._next_probe_s = self._backoff_end_s

    def _backoff_s(self, now_s: float, *, is_reachable: bool) -> float:
        # For an unreachable endpoint, the backoff equals the outage's duration, so it doubles with each probe.
        backoff_s = self.outage_s(now_s)
        if is_reachable:
            backoff_s *= RESPONDING_BACKOFF_RATIO
        backoff_s = min(max(backoff_s, BACKOFF_S_MIN), BACKOFF_S_MAX)
        return max(backoff_s, len(self._outages) / NODE_PROBES_PER_S_MAX)

    def _handle(self, event: Event, now_s: float) -> None:
        if (state := TRANSITIONS.get((self.state, event))) is not None:
            self._enter(state, now_s)

    def _enter(self, state: State, now_s: float) -> None:
        if state not in _OUTAGE_STATES:
            self._outages.discard(self)
        elif not self.is_in_outage:
            self._outages.add(self)
            self._outage_began_s = now_s
            self._backoff_end_s = now_s
        self.state = state
