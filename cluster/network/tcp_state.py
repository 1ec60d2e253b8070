"""The kernel's view of an accepted socket, which includes its time in the accept queue. Only Linux reports it."""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress

_TCP_INFO = struct.Struct("B43xI")
"""`tcpi_state` and `tcpi_last_data_sent` of `struct tcp_info`."""
_ESTABLISHED = 1


def _read(accepted: socket.socket) -> tuple[int, ...]:
    if sys.platform == "linux":
        with suppress(OSError):  # a Unix socket, or a closed one
            return _TCP_INFO.unpack(accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return _ESTABLISHED, 0


def has_peer_left(accepted: socket.socket) -> bool:
    """Whether the peer has closed its side, even if its data is still unread."""
    return _read(accepted)[0] != _ESTABLISHED


def since_sent_s(accepted: socket.socket) -> float:
    """Return the time since this side last sent data, or else since the peer connected."""
    return _read(accepted)[1] / 1000


def stalled_s(accepted: socket.socket) -> float:
    """Return how long it has been the peer's turn in a handshake. Bytes that complete no message do not end a turn."""
    with suppress(OSError):
        if accepted.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
            return 0.0  # this process is the one that is late
    return since_sent_s(accepted)
