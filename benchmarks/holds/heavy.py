"""Filters that take long for a message, and messages for them."""

from __future__ import annotations

import json
from typing import Any

PARTS = 15


def filter_of(number: int) -> dict[str, Any]:
    """A filter that looks through all texts again and again. Others have another number."""
    wildcards = [f"*{part}{'a' * 40}{number}*" for part in range(PARTS)]
    return {"text": [{"wildcard": each} for each in wildcards], "number": [{"exists": False}]}


def text(size: int) -> str:
    """A body of about so many bytes, in which such a filter finds nothing and has to look everywhere."""
    return json.dumps({"text": ["a" * 1000] * (size // 1004)})
