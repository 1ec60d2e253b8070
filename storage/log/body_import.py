"""Taking: what comes of other replicas' logs, kept in files of its own until a state has come that needs it.

Whatever came stays when the process ends, but for the file that was being written. The log counts these files as homes
of their entries only when a state says that it was taken with them (`opening`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count

from trimaran.storage.base.background import FULL, BackgroundTask, Pause
from trimaran.storage.base.protocols import BodyBatch, SnapshotError
from trimaran.storage.log.body_export import PartialEntry, decode_given
from trimaran.storage.log.compacted_file import TAKEN, Kept, KeptWriter, kept_name, open_kept
from trimaran.storage.log.files import File, Files
from trimaran.storage.log.format import KEPT_ROW_BYTES, PAGE_BYTES, Span
from trimaran.storage.log.preallocation import SPARE, is_disk_full

WAITING_MAX = 4
"""Pieces that wait to be written: more would only fill memory."""


def write_kept(files: Files, number: int, entries: list[PartialEntry], cover: list[Span]) -> Kept | None:
    """Write a few entries into a kept file of their own, at once. None if there is no room."""
    name, file = f"{number:08}.{SPARE}", None
    try:
        file = files.create(name, PAGE_BYTES)
        writer = KeptWriter(file, number)
        for given in entries:
            writer.add(given.index, given.seal, given.parts)
        size = writer.finish(cover)
    except OSError as error:
        if not is_disk_full(error):
            raise
        if file is not None:
            files.remove(name)
        return None
    files.rename(name, kept_name(number))
    files.sync_names()
    return open_kept(files, number, size)


@dataclass
class _Begun:
    """A file that is being written."""

    number: int
    name: str
    file: File
    writer: KeptWriter
    cover: list[Span] = field(default_factory=list)
    written_bytes: int = 0
    saved: int = 0


class Taking:
    """The bodies taken so far, in order: the files `taken`, and what is being written."""

    def __init__(
        self,
        files: Files,
        numbers: count[int],
        taken: list[Kept],
        file_bytes: int,
        give: Callable[[Iterable[tuple[str, int]]], None],
    ) -> None:
        """`give` takes files (name, bytes) that are not needed any more."""
        self._give = give
        self._files, self._numbers, self._file_bytes = files, numbers, file_bytes
        self.taken = taken
        self.upto = taken[-1].cover[-1][1] - 1 if taken else 0
        """The last entry of which all that is needed has come."""
        self.saved = max((kept.saved for kept in taken), default=0)
        """A state must not be older than this: what it needs may have been left out."""
        self._waiting = deque[BodyBatch]()
        self._work: BackgroundTask[bool] | None = None
        self._begun: _Begun | None = None

    @property
    def is_busy(self) -> bool:
        """Whether so much waits to be written that nothing should be added."""
        self._go_on()
        return len(self._waiting) >= WAITING_MAX

    @property
    def is_done(self) -> bool:
        """Whether all is written. Raises `SnapshotError` when there was no room, `OSError`."""
        self._go_on()
        return self._work is None

    def add(self, bodies: BodyBatch) -> None:
        """Take the next bodies. They are written in the background."""
        if bodies.upto > bodies.after:
            self._waiting.append(bodies)
            self.upto, self.saved = bodies.upto, max(self.saved, bodies.saved)
            self._go_on()

    def finish(self) -> None:
        """Have the last file completed as well."""
        self._waiting.append(BodyBatch(self.upto, self.upto, 0, b""))
        self._go_on()

    def _go_on(self) -> None:
        if self._work is not None and self._work.ready:
            self._work = None
        if self._work is None and self._waiting:
            self._work = BackgroundTask("log-taking", self._write, FULL)

    def _write(self, pause: Pause) -> bool:
        try:
            while self._waiting:
                bodies = self._waiting[0]
                if bodies.data:
                    begun = self._begun = self._begun or self._begin()
                    for given in decode_given(bodies.data):
                        begun.written_bytes += begun.writer.add(given.index, given.seal, given.parts) + KEPT_ROW_BYTES
                    begun.cover.append((bodies.after + 1, bodies.upto + 1))
                    begun.saved = max(begun.saved, bodies.saved)
                    begun.file.sync()  # little by little, so that the end of a file takes no longer
                    pause(len(bodies.data))
                if self._begun is not None and (not bodies.data or self._begun.written_bytes >= self._file_bytes):
                    self._complete(self._begun)
                self._waiting.popleft()
        except OSError as error:
            if is_disk_full(error):
                raise SnapshotError(f"there is no room for what others have: {error}") from error
            raise
        return True

    def _begin(self) -> _Begun:
        number = next(self._numbers)
        name = f"{number:08}.{SPARE}"
        file = self._files.create(name, self._file_bytes)
        return _Begun(number, name, file, KeptWriter(file, number))

    def _complete(self, begun: _Begun) -> None:
        size = begun.writer.finish(begun.cover, begun.saved)
        self._files.rename(begun.name, kept_name(begun.number, TAKEN))
        self._files.sync_names()
        self.taken.append(open_kept(self._files, begun.number, size, TAKEN))
        self._begun = None

    def forget(self) -> None:
        """Give back all that was taken: it is not needed, or not enough."""
        self.close()
        left = [(kept.name, kept.size) for kept in self.taken]
        if self._begun is not None:
            left.append((self._begun.name, self._begun.written_bytes))
            self._begun = None
        self._give(left)
        self.taken, self.upto, self.saved = [], 0, 0

    def close(self) -> None:
        """Stop writing."""
        self._waiting.clear()
        if self._work is not None:
            self._work.close()
            self._work.join()
            self._work = None
