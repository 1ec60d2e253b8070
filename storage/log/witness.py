"""The witness file: the number of the last durable frame, kept outside the log's folder.

The number is written after the frame's sync, and is usually not synced itself. Whichever version a crash leaves is
therefore true, although after a power cut it may be old. A file that is missing, damaged or not writable proves
nothing, and is no error. Releases up to 0.3.0 ignore the file, which only makes it old.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path

from trimaran.storage.base.disk import sync_directory

WITNESS_FILE = "last-frame"

_RECORD = struct.Struct("<qq")
"""The number, and its complement as a check."""


def read_witness(folder: Path) -> int:
    """Return the number of a frame that was durable in the store `folder`, or 0."""
    with suppress(OSError, struct.error):
        frame, complement = _RECORD.unpack((folder / WITNESS_FILE).read_bytes()[: _RECORD.size])
        if frame == ~complement:
            return int(frame)
    return 0


class Witness:
    """Writes the witness file of the store `folder`."""

    def __init__(self, folder: Path) -> None:
        self._descriptor = -1
        with suppress(OSError):
            is_new = not (folder / WITNESS_FILE).exists()
            self._descriptor = os.open(folder / WITNESS_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            if is_new:
                sync_directory(folder)

    def record(self, frame: int, *, sync: bool) -> None:
        """Record that frame number `frame` is durable."""
        try:
            os.pwrite(self._descriptor, _RECORD.pack(frame, ~frame), 0)
            if sync:
                os.fdatasync(self._descriptor)
        except OSError:
            return

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
