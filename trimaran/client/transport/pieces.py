"""Large requests are sent in pieces, so that their progress is visible."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from typing import Any

PIECE_BYTES = 64 * 1024
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""Windows lacks this option. Python builds for old Linux systems lack only the constant."""


def limit_unsent(connection: Any) -> None:
    """Keep the kernel from buffering megabytes for a socket, which would hide the progress of an upload."""
    if _TCP_NOTSENT_LOWAT is not None and connection is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 2 * PIECE_BYTES)
