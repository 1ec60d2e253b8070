"""Wording for text that people read. This module is in the lowest layer, so any layer can use it."""

_UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s"))


def counted(count: int, singular: str, plural: str = "") -> str:
    """Return a number with the words that follow it, as in `1 message is` or `2 messages are`.

    The default for `plural` is `singular` with an s.
    """
    return f"1 {singular}" if count == 1 else f"{count:,} {plural or singular + 's'}"


def in_large_unit(seconds: float) -> tuple[float, str]:
    """Return a duration in the largest unit of which it has at least two, as in `(2.5, "hours")`."""
    units = (("days", 86_400), ("hours", 3600), ("minutes", 60))
    return next(((seconds / size, unit) for unit, size in units if seconds >= 2 * size), (seconds, "s"))


def span(milliseconds: float) -> str:
    """Format a duration with at most its two largest units: 3 d 4 h, 12 min, 40 s."""
    left = abs(round(milliseconds))
    parts = []
    if left < 1000:
        return f"{left} ms" if left else "0"
    for size, unit in _UNITS:
        count, left = divmod(left, size)
        if count:
            parts.append(f"{count} {unit}")
        if count >= 10 or len(parts) == 2:
            break
        if parts and not count:
            break
    return " ".join(parts)
