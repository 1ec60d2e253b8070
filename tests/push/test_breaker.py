"""Responses and the circuit breaker, on a stepped clock."""

import pytest

from trimaran.api.push.breaker import Breaker
from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.storage.records.push import Health

NO_CONNECTION = Result(Kind.UNREACHABLE, "cannot connect")


def record(breaker, status, message_id=1, now_s=0, retry_after="", is_probe=False, is_retry=False):
    result = result_of(status, retry_after, now_s) if status else NO_CONNECTION
    return breaker.record(result, message_id, now_s, is_probe=is_probe, is_retry=is_retry)


@pytest.fixture
def breaker():
    return Breaker(Health(), 0, 0)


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
    assert [result_of(status, text, 100).pause_ms for status in (429, 503, 500, 200)] == [pause_ms, pause_ms, 0, 0]


@pytest.mark.parametrize(("status", "attempts"), [(None, 5), (429, 5), (502, 5), (503, 5), (500, 15), (404, 15)])
def test_outage_is_probed_at_most_a_minute_apart(breaker, status, attempts):
    used, times = sum(record(breaker, status, number) for number in range(200)), [0]
    for number in range(200, 210):
        times.append(breaker.next_request_s)
        used += record(breaker, status, number, now_s=times[-1], is_probe=True)
    assert times == [0, 0.5, 1.5, 3.5, 7.5, 15.5, 31.5, 63.5, 123.5, 183.5, 243.5]
    assert (used, breaker.state(300), breaker.set_aside_ms(300)) == (attempts, "probing", 150_000)
    record(breaker, 200, now_s=300, is_probe=True)
    assert (breaker.state(300), breaker.reason, breaker.next_request_s, breaker.set_aside_ms(300)) == (
        "active",
        "",
        0,
        0,
    )


@pytest.mark.parametrize(("status", "messages"), [(500, 4), (502, 1), (400, 100), (422, 100)])
def test_bad_messages_use_their_attempts_and_slow_no_other(breaker, status, messages):
    assert all(record(breaker, status, number % messages) for number in range(100))
    assert (breaker.state(0), breaker.next_request_s) == ("failing", 0)


@pytest.mark.parametrize(("status", "expected"), [(500, [1, 2, 4, 8, 16, 32, 64, 124, 184]), (502, []), (503, [])])
def test_retries_of_bad_messages_neither_delay_the_next_probe_nor_use_attempts_quickly(breaker, status, expected):
    has_used_attempt = [record(breaker, status, number) for number in range(100)]
    charged = [
        now_s
        for now_s in range(1, 200)
        if record(breaker, status, now_s % 100, now_s, is_probe=True, is_retry=has_used_attempt[now_s % 100])
    ]
    assert (breaker.next_request_s, charged) == (0.5, expected)


@pytest.mark.parametrize("status", [None, 429, 503])
def test_one_message_detects_an_unavailable_endpoint(breaker, status):
    assert (sum(record(breaker, status) for _ in range(9)), breaker.state(0)) == (5, "probing")


def test_throttling_outlasts_other_responses_and_is_reported_if_it_never_ends(breaker):
    assert not any(record(breaker, 429, number, retry_after="9") for number in range(50))
    assert breaker.state(0) == "throttled"
    record(breaker, 200)
    record(breaker, 429, retry_after="1")
    assert (breaker.next_request_s, breaker.state(9)) == (9, "active")
    for _ in range(5):
        record(breaker, 503, now_s=breaker.next_request_s, retry_after="9")
    assert breaker.state(50) == "failing"


def test_late_success_does_not_enable_a_target_that_is_gone(breaker):
    assert (record(breaker, 410), record(breaker, 500), record(breaker, 200)) == (False, False, True)
    assert (breaker.state(0), breaker.reason, breaker.next_request_s) == ("disabled", "HTTP 410 Gone", None)


@pytest.mark.parametrize("state", ["active", "throttled", "failing", "probing", "disabled"])
def test_next_pusher_continues_from_the_stored_health(state):
    breaker = Breaker(Health(state, resume_ms=9000 * (state == "throttled")), 50, 4000)
    assert (breaker.state(50), breaker.next_request_s) == (state, {"throttled": 55, "disabled": None}.get(state, 50))
