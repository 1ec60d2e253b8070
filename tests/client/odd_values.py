"""Seeded values that JSON has trouble with, for the tests of the adapters and the outbox."""

import math
from datetime import UTC, datetime
from random import Random
from zoneinfo import ZoneInfo

PLAIN = [None, True, 0, -1.5, 1e300, "", "Jörg\0", "base64:AAAA", '{"a": 1}', 2**53 + 1, 2**63 - 1, -(2**63), 2**64 - 1]
NOT_FINITE = [math.nan, math.inf, -math.inf]
NOT_JSON = [b"text", b"\xff", datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))]


def values(count=60, leaves=(*PLAIN, *NOT_FINITE, *NOT_JSON), seed=0):
    """Return each leaf, and then random lists and dictionaries of them. Compare them by `repr`, which NaN allows."""
    random = Random(seed)

    def value(depth):
        if not depth or random.random() < 0.3:
            return random.choice(leaves)
        items = [value(depth - 1) for _ in range(random.randrange(4))]
        return items if random.random() < 0.5 else {f"key {number}": item for number, item in enumerate(items)}

    return [*leaves, *(value(2) for _ in range(count - len(leaves)))]


def has_only(value, leaves):
    if isinstance(value, list | dict):
        return all(has_only(item, leaves) for item in (value.values() if isinstance(value, dict) else value))
    return any(value is leaf for leaf in leaves)
