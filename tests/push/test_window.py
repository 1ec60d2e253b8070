"""Responses, the window and the messages set aside, on a stepped clock."""

import math

import pytest

from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.api.push.set_aside import SetAside
from trimaran.api.push.window import Window
from trimaran.storage.records.push import Health

NO_CONNECTION = Result(Kind.UNREACHABLE, "cannot connect")


def record(window, status, message_id=1, now_s=0, retry_after="", is_repeat=False):
    result = result_of(status, retry_after, now_s) if status else NO_CONNECTION
    return window.record(result, message_id, now_s, is_repeat=is_repeat)


@pytest.fixture
def window():
    return Window(Health(), 0, 0, set())


def test_only_2xx_is_a_delivery():
    assert [each for each in range(1000) if result_of(each, "", 0).kind is Kind.DELIVERED] == list(range(200, 300))


@pytest.mark.parametrize(
    ("text", "pause_ms"),
    [
        *{"7": 7000, " 1.5 ": 1500, "3601": 3_600_000, "9" * 5000: 3_600_000}.items(),
        *(
            (each, 20_000)
            for each in (
                "Thu, 01 Jan 1970 00:02:00 GMT",
                "Thursday, 01-Jan-70 00:02:00 GMT",
                "Thu Jan  1 00:02:00 1970",
            )
        ),
        *(
            (each, 0)
            for each in ("", "0", "-1", "nan", "soon", "Thu, 01 Jan 1970 00:00:00 GMT", "1 Jan 99999999999 0:0")
        ),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_takes_seconds_and_dates(text, pause_ms):
    results = [result_of(status, text, 100) for status in (429, 503, 413, 500, 502, 200)]
    expected = [(pause_ms, 0)] * 2 + [(0, pause_ms)] * 3 + [(0, 0)]
    assert [(each.pause_ms, each.delay_ms) for each in results] == expected


@pytest.mark.parametrize(("status", "attempts"), [(None, 5), (429, 5), (502, 5), (503, 5), (500, 21), (404, 21)])
def test_outage_uses_few_attempts_and_is_probed_at_most_four_seconds_apart(window, status, attempts):
    used, times = sum(record(window, status, number) for number in range(200)), [0]
    while times[-1] < 600:
        times.append(window.next_request_s)
        window.start(times[-1])
        used += record(window, status, 200 + len(times), now_s=times[-1])
    gap_s = times[-1] - times[-2]
    assert (used, window.state(600), gap_s) == (attempts, "probing", pytest.approx(0.6 if status else 4, rel=0.01))
    record(window, 200, now_s=601)
    assert (window.state(601), window.reason, window.gap_s) == ("active", "", 0)
    assert window.allowed(602) > 1


@pytest.mark.parametrize(("status", "messages"), [(500, 4), (502, 1), (400, 100), (422, 100)])
def test_bad_messages_use_their_attempts_and_slow_no_other(window, status, messages):
    assert all(record(window, status, number % messages) for number in range(100))
    assert (window.state(0), window.allowed(0)) == ("failing", 500)


def test_message_is_set_aside_as_long_as_it_has_failed_but_never_brought_before_its_backoff():
    aside = SetAside()
    assert [aside.add(1, now_s, now_s, 5000, has_group=False) for now_s in (0, 100, 9999)] == [5000, 100_000, 3_600_000]
    assert aside.add(2, 0, 9999, 20_000, has_group=True) == 60_000
    aside.add(3, 0, 9999, 0, has_group=False)
    assert [aside.to_bring_forward(now_s, may_try=True) for now_s in (9999, 10_000, 10_004)] == [[], [3], [1]]
    assert aside.to_bring_forward(10_004, may_try=False) == []
    aside.remove(3, has_succeeded=True)
    assert [aside.to_bring_forward(now_s, may_try=False) for now_s in (10_004, 10_019)] == [[1], [1, 2]]
    aside.prune(10_019, 1)
    assert (1 in aside, 2 in aside) == (False, True)
    aside.prune(10_119, 1)
    assert not aside


@pytest.mark.parametrize("status", [None, 429, 503])
def test_one_message_detects_an_unavailable_endpoint(window, status):
    assert (sum(record(window, status) for _ in range(9)), window.state(0)) == (5, "probing")


def test_throttling_outlasts_other_responses_and_is_reported_if_it_never_ends(window):
    record(window, 200)
    assert not any(record(window, 429, number, retry_after="9") for number in range(150))
    assert window.state(0) == "throttled"
    record(window, 200)
    record(window, 429, retry_after="1")
    assert (window.next_request_s, window.state(9)) == (9, "active")
    for _ in range(5):
        record(window, 503, now_s=window.next_request_s, retry_after="9")
    assert window.state(50) == "failing"


def test_retry_after_pauses_a_new_target_only_until_a_request_succeeds(window):
    record(window, 429, retry_after="9")
    assert window.state(0) == "throttled"
    record(window, 200)
    assert not any(record(window, 429, number, retry_after="9") for number in range(50))
    assert (window.state(0), window.next_request_s) == ("active", 0)


def test_outage_that_meets_only_retries_keeps_their_attempts(window):
    record(window, 200)
    assert sum(record(window, 503, number, now_s=1, is_repeat=True) for number in range(40)) == 5
    assert window.allowed(1) > 1, "they may be bad messages, so new ones must not wait"


@pytest.mark.parametrize(("other", "paused_until_s"), [(429, 18), (200, 0)])
def test_retry_after_pauses_the_target_if_its_time_has_passed_without_a_success(window, other, paused_until_s):
    record(window, 200)
    for number in range(5):
        record(window, 429, number, retry_after="9")
    record(window, other, 5, now_s=8, retry_after="9")
    record(window, 429, 0, now_s=9, retry_after="9", is_repeat=True)
    assert window.paused_until_s == paused_until_s


@pytest.mark.parametrize(("retry_has_succeeded", "paused_until_s"), [(True, 18), (False, 0)])
def test_refused_retries_pause_the_target_only_if_such_retries_can_succeed(window, retry_has_succeeded, paused_until_s):
    record(window, 200, is_repeat=retry_has_succeeded)
    for now_s in (0, 9):
        record(window, 429, now_s=now_s, retry_after="9", is_repeat=True)
    assert window.paused_until_s == paused_until_s


def test_late_success_does_not_enable_a_target_that_is_gone(window):
    assert (record(window, 410), record(window, 500), record(window, 200)) == (False, False, True)
    assert (window.state(0), window.reason, window.next_request_s) == ("disabled", "HTTP 410 Gone", math.inf)


@pytest.mark.parametrize("state", ["active", "throttled", "failing", "probing", "disabled"])
def test_next_pusher_continues_from_the_stored_health(state):
    window = Window(Health(state, resume_ms=9000 * (state == "throttled")), 50, 4000, set())
    assert (window.state(50), window.next_request_s) == (state, {"throttled": 55, "disabled": math.inf}.get(state, 50))
