"""The access key that commands use, from the environment or from the user's key file."""

from __future__ import annotations

import base64
import os
from pathlib import Path

from trimaran.api.input.admin_key import FILE_VARIABLE, AdminKey, read_admin_key
from trimaran.api.input.container import in_container
from trimaran.api.input.text import decode_text
from trimaran.cli.terminal.output import CommandError, UsageError, as_usage_error
from trimaran.client.credentials import KEY_VARIABLE, TOKEN_FILE_VARIABLE, TemporaryKey, find_key
from trimaran.storage.base.private_files import write_atomically

VARIABLE = KEY_VARIABLE


def key_file() -> Path:
    """Return the file in which `trimaran keys create --save` keeps the key, and every command looks for it."""
    home = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(home) / "trimaran" / "key"


def authorization() -> str | None:
    """Return the Authorization header of this user's requests; None without a key. Raises `UsageError`."""
    key = saved_key()
    return None if key is None else "Basic " + base64.b64encode(key.encode()).decode()


def credentials() -> str | TemporaryKey:
    """Return this user's key or token, as a client's `key`; empty without one. Raises `UsageError`."""
    with as_usage_error():
        return find_key(saved_key())


def saved_key() -> str | None:
    """Return this user's key as ID:SECRET; None without one, or if a token file is set. Raises `UsageError`."""
    if os.environ.get(TOKEN_FILE_VARIABLE, "").strip():
        return None
    text = os.environ.get(VARIABLE, "").strip()
    source = VARIABLE
    if not text and (first := _admin_key()):
        return f"{first.id}:{first.secret}"
    if not text:
        source = str(key_file())
        try:
            text = decode_text(key_file().read_bytes()).strip()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise UsageError(f"the access key in {source} cannot be read: {error}") from error
        except ValueError as error:
            raise UsageError(f"{source}: {error}. Save it as UTF-8") from error
    key_id, colon, secret = text.partition(":")
    if not (key_id and colon and secret and text.isascii() and text.isprintable()):
        raise UsageError(f"{source} is not an access key: expected ID:SECRET, as `trimaran keys create` prints it")
    return text


def _admin_key() -> AdminKey | None:
    """Return the first admin key in a node's environment, so that commands work in the node's container."""
    file = os.environ.get(FILE_VARIABLE, "").strip()
    with as_usage_error():
        return read_admin_key(os.environ, Path(file) if file else None)


def missing_key_remedy() -> str:
    """Say how to give a key to a command."""
    if in_container():
        return f"Set {VARIABLE} to ID:SECRET; docker exec and docker compose exec pass it on with -e {VARIABLE}"
    return f"Set {VARIABLE} to ID:SECRET, or save a key with `trimaran keys create --save`"


def check_can_save(*, force: bool) -> None:
    """Raise `CommandError` if `save` would fail. Call it before the key is created."""
    path = key_file()
    if os.path.lexists(path) and not force:
        raise CommandError(
            f"{path} already holds an access key, perhaps its only copy. No key was created.\n"
            "Leave out --save, or keep a copy of that file and add --force to replace it."
        )
    folder = next(each for each in path.absolute().parents if os.path.lexists(each))
    if path.is_dir() or not folder.is_dir() or not os.access(folder, os.W_OK | os.X_OK):
        other = f"and export the key as {VARIABLE} on the host" if in_container() else "or set XDG_CONFIG_HOME"
        raise CommandError(f"{path} cannot be written. No key was created.\nLeave out --save, {other}.")


def save(key_id: str, secret: str, *, force: bool = False) -> Path:
    """Save the key in the user's key file, readable only by its owner. Raises `CommandError`."""
    path = key_file()
    try:
        if write_atomically(path, f"{key_id}:{secret}\n".encode(), replace=force):
            return path
        cause = "the file exists"
    except OSError as error:
        cause = error.strerror or str(error)
    raise CommandError(f"the key was not saved in {path}: {cause}. Copy it from the output.")
