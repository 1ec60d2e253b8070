"""Reads the header Retry-After, for the pusher and for `RetryLater`.

`clients/typescript/src/times.ts` has the same rule.
"""

import re
from datetime import UTC
lazy from email.utils import parsedate_to_datetime

ELAPSED_WAIT_S = 1.0
"""The wait for a Retry-After of zero or in the past. A limiter that rounds down sends zero in its last second."""


def retry_after_s(header: str, now_s: float, date: str = "") -> float | None:
    """Return the wait that the header asks for, in seconds or as a date. Returns None if the header is invalid.

    `now_s` is the Unix time. `date` is the response's header Date, which replaces it: the sender has computed the
    time with its own clock.
    """
    header = header.strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", header):
        wait_s = float(header)
    elif (at_s := _unix_time(header)) is not None:
        sent_s = _unix_time(date)
        wait_s = at_s - (now_s if sent_s is None else sent_s)
    else:
        return None
    return wait_s if wait_s >= 0.001 else ELAPSED_WAIT_S


def _unix_time(http_date: str) -> float | None:
    try:
        at = parsedate_to_datetime(http_date)
        return at.replace(tzinfo=at.tzinfo or UTC).timestamp()
    except ValueError, OverflowError:
        return None
