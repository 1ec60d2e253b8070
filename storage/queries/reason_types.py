"""Reduces a dead letter's reason to its type, so that ids and numbers in reasons do not split groups."""

from __future__ import annotations

import re
from functools import lru_cache

READ_CHARACTERS = 400
TYPE_CHARACTERS_MAX = 120
PLACEHOLDER = "#"
_TRACEBACK = "Traceback (most recent call last)"
_EXCEPTION = re.compile(r"(?:[A-Za-z_]\w*(?:\.|::|\$))*[A-Z]\w*[a-z]\w*(?=:\s|:?$|\()", re.ASCII)
"""A class name, optionally qualified, that is followed by its message or its arguments."""
_SERIAL_NUMBER = re.compile(r"\d{3}|\d$")
"""Distinguishes `Order17` from `S3UploadError`."""
_WORD = re.compile(r"\w(?:[\w.:/@+-]*\w)?")
_VARIABLE = re.compile(r"[\d@]")


@lru_cache(maxsize=1024)
def reason_type(reason: str) -> str:
    """Return the exception type that a reason starts with, or that its Python traceback ends with.

    For any other reason, return its first line with a placeholder for each number, id and email address.
    """
    lines = reason.strip().splitlines() or [""]
    line = (lines[-1] if lines[0].startswith(_TRACEBACK) else lines[0])[:READ_CHARACTERS].strip()
    exception = _EXCEPTION.match(line[:TYPE_CHARACTERS_MAX])
    if exception is not None and not _SERIAL_NUMBER.search(exception[0]):
        return exception[0]
    masked = _WORD.sub(lambda word: PLACEHOLDER if _VARIABLE.search(word[0]) else word[0], line)
    return masked[:TYPE_CHARACTERS_MAX]
