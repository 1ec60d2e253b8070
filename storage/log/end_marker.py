"""The log-end marker: a small file with the number of the last durable frame, kept outside the log's folder.

Recovery compares that number with the frames that it finds, and so notices a log whose end has been lost.

The number is written after the frame's sync, and is usually not synced itself. Whichever version a crash leaves is
therefore true, although after a power cut it may be old. A file that is missing, damaged or not writable proves
nothing, and is no error. Releases up to 0.3.0 ignore the file, which only makes it old.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path

from trimaran.storage.base.background import UNTHROTTLED, BackgroundTask, Pause
from trimaran.storage.base.disk import sync_directory

MARKER_FILE = "last-frame"

_RECORD = struct.Struct("<qq")
"""The number, and its complement as a check."""


def read_marked_frame(folder: Path) -> int:
    """Return the number of a frame that was durable in the store `folder`, or 0."""
    with suppress(OSError, struct.error):
        frame, complement = _RECORD.unpack((folder / MARKER_FILE).read_bytes()[: _RECORD.size])
        if frame == ~complement:
            return int(frame)
    return 0


class LogEndMarker:
    """Writes the log-end marker of the store in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._descriptor = -1
        self._is_up_to_date = False
        """Whether the last call of `record` succeeded."""
        self._syncing: BackgroundTask[bool] | None = None
        with suppress(OSError):
            is_new = not (folder / MARKER_FILE).exists()
            self._descriptor = os.open(folder / MARKER_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            if is_new:
                sync_directory(folder)

    def record(self, frame: int, *, sync: bool) -> None:
        """Record that frame number `frame` is durable."""
        self._is_up_to_date = False
        with suppress(OSError):
            os.pwrite(self._descriptor, _RECORD.pack(frame, ~frame), 0)
            if sync:
                os.fdatasync(self._descriptor)
            self._is_up_to_date = True

    def start_sync(self) -> bool:
        """Start syncing the marker in the background. Return whether the caller can rely on the marker.

        The caller cannot if the last `record` failed, or if the previous sync has failed or is still running.
        """
        previous = self._syncing
        if previous is not None and previous.is_running:
            return False
        self._syncing = BackgroundTask("log-end-marker", self._sync, UNTHROTTLED)
        return self._is_up_to_date and (previous is None or previous.result)

    def _sync(self, _: Pause) -> bool:
        try:
            os.fdatasync(self._descriptor)
            # Syncing a deleted file succeeds, but leaves no evidence on disk.
            return os.fstat(self._descriptor).st_nlink > 0
        except OSError:
            return False

    def close(self) -> None:
        """Close the file."""
        if self._syncing is not None:
            self._syncing.join()
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
