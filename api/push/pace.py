"""The rate of requests to an endpoint that refuses some of them with 429 or 503.

The cause is either overload or the messages themselves, and only a *trial* can tell: one round of requests at the rate
that the endpoint has accepted. The lower rate stays only if the accepted share rises. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from bisect import bisect, insort

GAP_S = (0.0005, 0.5)
"""The shortest and the longest gap between two starts."""
ROUND_STARTS = (10, 160)
"""The least size of a round. It doubles after each failed trial, so that chance causes ever fewer."""
ROUND_S = 1.0
"""Up to this duration, a round at a lowered rate is larger if few requests are usually accepted."""
ACCEPTED_MIN = 3
TOLERANCE = 0.8
"""A trial begins when the accepted share is below this part of the usual one."""
MARGIN = 1.2
"""A trial is this much slower than the accepted rate."""
SPEED_UP = 1.1
"""After any other round the rate rises by this factor, then by its square, and so on."""


class Pace:
    """Judges requests in rounds. One that outlasts the refusals counts as accepted, so a long one delays nothing."""

    def __init__(self) -> None:
        self.gap_s = 0.0
        self.usual_share = self._speed_up = 1.0
        self._size = ROUND_STARTS[0]
        self._trial: tuple[float, float, float] | None = None
        """The gap and the accepted share before the current trial, and the share that it must reach."""
        self._usual_until_s = math.inf
        """A failed trial is repeated after as many times its duration as a round has requests."""
        self._last_start_s = self._refusal_s = 0.0
        """The latter is the duration of recent refusals."""
        self.restart_round()

    def restart_round(self) -> None:
        """Forget the requests so far."""
        self._starts: list[float] = []
        self._refused: list[float] = []
        self._busy_s = 0.0
        self._responses = 0

    def record(self, started_s: float, now_s: float, *, is_refused: bool) -> None:
        """Record the end of a request. At the full rate, a refusal begins a round."""
        if is_refused:
            self._refusal_s = max(now_s - started_s, 0.95 * self._refusal_s)
            self._starts = self._starts or [started_s := now_s]
        if not self._starts or started_s < self._starts[0]:
            return
        self._responses += not is_refused
        if is_refused:
            insort(self._refused, started_s)

    def start(self, now_s: float, *, is_judged: bool) -> None:
        """Record the start of a request."""
        if is_judged and self._starts:
            self._busy_s += min(now_s - self._last_start_s, GAP_S[1])
            self._end_round_if_complete(now_s)
        if is_judged and (self._starts or self.gap_s):
            self._starts.append(now_s)
        self._last_start_s = now_s

    def _end_round_if_complete(self, now_s: float) -> None:
        count = bisect(self._starts, known_s := now_s - 1.5 * self._refusal_s)
        accepted = count - bisect(self._refused, known_s)
        usual = self.usual_share
        is_usual = accepted >= TOLERANCE * usual * count - math.sqrt(count * usual * (1 - usual))
        # A bad round ends only when the refusals recur, so that a single run of them causes no trial.
        recurs = min(accepted, self._responses) >= ACCEPTED_MIN and self._refused[-1:] >= [self._starts[count - 1]]
        size = 2.0 * self._size
        if self.gap_s:
            size = ROUND_STARTS[0] / (usual if self._busy_s < ROUND_S else 1) * (1 if self._trial or is_usual else 2)
        if count >= size and (self._trial or is_usual or recurs):
            self._judge(accepted / count, max(self._busy_s / len(self._starts), 1e-6), now_s, is_usual=is_usual)
            self.restart_round()
        elif len(self._starts) > 100 * ROUND_STARTS[1]:
            self.restart_round()

    def _judge(self, share: float, interval_s: float, now_s: float, *, is_usual: bool) -> None:
        trial, self._trial = self._trial, None
        if trial and share < trial[2]:
            self.gap_s = trial[0]
            self.usual_share = max(share, trial[1])
            self._size = min(2 * self._size, ROUND_STARTS[1])
            self._usual_until_s = now_s + self._size * self._busy_s
        elif is_usual:
            self.usual_share += max(0, share - self.usual_share) / 4
            if now_s > self._usual_until_s or (trial and share > self.usual_share):
                self.usual_share = 1.0
            self._speed_up = SPEED_UP * (self._speed_up if self.gap_s and share >= self.usual_share else 1)
            self.gap_s = self.gap_s / self._speed_up if self.gap_s > max(GAP_S[0], interval_s / 8) else 0.0
        elif not trial and interval_s < TOLERANCE * GAP_S[1]:
            gap_s = min(MARGIN * interval_s * self.usual_share / share, GAP_S[1])
            self._trial = (self.gap_s, share, share * math.sqrt(gap_s / MARGIN / interval_s))
            self._speed_up = SPEED_UP
            self.gap_s = gap_s
