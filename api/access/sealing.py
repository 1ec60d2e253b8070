"""The seal key, which encrypts the secrets of access keys. Every node has the same one in a file outside its store.

Verifying a signature requires the secret itself, so storing a hash is not enough. An encrypted secret is useless to an
attacker who obtains a store, a backup, or the traffic between nodes.

    sealed = 0x01 | seal key fingerprint, 4 bytes | nonce, 12 bytes | AES-256-GCM of the secret, bound to the key id
"""

from __future__ import annotations

import base64
import hashlib
import os
import secrets
from pathlib import Path

import structlog

from trimaran.api.input.text import decode_text
from trimaran.storage.base.private_files import write_atomically

KEY_BYTES = 32
SEAL_KEY = "seal.key"
"""The default file name."""
REMEDY = f"create one with `trimaran keys seal-key {SEAL_KEY}`, and restart every node with --seal-key {SEAL_KEY}"
_FORMAT = b"\x01"
_FINGERPRINT_BYTES = 4
_NONCE_BYTES = 12
_log = structlog.get_logger()


class SealError(Exception):
    """This node cannot encrypt or decrypt a secret. The message gives the cause and the remedy."""


class Sealer:
    """Encrypts and decrypts secrets with one seal key."""

    def __init__(self, key: bytes) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # slow to import, and seldom needed

        self._cipher = AESGCM(key)
        self.fingerprint = fingerprint(key)

    def seal(self, key_id: str, secret: str) -> bytes:
        """Encrypt the secret of an access key."""
        nonce = os.urandom(_NONCE_BYTES)
        return _FORMAT + self.fingerprint + nonce + self._cipher.encrypt(nonce, secret.encode(), key_id.encode())

    def has_sealed(self, sealed: bytes) -> bool:
        """Whether a sealed secret carries the fingerprint of this seal key."""
        return sealed.startswith(_FORMAT + self.fingerprint)

    def open(self, key_id: str, sealed: bytes) -> str:
        """Decrypt the secret of an access key. Raises `SealError`."""
        from cryptography.exceptions import InvalidTag

        head = len(_FORMAT) + _FINGERPRINT_BYTES
        nonce = sealed[head : head + _NONCE_BYTES]
        content = sealed[head + _NONCE_BYTES :]
        if not self.has_sealed(sealed):
            raise SealError(
                "the secret was sealed with another seal key: copy the other nodes' seal key here or, if it is lost, "
                "see trimaran keys reset --help"
            )
        try:
            return self._cipher.decrypt(nonce, content, key_id.encode()).decode()
        except (InvalidTag, ValueError):
            raise SealError("the sealed secret is damaged: revoke the key and create another") from None


class SealFile:
    """The seal key in a file. It is read again whenever the file changes, so it can be corrected without a restart."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.error: str | None = None
        """Why the file can no longer be read, while the key that it held stays in use."""
        self._sealer: Sealer | None = None
        self._seen: tuple[int, ...] | None = None

    def sealer(self) -> Sealer:
        """Return a sealer for the key in the file. Raises `SealError`."""
        if self.path is None:
            raise SealError(f"this node has no seal key: {REMEDY}")
        seen = _version(self.path)
        if self._sealer is None or seen != self._seen:
            try:
                self._sealer = Sealer(read(self.path))
                self.error = None
                _log.info("seal key read", file=str(self.path))
            except SealError as error:
                if self._sealer is None:
                    raise
                self.error = str(error) if seen else f"{self.path} is gone"
            self._seen = seen
        return self._sealer


def _version(path: Path) -> tuple[int, ...] | None:
    try:
        state = path.stat()
    except OSError:
        return None
    return state.st_ino, state.st_ctime_ns, state.st_size


def fingerprint(key: bytes) -> bytes:
    """Identify a seal key. These 32 bits of a hash do not help to guess its 256 random bits."""
    return hashlib.sha256(b"trimaran seal key" + key).digest()[:_FINGERPRINT_BYTES]


def read(path: Path) -> bytes:
    """Read the seal key from a file. Raises `SealError`."""
    try:
        key = base64.b64decode(decode_text(path.read_bytes()).strip(), validate=True)
    except FileNotFoundError:
        raise SealError(
            f"this node has no seal key, {path}: create one with `trimaran keys seal-key {SEAL_KEY}`, and copy it "
            "to every node"
        ) from None
    except OSError as error:
        raise SealError(f"the seal key {path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise SealError(f"{path} is not a seal key: use a file created by `trimaran keys seal-key`") from error
    if len(key) != KEY_BYTES:
        raise SealError(f"{path} is not a seal key: use a file created by `trimaran keys seal-key`")
    return key


def make(path: Path) -> bool:
    """Create a seal key file unless it exists, and return whether it was created. Raises `OSError`.

    Replacing an existing seal key would make all access keys unusable.
    """
    return write_atomically(path, base64.b64encode(secrets.token_bytes(KEY_BYTES)) + b"\n", replace=False)
