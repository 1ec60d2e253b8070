"""Derives name patterns for a split, so that operators need not write them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable

READABLE_MAX = 20
"""With more patterns than this, prefixes may also end in the middle of a word, which usually needs far fewer."""
SEPARATORS = "-_."


def patterns_for(leaving: Iterable[str], staying: Iterable[str]) -> tuple[str, ...]:
    """Return patterns that match all of `leaving` and none of `staying`.

    They are as wide as possible, so that a name which is created later tends to join those that it resembles.
    """
    names, others = sorted(leaving), sorted(staying)
    by_words = _cover(names, others, lambda name, length: name[length - 1] in SEPARATORS or length == len(name))
    return by_words if len(by_words) <= READABLE_MAX else _cover(names, others, lambda name, length: True)


def _cover(names: list[str], others: list[str], may_end: Callable[[str, int], bool]) -> tuple[str, ...]:
    def is_free(prefix: str) -> bool:
        position = bisect_left(others, prefix)
        return position == len(others) or not others[position].startswith(prefix)

    patterns: list[str] = []
    for name in names:
        if patterns and patterns[-1].endswith("*") and name.startswith(patterns[-1][:-1]):
            continue
        prefixes = (name[:length] for length in range(1, len(name) + 1) if may_end(name, length))
        prefix = next(filter(is_free, prefixes), None)
        patterns.append(name if prefix is None else f"{prefix}*")
    return tuple(patterns)
