"""Keeps every file of a store open, so that the files can be restored if another program deletes them.

The kernel keeps the contents of a deleted file for as long as a process has the file open. Writes and syncs to the file
even continue to succeed. But if the replica's process exited, the contents would be gone. The other replicas may have
no copy either, because the same program, such as a clean-up job, may have run on every node.

So when a replica notices a deleted file, the replica does not exit. It closes the store, recreates the deleted files
from their open descriptors, and opens the store again with the usual crash recovery.
"""

import errno
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from trimaran.storage.base.disk import KEY_MARKER, LOG, STATE, sync_directory
from trimaran.storage.base.paths import exists, matching
from trimaran.storage.base.protocols import StorageFailure
from trimaran.storage.log.files import Folder, FolderFile
from trimaran.storage.log.segment import SEGMENT_SUFFIX

_STORE_FILE_PATTERNS = (f"{STATE}/data.mdb", f"{STATE}/lock.mdb", f"{KEY_MARKER}*", f"{LOG}/[0-9]*")


class HeldFiles:
    """Holds an open descriptor for each file of one replica's store, for as long as the store is open."""

    def __init__(
        self, descriptors_max: int = 0, others: Iterable[Path] = (), wait_for_space: Callable[[], None] | None = None
    ) -> None:
        """Prepare to hold files open.

        descriptors_max: the maximum number of files to hold open. If a file beyond this limit is deleted, the deletion
        is detected, but the file cannot be restored.

        others: files outside the store to hold open as well. These files must never change.

        wait_for_space: called when the disk is too full to restore a file. When the callback returns, restoring the
        file is tried again.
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
        """Open and hold every file of the store whose log is in the folder `path`.

        The log must access its files through the returned `Folder`, which reports the log's own changes to this object.
        """
        self._store = str(path.parent)
        found = [*reversed(matching(path.parent, pattern)) for pattern in _STORE_FILE_PATTERNS]
        for each in (path.parent, *self._others, *found):
            self.hold(str(each))
        self._folder = _HeldFolder(path, self)
        return self._folder

    def hold(self, path: str) -> None:
        """Open the file that is now at `path`, and keep it open.

        Errors are ignored here. If the file is unreadable, the store reports an error when it uses the file.
        """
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
        """Return a context in which the store itself deletes `path`, or renames `path` to `new`.

        A change inside this context is not mistaken for the work of another program. Any thread may call this method.
        Raises `StorageFailure` if another program has already deleted, replaced or truncated the file.
        """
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
        """Return the paths that another program has changed, each with "missing", "replaced" or "truncated"."""
        paths = list(self.known) if paths is None else paths
        return {path: change for path in paths if (change := self._foreign_change(path))}

    def _foreign_change(self, path: str) -> str:
        if (known := self.known.get(path)) is None:
            return ""
        try:
            found = os.stat(path)
        except OSError as error:
            change = "missing" if isinstance(error, FileNotFoundError | NotADirectoryError) else ""
        else:
            if not os.path.samestat(found, known):
                change = "replaced"
            else:
                change = "truncated" if found.st_size < known.st_size and path.endswith(SEGMENT_SUFFIX) else ""
        # The order of the two membership tests matters, because another thread may be deleting the file in `moving`.
        # That thread removes the path from `known` first, and from `_moving` afterwards. So if the path has already
        # left `_moving`, it has left `known` too, and the store's own deletion is not reported.
        return change if change and path not in self._moving and path in self.known else ""

    def check(self, paths: Iterable[str] | None = None) -> None:
        """Raise `StorageFailure` if another program has deleted, replaced or truncated one of the files."""
        for path, change in self.lost(paths).items():
            raise StorageFailure(f"{path} is {change}: put it back, and keep other programs out of the data directory")

    def release(self) -> None:
        """Restore the files that another program has deleted or replaced, and then close all descriptors.

        Call this after the store has closed. Raises `StorageFailure` if restoring fails.
        """
        if self._folder is not None:
            # Close the log's own descriptors first. A deleted file occupies disk space until its last descriptor is
            # closed, and that space may be needed to restore the next file.
            self._folder.close_files()
        try:
            while paths := [path for path, change in self.lost().items() if self._is_restorable(path, change)]:
                for path in paths:
                    # If the store's whole folder was moved or replaced, raise instead of writing files into it.
                    self.check([self._store])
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
        """Whether a file that is missing or was changed can and should be restored from its open descriptor.

        A file that was replaced by another file is restored only if it is in the log's folder. The files of the state
        database are excluded, because installing a snapshot replaces those files on purpose.
        """
        is_in_log = Path(path).parent == Path(self._store, LOG)
        return path in self._descriptors and (change == "missing" or (change == "replaced" and is_in_log))

    def _write_back(self, path: Path) -> None:
        if not exists(path.parent):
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
        # Keep the new copy open too, because the program that deleted the original may delete the copy as well.
        self.hold(str(copy))
        with self.moving(str(copy), str(path)):
            copy.replace(path)
        sync_directory(path.parent)


class _HeldFolder(Folder):
    """A log folder that tells `HeldFiles` whenever the log creates, renames or deletes a file.

    `HeldFiles` would otherwise mistake these changes for the work of another program.
    """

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
