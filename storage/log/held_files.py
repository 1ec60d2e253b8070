"""Holds all files of an open store, so that those which another program deletes can be written back.

The kernel keeps a deleted file for as long as it is open, and even syncs it without an error. Exiting would destroy
that copy, which is the last one if the same clean-up job has run on every node. So the store is closed, the lost files
are copied back from their descriptors, and the store is opened again with the usual recovery.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from trimaran.storage.base.disk import KEY_MARKER, LOG, STATE, sync_directory
from trimaran.storage.base.protocols import StorageFailure
from trimaran.storage.log.files import Folder, FolderFile
from trimaran.storage.log.segment import SEGMENT_SUFFIX

_PATTERNS = (f"{STATE}/data.mdb", f"{STATE}/lock.mdb", f"{KEY_MARKER}*", f"{LOG}/[0-9]*")


class HeldFiles:
    """The files of one replica's store. It has none while the store is closed."""

    def __init__(
        self, descriptors_max: int = 0, others: Iterable[Path] = (), wait_for_space: Callable[[], None] | None = None
    ) -> None:
        """Files beyond `descriptors_max` are only checked. `others` are files beside the store that never change.

        With `wait_for_space`, a copy onto a full disk is retried until it succeeds.
        """
        self._wait_for_space = wait_for_space
        self._descriptors_max = descriptors_max
        self._others = list(others)
        self._descriptors: dict[str, int] = {}
        self._moving: set[str] = set()
        self._store = ""
        self._folder: Folder | None = None
        self.known: dict[str, os.stat_result] = {}

    def open_log(self, path: Path) -> Folder:
        """Hold the files of the store whose log is in `path`, and return that folder."""
        self._store = str(path.parent)
        found = [each for pattern in _PATTERNS for each in sorted(path.parent.glob(pattern), reverse=True)]
        for each in (path.parent, *self._others, *found):
            self.hold(str(each))
        self._folder = _HeldFolder(path, self)
        return self._folder

    def hold(self, path: str) -> None:
        """Hold the file that is at `path` now. The store itself reports a file that cannot be opened."""
        self._forget(path)
        with suppress(OSError):
            self.known[path] = os.stat(path)
            if len(self._descriptors) < self._descriptors_max:
                self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def _forget(self, path: str) -> None:
        self.known.pop(path, None)
        if path in self._descriptors:
            os.close(self._descriptors.pop(path))

    @contextmanager
    def moving(self, path: str, new: str = "") -> Iterator[None]:
        """Let any thread of the store remove a file, or rename it to `new`. Raises `StorageFailure` if it is lost."""
        self.check([path])
        self._moving.add(path)
        try:
            yield
            if new and path in self._descriptors:
                self._descriptors[new] = self._descriptors.pop(path)
                self.known[new] = os.fstat(self._descriptors[new])
            elif new:
                self.hold(new)
            self._forget(path)
        finally:
            self._moving.remove(path)

    def lost(self, paths: Iterable[str] | None = None) -> dict[str, str]:
        """Return the files that another program has changed, each as "missing", "replaced" or "truncated"."""
        changes = ((path, self._change(path)) for path in (list(self.known) if paths is None else paths))
        # In this order, the conditions exclude a file that another thread moves at any moment.
        return {path: change for path, change in changes if change and path not in self._moving and path in self.known}

    def _change(self, path: str) -> str:
        if (known := self.known.get(path)) is None:
            return ""
        try:
            found = os.stat(path)
        except OSError as error:
            return "missing" if isinstance(error, FileNotFoundError | NotADirectoryError) else ""
        if not os.path.samestat(found, known):
            return "replaced"
        return "truncated" if found.st_size < known.st_size and path.endswith(SEGMENT_SUFFIX) else ""

    def check(self, paths: Iterable[str] | None = None) -> None:
        """Raise `StorageFailure` if a file is lost."""
        for path, change in self.lost(paths).items():
            raise StorageFailure(f"{path} is {change}: put it back, and keep other programs out of the data directory")

    def release(self) -> None:
        """Write back the lost files of the closed store, and close all. Raises `StorageFailure`."""
        if self._folder is not None:
            self._folder.close_files()  # each deleted file must free its space for the next copy
        try:
            while paths := [path for path, change in self.lost().items() if self._is_restorable(path, change)]:
                for path in paths:
                    self.check([self._store])  # a store that was moved or replaced as a whole is left as it is
                    try:
                        self._write_back(Path(path))
                    except OSError as error:
                        if self._wait_for_space is None or error.errno not in (errno.ENOSPC, errno.EDQUOT):
                            raise
                        self._wait_for_space()
            self.check([self._store])
        except OSError as error:
            raise StorageFailure(f"a deleted file of {self._store} cannot be written back: {error}") from error
        finally:
            for path in list(self.known):
                self._forget(path)

    def _is_restorable(self, path: str, change: str) -> bool:
        """Outside the log, a replacement stays, because a snapshot replaces the state in that way."""
        is_in_log = Path(path).parent == Path(self._store, LOG)
        return path in self._descriptors and (change == "missing" or (change == "replaced" and is_in_log))

    def _write_back(self, path: Path) -> None:
        if not path.parent.exists():
            path.parent.mkdir(0o700)
            sync_directory(path.parent.parent)
        copy = path.with_name("written-back")
        copy.touch(0o600)
        with open(self._descriptors[str(path)], "rb", closefd=False) as source, copy.open("wb") as target:
            source.seek(0)
            shutil.copyfileobj(source, target)
            target.flush()
            os.fsync(target.fileno())
        self._forget(str(path))
        self.hold(str(copy))  # the other program may still be deleting
        with self.moving(str(copy), str(path)):
            copy.replace(path)
        sync_directory(path.parent)


class _HeldFolder(Folder):
    """Reports the log's own changes, so that they do not count as losses."""

    def __init__(self, path: Path, held: HeldFiles) -> None:
        super().__init__(path)
        self._held = held

    def create(self, name: str, size: int) -> FolderFile:
        file = super().create(name, size)
        self._held.hold(str(self._path / name))
        return file

    def rename(self, old: str, new: str) -> None:
        with self._held.moving(str(self._path / old), str(self._path / new)):
            super().rename(old, new)

    def remove(self, name: str) -> None:
        with self._held.moving(str(self._path / name)):
            super().remove(name)
