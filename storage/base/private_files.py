"""Folders and files of a node's own, which other users of the machine can neither read nor put in its place.

A folder that is made here is its owner's alone, whatever the umask. One that is there already must belong to this user
or to root, who may do everything anyway, and not be open to everybody's writing: whoever else made it first would read
the keys that are put there, or have put their own there. The folders above it are their owners' to keep.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
from pathlib import Path

from trimaran.storage.base.disk import sync_directory


class UnsafeError(OSError):
    """Somebody else made what is there, or may change it; the message is for the operator."""


def ensure_private_folder(path: Path) -> None:
    """Make a folder for this user alone, or check that this user owns the one that is there. Raises `OSError`."""
    _make_folders(path)
    _check_owner(path, path.lstat())  # of a link, who made it counts as well as where it leads
    found = path.stat()
    _check_owner(path, found)
    if found.st_mode & stat.S_IWOTH:
        raise UnsafeError(errno.EPERM, f"everybody may write there: chmod o-w {path}", str(path))


def read_private_file(path: Path) -> bytes:
    """Read a file that this user has written. Raises `OSError`, also when it is a link or somebody else's."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise UnsafeError(errno.ELOOP, "it is a link, which no node makes: remove it", str(path)) from None
        raise
    with os.fdopen(descriptor, "rb") as file:
        _check_owner(path, os.fstat(descriptor))
        return file.read()


def write_atomically(path: Path, content: bytes, *, replace: bool = True, public: bool = False) -> bool:
    """Write a file that this user alone may read: whole, or not at all, and durable. Raises `OSError`.

    Folders that are missing are made. What is there is replaced, were it a link; without `replace` it is left alone.
    Everybody may read a `public` file. Returns whether anything was written.
    """
    if not replace and os.path.lexists(path):
        return False
    _make_folders(path.parent)
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)  # O_EXCL follows no link
    try:
        with os.fdopen(descriptor, "wb") as file:
            if public:
                temporary.chmod(0o644)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        if replace:
            temporary.replace(path)
        else:
            os.link(temporary, path)
    except FileExistsError:
        return False
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)
    return True


def _make_folders(path: Path) -> None:
    """Make the folders that are missing. `Path.mkdir` would let everybody into those above, if the umask does."""
    for folder in (*reversed(path.parents), path):
        if not folder.exists():
            folder.mkdir(mode=0o700, exist_ok=True)


def _check_owner(path: Path, found: os.stat_result) -> None:
    if found.st_uid not in (os.geteuid(), 0):
        raise UnsafeError(
            errno.EPERM,
            f"it belongs to another user ({found.st_uid}), who can read and change what is kept there: run this as "
            f"that user, choose another place, or take it over with chown -R {os.geteuid()} {path}",
            str(path),
        )
