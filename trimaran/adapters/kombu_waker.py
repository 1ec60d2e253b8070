"""Wakes kombu's event loop, the hub, from another thread. Before kombu 5.7, `Hub.call_soon` does not wake it."""

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any


class HubWaker:
    """Runs a callback on the hub after each `wake`. Calls of `wake` in quick succession may cause only one run."""

    def __init__(self, hub: Any, callback: Callable[[], None]) -> None:
        self._hub = hub
        self._callback = callback
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        hub.add_reader(self._reader, self._on_readable)

    def wake(self) -> None:
        """Make the hub run the callback soon. Any thread may call this."""
        with suppress(OSError):  # The socket is closed, or so full that the loop wakes anyway.
            self._writer.send(b"\0")

    def close(self) -> None:
        """Unregister from the hub. A forked child must not call this, because it shares its parent's poller."""
        if self._reader.fileno() in self._hub.readers:
            self._hub.remove(self._reader)
        self._writer.close()
        self._reader.close()

    def _on_readable(self) -> None:
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        self._callback()
