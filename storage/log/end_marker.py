"""The log-end marker: a small file that records where the Raft log ends. It is kept outside the log's folder.

Each synced write to the log is called a *frame*, and frames are numbered. The marker holds the number of the last
durable frame. If recovery finds that the log ends before that frame, then the end of the log has been lost.

The marker is written only after the frame has been synced, so the marker never names a frame that was not durable. The
marker itself is usually not synced. After a power cut it may therefore name an earlier frame, which is harmless.

A marker that is missing, damaged or not writable causes no error: recovery then works without the marker. A downgrade
to release 0.3.0 or older is harmless too. Those releases do not update the marker, so it just names an earlier frame.
"""

import os
import struct
from contextlib import suppress
from pathlib import Path

from trimaran.storage.base.background import UNTHROTTLED, BackgroundTask, Pause
from trimaran.storage.base.disk import sync_directory

MARKER_FILE = "last-frame"

_RECORD = struct.Struct("<qq")
"""The contents of the marker file: a frame number, followed by its bitwise complement to detect corruption."""


def read_marked_frame(folder: Path) -> int:
    """Return the frame number in the marker file in `folder`, or 0 if the file is missing or damaged."""
    with suppress(OSError, struct.error):
        frame, complement = _RECORD.unpack((folder / MARKER_FILE).read_bytes()[: _RECORD.size])
        if frame == ~complement:
            return int(frame)
    return 0


class LogEndMarker:
    """Writes the marker file in `folder`, which records the number of the log's last durable write (frame)."""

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
        try:
            os.pwrite(self._descriptor, _RECORD.pack(frame, ~frame), 0)
            if sync:
                os.fdatasync(self._descriptor)
            self._is_up_to_date = True
        except OSError:
            self._is_up_to_date = False

    def start_sync(self) -> bool:
        """Start syncing the marker file in the background. Return whether the marker can be expected to reach the disk.

        The result is False if the last call of `record` failed. The result is also False if the previous background
        sync has failed or is still running.
        """
        previous = self._syncing
        if previous is not None and previous.is_running:
            return False
        self._syncing = BackgroundTask("log-end-marker", self._sync, UNTHROTTLED)
        return self._is_up_to_date and (previous is None or previous.result)

    def _sync(self, _: Pause) -> bool:
        try:
            os.fdatasync(self._descriptor)
            # `fdatasync` succeeds even if another program has deleted the marker file. A deleted marker cannot be read
            # after a restart, so report a failure if the file has no name left.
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
