"""The classification of responses."""

import pytest

from trimaran.api.push.responses import Kind, result_of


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
        *((each, 1000) for each in ("0", "0.0001", "Thu, 01 Jan 1970 00:00:00 GMT")),
        *((each, 0) for each in ("", "-1", "nan", "soon", "1 Jan 99999999999 0:0")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_takes_seconds_and_dates(text, pause_ms):
    results = [result_of(status, text, 100) for status in (429, 503, 413, 500, 502, 200)]
    expected = [(pause_ms, 0)] * 2 + [(0, pause_ms)] * 3 + [(0, 0)]
    assert [(each.pause_ms, each.delay_ms) for each in results] == expected


@pytest.mark.parametrize(("date", "pause_ms"), [("Thu, 01 Jan 1970 00:01:55 GMT", 5000), ("today", 20_000)])
def test_retry_after_measures_a_date_from_a_valid_date_header(date, pause_ms):
    assert result_of(429, "Thu, 01 Jan 1970 00:02:00 GMT", 100, date).pause_ms == pause_ms
