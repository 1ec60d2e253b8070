"""Names of queues and topics for libraries that are less strict."""

from __future__ import annotations

import re
from hashlib import sha256

NAME = re.compile(r"[A-Za-z0-9_-]{1,80}(\.fifo)?")
KEY_BYTES_MAX = 200
"""So long may the key of a message be."""


def sanitize_name(name: str) -> str:
    """Change a name as little as must be. One that is changed has a hash, so that no two become the same."""
    if NAME.fullmatch(name):
        return name
    return f"{re.sub(r'[^A-Za-z0-9_-]', '_', name)[:67]}-{sha256(name.encode()).hexdigest()[:12]}"
