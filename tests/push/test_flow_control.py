"""The states, pauses and used attempts of a target for sequences of responses, on a stepped clock."""

import math

import pytest

from trimaran.api.push.flow_control import FlowControl
from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.storage.records.push import Health

NO_CONNECTION = Result(Kind.UNREACHABLE, "cannot connect")


def record(flow, status, message_id=1, now_s=0, retry_after="", is_retry=False):
    result = result_of(status, retry_after, now_s) if status else NO_CONNECTION
    return flow.record_result(result, message_id, now_s, is_retry=is_retry)


@pytest.fixture
def flow():
    return FlowControl(Health(), 0, 0, set())


@pytest.mark.parametrize(("status", "attempts"), [(None, 5), (429, 5), (502, 5), (503, 5), (500, 21), (404, 21)])
def test_outage_uses_few_attempts_and_is_probed_at_most_four_seconds_apart(flow, status, attempts):
    used, times = sum(record(flow, status, number) for number in range(200)), [0]
    while times[-1] < 600:
        times.append(flow.next_start_s)
        flow.record_start(times[-1])
        used += record(flow, status, 200 + len(times), now_s=times[-1])
    gap_s = times[-1] - times[-2]
    assert (used, flow.state(600), gap_s) == (attempts, "probing", pytest.approx(0.6 if status else 4, rel=0.01))
    record(flow, 200, now_s=times[-1])
    assert (flow.state(times[-1]), flow.reason, flow.interval_s) == ("active", "", 0)
    assert flow.allowed(times[-1]) > 1


@pytest.mark.parametrize(("status", "messages"), [(500, 4), (502, 1), (400, 100), (422, 100)])
def test_bad_messages_use_their_attempts_and_slow_no_other(flow, status, messages):
    assert all(record(flow, status, number % messages) for number in range(100))
    assert (flow.state(0), flow.allowed(0)) == ("failing", 500)


@pytest.mark.parametrize("status", [None, 429, 503])
def test_one_message_detects_an_unavailable_endpoint(flow, status):
    assert (sum(record(flow, status) for _ in range(9)), flow.state(0)) == (5, "probing")


def test_throttling_outlasts_other_responses_and_is_reported_if_it_never_ends(flow):
    record(flow, 200)
    assert not any(record(flow, 429, number, retry_after="9") for number in range(150))
    assert flow.state(0) == "throttled"
    record(flow, 200)
    record(flow, 429, retry_after="1")
    assert (flow.next_start_s, flow.state(9)) == (9, "active")
    for _ in range(5):
        record(flow, 503, now_s=flow.next_start_s, retry_after="9")
    assert flow.state(50) == "failing"


def test_retry_after_pauses_a_new_target_only_until_a_request_succeeds(flow):
    record(flow, 429, retry_after="9")
    assert flow.state(0) == "throttled"
    record(flow, 200)
    assert not any(record(flow, 429, number, retry_after="9") for number in range(50))
    assert (flow.state(0), flow.next_start_s) == ("active", 0)


def test_outage_that_meets_only_retries_keeps_their_attempts(flow):
    record(flow, 200)
    assert sum(record(flow, 503, number, now_s=1, is_retry=True) for number in range(40)) == 5
    assert flow.allowed(1) > 1, "they may be bad messages, so new ones must not wait"


@pytest.mark.parametrize(("other", "paused_until_s"), [(429, 18), (200, 0)])
def test_retry_after_pauses_the_target_if_its_time_has_passed_without_a_success(flow, other, paused_until_s):
    record(flow, 200)
    for number in range(5):
        record(flow, 429, number, retry_after="9")
    record(flow, other, 5, now_s=8, retry_after="9")
    record(flow, 429, 0, now_s=9, retry_after="9", is_retry=True)
    assert flow.paused_until_s == paused_until_s


@pytest.mark.parametrize(("retry_has_succeeded", "paused_until_s"), [(True, 18), (False, 0)])
def test_refused_retries_pause_the_target_only_if_such_retries_can_succeed(flow, retry_has_succeeded, paused_until_s):
    record(flow, 200, is_retry=retry_has_succeeded)
    for now_s in (0, 9):
        record(flow, 429, now_s=now_s, retry_after="9", is_retry=True)
    assert flow.paused_until_s == paused_until_s


def test_late_success_does_not_enable_a_target_that_is_gone(flow):
    assert (record(flow, 410), record(flow, 500), record(flow, 200)) == (False, False, True)
    assert (flow.state(0), flow.reason, flow.next_start_s) == ("disabled", "HTTP 410 Gone", math.inf)


@pytest.mark.parametrize("state", ["active", "throttled", "failing", "probing", "disabled"])
def test_next_pusher_continues_from_the_stored_health(state):
    flow = FlowControl(Health(state, resume_ms=9000 * (state == "throttled")), 50, 4000, set())
    assert (flow.state(50), flow.next_start_s) == (state, {"throttled": 55, "disabled": math.inf}.get(state, 50))


@pytest.mark.parametrize(("failures", "is_slowed"), [(99, False), (100, True)])
def test_run_of_failures_slows_a_working_endpoint_only_from_the_hundredth(flow, failures, is_slowed):
    record(flow, 200)
    for number in range(failures):
        record(flow, 500, number)
    assert (flow.state(0), flow.allowed(0) == 0) == ("probing", is_slowed)


@pytest.mark.parametrize(("now_s", "is_slowed"), [(59, True), (61, False)])
def test_long_run_of_failures_is_remembered_for_a_minute(flow, now_s, is_slowed):
    for number in range(100):
        record(flow, 500, number)
    record(flow, 200)
    for number in range(5):
        record(flow, 500, number, now_s)
    assert (flow.allowed(now_s) == 0) == is_slowed


@pytest.mark.parametrize(("now_s", "interval_s"), [(59, 0), (61, 0.1)])
def test_outage_that_meets_only_retries_slows_them_after_a_minute(flow, now_s, interval_s):
    record(flow, 200)
    for number in range(5):
        record(flow, 500, number, is_retry=True)
    record(flow, 500, now_s=now_s, is_retry=True)
    assert flow.interval_s == interval_s


def test_blocked_request_begins_an_outage_at_once_and_uses_no_attempt(flow):
    record(flow, 200)
    assert not flow.record_result(Result(Kind.BLOCKED, "not allowed"), 1, 0, is_retry=False)
    assert (flow.state(0), flow.allowed(0), flow.allowed(1)) == ("probing", 0, 1)


def test_failed_retries_do_not_open_the_breaker_of_a_new_target(flow):
    for number in range(20):
        record(flow, 500, number, is_retry=True)
    assert (flow.state(0), flow.interval_s) == ("probing", 0)
