"""The rates that the limiter chooses for endpoints that respond at once, on a stepped clock."""

import itertools
import math

import pytest

from trimaran.api.push.rate_limiter import RateLimiter


class Client:
    """Sends as fast as its limiter allows, and at most 500 requests a second."""

    def __init__(self):
        self.limiter = RateLimiter()
        self.now_s = 0.0
        self.rates = [math.inf]
        """The limiter's rate after each change."""
        self.accepted = 0
        self.refused = 0

    def send(self, refuses, seconds):
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.now_s = max(self.now_s + 0.002, self.limiter.next_start_s)
            request = self.limiter.record_start(self.now_s)
            is_refused = refuses(self.now_s)
            self.limiter.record_end(request, self.now_s, is_refused=is_refused)
            if is_refused:
                self.refused += 1
            else:
                self.accepted += 1
            if self.limiter.rate_per_s != self.rates[-1]:
                self.rates.append(self.limiter.rate_per_s)


def quota(per_s):
    """An endpoint that accepts `per_s` requests in each second of the clock."""
    counters = {}
    return lambda now_s: next(counters.setdefault(int(now_s), itertools.count())) >= per_s


def pattern(text):
    """An endpoint that ignores the rate. It repeats `text`, in which "x" is a refusal."""
    responses = itertools.cycle(text)
    return lambda _: next(responses) == "x"


@pytest.fixture
def client():
    return Client()


@pytest.mark.parametrize("per_s", [7, 20, 150])
def test_limiter_uses_most_of_a_quota_with_few_refusals(client, per_s):
    endpoint = quota(per_s)
    client.send(endpoint, 10)
    client.accepted = 0
    client.refused = 0
    client.send(endpoint, 50)
    assert client.limiter.has_found_overload
    assert client.accepted > 0.85 * per_s * 50
    assert client.refused < 0.25 * client.accepted


def test_limiter_probes_below_the_accepted_rate_and_then_takes_that_rate(client):
    client.send(quota(20), 1.5)
    assert not client.limiter.has_found_overload
    client.send(pattern("."), 1.5)
    assert client.limiter.has_found_overload
    assert client.rates[:3] == pytest.approx([math.inf, 18, 20], rel=0.06)


def test_limiter_increases_by_growing_factors_and_then_lifts_the_limit(client):
    client.send(quota(20), 1.5)
    client.send(pattern("."), 9)
    factors = [after / before for before, after in itertools.pairwise(client.rates[2:])]
    assert factors == pytest.approx([1.1, 1.2, 1.4, 1.8, 2.6, math.inf])
    assert not client.limiter.has_found_overload


def test_limiter_follows_a_quota_that_shrinks(client):
    client.send(quota(100), 10)
    client.send(quota(30), 10)
    assert 20 < client.limiter.rate_per_s < 45


def test_limiter_never_goes_below_two_requests_a_second(client):
    client.send(quota(1), 60)
    assert min(client.rates) == 2


@pytest.mark.parametrize("text", ["x..", "xxxxxxxxx.", "x" * 20 + "." * 20, "x" * 90 + "." * 10])
def test_limiter_undoes_a_decrease_that_does_not_reduce_refusals(client, text):
    client.send(pattern(text), 30)
    assert len(client.rates) == 3, "one probe, after which the baseline explains the refusals"
    assert client.limiter.rate_per_s == math.inf


def test_limiter_lifts_a_limit_if_only_bad_messages_are_refused_later(client):
    client.send(quota(50), 10)
    client.send(pattern("x."), 20)
    assert client.limiter.rate_per_s == math.inf


def test_limiter_finds_a_quota_that_bad_messages_also_use(client):
    is_used_up = quota(60)
    is_bad = pattern("x..")
    client.send(lambda now_s: is_used_up(now_s) or is_bad(now_s), 4)
    assert client.rates[2] == pytest.approx(60, rel=0.1)


def test_limiter_finds_overload_that_an_old_baseline_hid(client):
    client.send(pattern("x."), 5)
    endpoint = quota(100)
    client.send(endpoint, 50)
    assert not client.limiter.has_found_overload
    client.send(endpoint, 15)
    assert client.limiter.has_found_overload


def test_limiter_ignores_rare_refusals_and_a_single_run_of_them(client):
    client.send(pattern("x" + "." * 9), 5)
    client.send(pattern("."), 5)
    client.send(pattern("x"), 3)
    client.send(pattern("."), 5)
    assert client.rates == [math.inf]


@pytest.mark.parametrize(("refusals", "interval_s"), [(4, 0), (5, 0.0025), (20, 0.01), (99, 0.015)])
def test_limiter_backs_off_linearly_during_a_run_of_refusals(refusals, interval_s):
    limiter = RateLimiter()
    for _ in range(refusals):
        limiter.record_end(limiter.record_start(0), 0, is_refused=True)
    assert limiter.interval_s == pytest.approx(interval_s)
    limiter.record_end(limiter.record_start(0), 0, is_refused=False)
    assert limiter.interval_s == 0


def test_limiter_does_not_wait_for_a_request_that_never_ends(client):
    endpoint = quota(20)
    client.send(endpoint, 0.5)
    client.limiter.record_start(client.now_s)
    client.send(endpoint, 5)
    assert client.limiter.has_found_overload


def test_limiter_ends_a_probe_that_meets_only_refusals(client):
    client.send(quota(20), 1.5)
    assert client.limiter.is_limiting
    client.send(pattern("x"), 2)
    assert not client.limiter.is_limiting
