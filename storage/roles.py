"""Roles of access keys, and the patterns that say for which names a key, a quota or a list is."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable, Sequence
from functools import lru_cache

from trimaran.storage.limits import ACCESS_KEY_ID_MAX, ACCESS_KEYS_MAX, ACCESS_PATTERN_STARS_MAX

ADMIN = "admin"
READ_ONLY_ROLES = ("monitor", "viewer")
"""These exist from level 8 on."""
ROLES = (*READ_ONLY_ROLES, "producer", "consumer", "manager", ADMIN)
"""Roles from the least to the most: a manager may all that producers and consumers may, an admin all."""
ALL_QUEUES = "*"
PATTERN = re.compile(r"[A-Za-z0-9_.*-]{1,100}", re.ASCII)
"""Form of a pattern: a queue's name, with stars."""
KEY_ID = re.compile(rf"[A-Z0-9]{{16,{ACCESS_KEY_ID_MAX}}}", re.ASCII)
"""Form of a key's id: as AWS's clients expect it."""


def is_pattern(text: str) -> bool:
    """Whether a text is a pattern for names of queues."""
    return PATTERN.fullmatch(text) is not None and text.count("*") <= ACCESS_PATTERN_STARS_MAX


def matches(pattern: str, name: str) -> bool:
    """Whether a pattern matches a name. Nothing is tried twice, whatever the pattern."""
    first, *others = pattern.split("*")
    if not others:
        return name == pattern
    last, at, end = others.pop(), len(first), len(name)
    if not name.startswith(first) or len(first) + len(last) > end or not name.endswith(last):
        return False
    for part in others:
        found = name.find(part, at, end - len(last))
        if found < 0:
            return False
        at = found + len(part)
    return True


def matcher(patterns: Sequence[str]) -> Callable[[str], object]:
    """Make a test whether any of the patterns matches a name; with none, all do. For going through many names."""
    return _compile(tuple(patterns or [ALL_QUEUES])).match


@lru_cache(maxsize=ACCESS_KEYS_MAX)
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Compile patterns into one expression. Those of `fnmatch` try nothing twice, either."""
    return re.compile("|".join(map(fnmatch.translate, patterns)))
