"""Wakes kombu's event loop from another thread. Its own `call_soon` does that only since kombu 5.7."""

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any


class HubWaker:
    """Runs a callback on the loop after `wake`. Several calls of `wake` may share one run."""

    def __init__(self, hub: Any, callback: Callable[[], None]) -> None:
        self._hub = hub
        self._callback = callback
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        hub.add_reader(self._reader, self._on_readable)

    def wake(self) -> None:
        """End the loop's wait. Any thread may call this."""
        with suppress(OSError):  # The socket is closed, or so full that the loop wakes anyway.
            self._writer.send(b"\0")

    def close(self) -> None:
        """Leave the loop. A forked child must not call this, because it shares the parent's poller."""
        if self._reader.fileno() in self._hub.readers:
            self._hub.remove(self._reader)
        self._writer.close()
        self._reader.close()

    def _on_readable(self) -> None:
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        self._callback()
