"""Wakes kombu's event loop, which kombu calls the hub, from another thread.

`Hub.call_soon` is not enough: before kombu 5.7, it schedules a callback without waking the hub.
"""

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
        # The send fails if the socket is closed or full. A full socket has unread bytes, which wake the hub anyway.
        with suppress(OSError):
            self._writer.send(b"\0")

    def close(self) -> None:
        """Unregister from the hub, and close the sockets.

        A forked child must not call this. The child shares the hub's poller with its parent, so the call would
        unregister the parent's socket too.
        """
        if self._reader.fileno() in self._hub.readers:
            self._hub.remove(self._reader)
        self._writer.close()
        self._reader.close()

    def _on_readable(self) -> None:
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        self._callback()
