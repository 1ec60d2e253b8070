"""The cluster's record of the ids of its storage keys and seal keys, and each shard's secrets for digests."""

from typing import Literal

import msgspec

KeyKind = Literal["storage", "seal"]
KEYS_MAX = 16
"""The number of keys of one kind that the record keeps. The oldest are forgotten."""


class RecordedKey(msgspec.Struct, array_like=True, frozen=True):
    """A key that is current, has been replaced, or has been retired. A retired key never becomes current again."""

    id: str
    state: Literal["current", "replaced", "retired"]
    since_ms: int
    """The date at which it reached that state."""


class KeyHistory(msgspec.Struct, array_like=True, frozen=True):
    """The keys of one kind, the current one first."""

    keys: list[RecordedKey] = []

    @property
    def current(self) -> str:
        """The id of the current key; empty if none has been recorded."""
        return self.keys[0].id if self.keys else ""

    @property
    def replaced(self) -> list[str]:
        """The ids of the keys that are neither current nor retired."""
        return [key.id for key in self.keys if key.state == "replaced"]

    @property
    def retired(self) -> list[str]:
        """The ids of the retired keys."""
        return [key.id for key in self.keys if key.state == "retired"]


class KeyPolicy(msgspec.Struct, array_like=True, frozen=True):
    """The storage keys that no replica's store may have, as of a version of the record."""

    version: int = 0
    refused: list[str] = []
    """An empty id stands for a store without encryption."""


class KeyRecord(msgspec.Struct, array_like=True, frozen=True):
    """The keys of both kinds, and the requirement of encryption."""

    storage: KeyHistory = KeyHistory()
    seal: KeyHistory = KeyHistory()
    requires_encryption: bool | None = None
    """None if that has never been decided, as in a cluster that an earlier release has founded."""
    decided_ms: int = 0
    """The date at which `requires_encryption` got its value."""
    version: int = 0
    """The number of changes of the record."""

    def of(self, kind: KeyKind) -> KeyHistory:
        """Return the keys of one kind."""
        return self.storage if kind == "storage" else self.seal

    @property
    def policy(self) -> KeyPolicy:
        """The part of the record that replicas enforce."""
        return KeyPolicy(self.version, ["", *self.storage.retired] if self.requires_encryption else [])


class DigestSecrets(msgspec.Struct, array_like=True, frozen=True):
    """The secrets that key a shard's digests (`storage.work.identifiers`). An empty one leaves a digest as it is."""

    current: bytes = b""
    refused: list[str] = []
    """The storage keys that the cluster refused when `current` was chosen. No store with such a key has held it."""
    earlier: list[tuple[bytes, int]] = []
    """Replaced secrets, newest first, each with the time by which all of its digests have expired."""


NO_RECORD = KeyRecord()
NO_SECRETS = DigestSecrets()
decode_digest_secrets = msgspec.msgpack.Decoder(DigestSecrets).decode
decode_key_record = msgspec.msgpack.Decoder(KeyRecord).decode
