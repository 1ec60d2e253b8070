"""The folder with the certificate files that a node derives from its seal key."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from trimaran.api.access.sealing import fingerprint, read
from trimaran.cluster.network.key_password import share_with_children
from trimaran.storage.base.private_files import write_atomically

SEAL_KEY_PATH = "seal-key-path"
"""The file that names the node's seal key, for a backup process that is given only the data directory."""


def derive(folder: Path, node: str, seal_key: Path) -> bytes:
    """Write the files, and return the seal key's fingerprint. Raises `SealError` and `OSError`."""
    from trimaran.node.certificates import issue_from_secret  # slow to import

    secret = read(seal_key)
    issue_from_secret(folder, node, secret)
    write_atomically(folder / SEAL_KEY_PATH, os.fsencode(seal_key))
    share_with_children(secret)
    return fingerprint(secret)


def recorded_seal_key(folder: Path) -> Path | None:
    """Return the path of the seal key with which the node started, if it is recorded and exists."""
    with suppress(OSError):
        path = Path(os.fsdecode((folder / SEAL_KEY_PATH).read_bytes()))
        return path if path.is_file() else None
    return None
