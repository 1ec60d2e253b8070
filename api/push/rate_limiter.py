"""The adaptive rate limiter of one push target: it finds the rate that an overloaded endpoint accepts.

The limiter works like the congestion control of TCP, with a refusal (429 or 503) in the place of a lost packet. It
counts requests in samples of about a second (`rate_samples.py`). After a sample that shows overload, it decreases the
rate to what the endpoint has accepted. After any other sample, it increases the rate by a growing factor.

An endpoint may also refuse certain messages at any rate, for example those of one customer. A lower rate would then
only delay the others. So the limiter checks a decrease with a *rate probe*: one sample at a rate so low that the
endpoint should not be overloaded. If the accepted share does not rise, the messages cause the refusals, and that share
becomes the *baseline*. From then on, only a share below the baseline shows overload.

| Mode       | The sample shows                | Next mode  | Next rate                     |
|------------|---------------------------------|------------|-------------------------------|
| unlimited  | overload                        | rate probe | just below the accepted rate  |
| rate probe | a higher accepted share         | limited    | accepted rate / that share    |
| rate probe | no higher accepted share        | as before  | as before the probe           |
| limited    | overload                        | limited    | accepted rate / baseline      |
| limited    | overload right after a decrease | rate probe | just below the accepted rate  |
| limited    | no overload                     | limited    | times the next of `INCREASES` |
| limited    | no overload, after `INCREASES`  | unlimited  |                               |

A used-up quota can refuse a whole backlog before a sample ends. So, while the rate is unlimited, consecutive refusals
also cause a short linear backoff.

The limiter reads no clock. Its callers pass the time, in monotonic seconds.
"""

from __future__ import annotations

import math

import msgspec

from trimaran.api.push.rate_samples import PendingRequests, Request, Sample
from trimaran.storage.limits import PUSH_CONCURRENCY_MAX

RATE_PER_S_MIN = 2.0
"""The lowest rate. It keeps a wrong decrease from stalling the target."""
INCREASES = (1.1, 1.2, 1.4, 1.8, 2.6)
"""The factors by which consecutive samples without overload raise the rate.

The first ones are small, so that a limit that still exists refuses few requests. The later ones are large, so that a
limit that has been lifted stops slowing the target within seconds.
"""
BURST_S = 0.02
"""Starts that were missed within this time may be made up for at once. A fast target then needs fewer receives."""

SAMPLE_S = 1.0
"""The least duration of a full sample. Many quotas are renewed each second, and a sample must see a whole period."""
SAMPLE_ACCEPTED = 10
"""The least number of accepted requests in a full sample. It keeps chance from deciding at low rates."""
SEVERE_OVERLOAD = 0.4
"""A sample ends early if its accepted share is below this fraction of the baseline. That saves many refusals."""
MANY_REFUSALS = 30
"""The least number of refusals in a sample that ends early, or starts a probe without a limit. Fewer may be chance."""
EARLY_SIZES = ((3, MANY_REFUSALS), (2, 2 * MANY_REFUSALS))
"""The least numbers of (accepted, refused) requests in a sample that ends early. Either pair suffices.

Three accepted requests give a usable rate, and two only a rough one. The second pair is for a slow endpoint, which
could refuse a whole backlog before it accepts a third request.
"""
QUOTA_RUN = 6
"""The number of consecutive accepted requests that suggests a quota, if most of a sample is refused."""
IDLE_S = 1.0
"""A longer time between two requests is idle time. Samples leave it out, because it would lower the accepted rate."""

UNLIMITED_TOLERANCE = 0.8
"""Without a limit, an accepted share below this fraction of the baseline shows overload.

The margin keeps occasional refusals from slowing the target.
"""
LIMITED_TOLERANCE = 0.95
"""With a limit, an accepted share below this fraction of the baseline shows overload.

The margin is small, because refusals near a known limit most likely come from that limit.
"""
NOISE_DEVIATIONS = 2.0
"""A further margin for both tolerances, in standard deviations of the accepted share.

It keeps a sample that happens to contain many bad messages from looking like overload.
"""

PROBE_RATE_RATIO = 0.95
"""The rate of a probe as a fraction of the accepted rate. The margin keeps overload out of the baseline."""
PROBE_WAIT_S = 1.0
"""How long a rate probe ignores refusals before its first accepted request. A used-up quota refuses at any rate."""
PROBE_GAIN = 0.2
"""The least rise of the accepted share that confirms overload. A smaller rise may be chance."""
BASELINE_LIFETIME_S = 60.0
"""How long a baseline is used. An outdated one would hide overload after the bad messages have gone."""

BACKOFF_AFTER_REFUSALS = 5
"""The number of consecutive refusals at which the backoff begins. It keeps a few bad messages from causing one."""
BACKOFF_STEP_S = 0.0005
"""The backoff that each consecutive refusal adds. It keeps a used-up quota from refusing the whole backlog."""
BACKOFF_S_MAX = 0.015
"""The longest backoff. It keeps a run of bad messages from holding up the good ones behind it."""


class _Probe(msgspec.Struct):
    """A rate probe in progress."""

    trigger: Sample
    """The sample whose overload the probe checks."""
    previous_rate_per_s: float
    began_s: float


class RateLimiter:
    """Spaces out the starts of requests."""

    def __init__(self) -> None:
        self.rate_per_s = math.inf
        self.next_start_s = -math.inf
        """The earliest time at which the limiter lets a request start."""
        self._probe: _Probe | None = None
        self._baseline = 1.0
        """The share of the requests that the endpoint accepts when it is not overloaded."""
        self._baseline_expires_s = math.inf
        self._increases = 0
        """The index of the next factor in `INCREASES`."""
        self._has_just_decreased = False
        """Whether the last sample had refusals and led to a lower rate. Further overload then starts a rate probe."""
        self._sample = Sample()
        self._pending = PendingRequests()
        self._last_start_s = -math.inf
        self._consecutive_refusals = 0
        """The number of first attempts that were refused since the last accepted request."""
        self._backoff_s = 0.0

    @property
    def is_limiting(self) -> bool:
        """Whether the rate is limited, if only for a rate probe."""
        return self.rate_per_s < math.inf

    @property
    def has_found_overload(self) -> bool:
        """Whether the rate is limited because a rate probe has confirmed overload."""
        return self.is_limiting if self._probe is None else self._probe.previous_rate_per_s < math.inf

    @property
    def interval_s(self) -> float:
        """The time that the limiter demands between two starts; 0 if it demands none."""
        return 1 / self.rate_per_s if self.is_limiting else self._backoff_s

    def allowed(self, now_s: float) -> int:
        """Return the number of requests that may start now."""
        if now_s < self.next_start_s:
            return 0
        if not self.interval_s:
            return PUSH_CONCURRENCY_MAX
        missed_s = min(now_s - self.next_start_s, BURST_S)
        return 1 + int(missed_s / self.interval_s)

    def record_start(self, now_s: float, *, is_sampled: bool = True) -> Request:
        """Record the start of a request, and adjust the rate to the earlier ones. Then call `record_end`."""
        while (decided := self._pending.pop_decided(now_s)) is not None:
            self._count(decided, now_s)

        request = Request(now_s, interval_s=now_s - self._last_start_s)
        if request.interval_s > IDLE_S:
            request.interval_s = self.interval_s
            if not self.is_limiting:
                self.discard_sample()
        if is_sampled:
            self._pending.append(request)
        self._last_start_s = now_s
        self.next_start_s = max(self.next_start_s, now_s - BURST_S) + self.interval_s
        return request

    def record_end(self, request: Request, now_s: float, *, is_refused: bool, is_retry: bool = False) -> None:
        """Record the end of a request that `record_start` has returned."""
        request.has_ended = True
        request.is_refused = is_refused
        self._backoff_s = 0.0
        if not is_refused:
            self._consecutive_refusals = 0
            return
        self._pending.record_refusal(now_s - request.started_s)
        if is_retry:
            return
        self._consecutive_refusals += 1
        if self._consecutive_refusals >= BACKOFF_AFTER_REFUSALS:
            # A low baseline means many bad messages. Runs of refusals are then normal, so the backoff is shorter.
            self._backoff_s = self._baseline * min(self._consecutive_refusals * BACKOFF_STEP_S, BACKOFF_S_MAX)

    def discard_sample(self) -> None:
        """Begin a new sample with the next request."""
        self._sample = Sample()
        self._pending.clear()

    # --- one method for each mode -------------------------------------------------------------------------------------

    def _count(self, request: Request, now_s: float) -> None:
        if now_s > self._baseline_expires_s:
            self._baseline = 1.0
        if self._probe is not None:
            self._count_in_probe(self._probe, request, now_s)
        elif self.is_limiting:
            self._count_while_limited(request, now_s)
        else:
            self._count_while_unlimited(request, now_s)

    def _count_while_unlimited(self, request: Request, now_s: float) -> None:
        # A sample that starts a probe reaches from one run of refusals to the beginning of a later run. It thus covers
        # whole periods of a quota. A single run of refusals, as during a restart of the endpoint, starts no probe.
        sample = self._sample
        if not sample.size:
            if not request.is_refused:
                return
            # Requests that started before this refusal arrived may have used the endpoint's allowance for bursts.
            self._pending.clear()
            # A longer interval than the backoff is a pause before the sample. It must not lower the accepted rate.
            request.interval_s = min(request.interval_s, BACKOFF_S_MAX)
        begins_run = request.is_refused and not sample.ends_with_refusal
        sample.add(request)
        if not self._is_complete(sample):
            return
        if not self._shows_overload(sample, UNLIMITED_TOLERANCE):
            self.discard_sample()
        elif begins_run and sample.refused >= MANY_REFUSALS:
            # Requests that start together reach the endpoint in any order. Count the rest of them, because the endpoint
            # may have accepted some that started after the refused one.
            while (later := self._pending.pop_decided(now_s)) is not None:
                sample.add(later)
            self._begin_probe(sample, now_s)

    def _count_in_probe(self, probe: _Probe, request: Request, now_s: float) -> None:
        sample = self._sample
        trigger = probe.trigger
        if not sample.size and request.is_refused and now_s < probe.began_s + PROBE_WAIT_S:
            return
        sample.add(request)
        if sample.size >= SAMPLE_ACCEPTED and sample.accepted_share < trigger.accepted_share + PROBE_GAIN:
            # The messages cause the refusals, so both samples measure the baseline. Near a known limit, the trigger may
            # also contain overload, which must not lower the baseline.
            baseline = (sample.accepted + trigger.accepted) / (sample.size + trigger.size)
            if self.has_found_overload:
                baseline = max(baseline, sample.accepted_share)
            self._end_probe(baseline, probe.previous_rate_per_s, now_s)
        elif sample.accepted > max(SAMPLE_ACCEPTED, trigger.accepted):
            # A probe needs more accepted requests than its trigger had, so it cannot fit between two runs of bad ones.
            self._increases = 0
            # This probe's own refusals may come from bad messages, or from a rate that is still too high. So they do
            # not lower the baseline. If they continue in the next sample, a second probe finds their cause.
            self._has_just_decreased = sample.refused > 0
            baseline = max(self._baseline, sample.accepted_share)
            self._end_probe(baseline, trigger.accepted_per_s / sample.accepted_share, now_s)

    def _count_while_limited(self, request: Request, now_s: float) -> None:
        sample = self._sample
        sample.add(request)
        if not self._is_complete(sample):
            return
        if not self._shows_overload(sample, LIMITED_TOLERANCE):
            self._increase()
        elif self._has_just_decreased:
            self._begin_probe(sample, now_s)
        else:
            self._decrease(sample)

    # --- judging a sample ---------------------------------------------------------------------------------------------

    def _is_complete(self, sample: Sample) -> bool:
        if sample.accepted >= SAMPLE_ACCEPTED and sample.duration_s >= SAMPLE_S:
            return True
        if sample.accepted_share >= SEVERE_OVERLOAD * self._baseline:
            return False
        return any(sample.accepted >= accepted and sample.refused >= refused for accepted, refused in EARLY_SIZES)

    def _shows_overload(self, sample: Sample, tolerance: float) -> bool:
        standard_deviation = math.sqrt(self._baseline * (1 - self._baseline) / sample.size)
        return sample.accepted_share < tolerance * self._baseline - NOISE_DEVIATIONS * standard_deviation

    # --- changing the rate --------------------------------------------------------------------------------------------

    def _increase(self) -> None:
        factor = INCREASES[self._increases] if self._increases < len(INCREASES) else math.inf
        self._increases += 1
        self._has_just_decreased = False
        self._set_rate(factor * self.rate_per_s)

    def _decrease(self, sample: Sample) -> None:
        self._increases = 0
        self._has_just_decreased = True
        # Bad messages also use up the endpoint's limit, so the limit is higher than the accepted rate.
        self._set_rate(sample.accepted_per_s / self._baseline)

    def _begin_probe(self, trigger: Sample, now_s: float) -> None:
        self._probe = _Probe(trigger, self.rate_per_s, now_s)
        self._set_rate(_probe_rate_per_s(trigger))

    def _end_probe(self, baseline: float, rate_per_s: float, now_s: float) -> None:
        self._probe = None
        self._baseline = baseline
        self._baseline_expires_s = now_s + BASELINE_LIFETIME_S
        self._set_rate(rate_per_s)

    def _set_rate(self, rate_per_s: float) -> None:
        self.rate_per_s = max(rate_per_s, RATE_PER_S_MIN)
        self.discard_sample()


def _probe_rate_per_s(trigger: Sample) -> float:
    """Return a rate at which the endpoint is not overloaded, given a sample that shows overload."""
    # A sample with n accepted requests may span only n - 1 of the intervals between them. Assume the lower rate.
    rate_per_s = trigger.accepted_per_s * (trigger.accepted - 1) / trigger.accepted
    # A quota per second accepts its requests in one run. If the sample covers only a part of that second, its accepted
    # rate is far too high. The length of the run is then the quota.
    if trigger.accepted_share < SEVERE_OVERLOAD and trigger.longest_accepted_run >= QUOTA_RUN:
        rate_per_s = min(rate_per_s, trigger.longest_accepted_run)
    return PROBE_RATE_RATIO * rate_per_s
