"""Singular and plural forms for text that people read. This module is in the lowest layer, so any layer can use it."""


def counted(count: int, singular: str, plural: str = "") -> str:
    """Return a number with the words that follow it, as in `1 message is` or `2 messages are`.

    The default for `plural` is `singular` with an s.
    """
    return f"1 {singular}" if count == 1 else f"{count:,} {plural or singular + 's'}"
