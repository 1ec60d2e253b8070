"""Wording for text that people read. This module is in the lowest layer, so any layer can use it."""


def counted(count: int, singular: str, plural: str = "") -> str:
    """Return a number with the words that follow it, as in `1 message is` or `2 messages are`.

    The default for `plural` is `singular` with an s.
    """
    return f"1 {singular}" if count == 1 else f"{count:,} {plural or singular + 's'}"


def in_large_unit(seconds: float) -> tuple[float, str]:
    """Return a duration in the largest unit of which it has at least two, as in `(2.5, "hours")`."""
    units = (("days", 86_400), ("hours", 3600), ("minutes", 60))
    return next(((seconds / size, unit) for unit, size in units if seconds >= 2 * size), (seconds, "s"))
