"""Operations on the record of storage keys and seal keys, and on the secrets that a seal key encrypts."""

import re
from typing import Literal

from trimaran.storage.levels import DIGEST_SECRETS_LEVEL
from trimaran.storage.operations.command import Command, Done
from trimaran.storage.operations.traits import Scope, management_traits
from trimaran.storage.records.key_record import KEYS_MAX, KeyKind
from trimaran.storage.rights import Right

DIGEST_SECRET_BYTES = 32
_KEY_ID = re.compile(r"[0-9a-f]{8,16}")


class RecordKeys(Command[Done], frozen=True, tag=210):
    """Record the key that every node has as its current one. It has no effect if that key is retired."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    kind: KeyKind
    current: str
    others: list[str] = []
    """The further keys in the nodes' files."""
    retires: bool = False
    """Whether to retire all other keys. The operation then has no effect unless `current` is current already."""

    @property
    def is_valid(self) -> bool:
        return len(self.others) < KEYS_MAX and all(map(_KEY_ID.fullmatch, (self.current, *self.others)))


class RequireEncryption(Command[Done], frozen=True, tag=211):
    """Begin or stop refusing the replicas whose stores have no storage key, or a retired one."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    is_required: bool


class ResealSecret(Command[Done], frozen=True, tag=212):
    """Store the same secret under another seal key. It has no effect unless `old` is still stored."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    kind: Literal["access-key", "signing-key"]
    id: str
    """The id of the access key; empty for a signing key."""
    old: bytes
    new: bytes

    @property
    def is_valid(self) -> bool:
        """See `Command`. Sealing does not change the length, so the limits of the secret still hold."""
        return 0 < len(self.old) == len(self.new)


class ResealPushTarget(Command[Done], frozen=True, tag=213):
    """Like `ResealSecret`, for the endpoint of a push target, which may be in a data shard."""

    traits = management_traits(Right.ADMINISTER, Scope.QUEUE, adds_data=False)

    queue: str
    old: bytes
    new: bytes

    @property
    def is_valid(self) -> bool:
        """Whether `old` and `new` have the same length, which must not be 0.

        Both are the same endpoint, encrypted with different keys, and changing the key does not change the length.
        `old` passed the size limit when it was stored, so `new` needs no size check of its own.
        """
        return 0 < len(self.old) == len(self.new)


class RenewDigestSecret(Command[Done], frozen=True, tag=214):
    """Key the shard's new digests with `secret`. `refused` has the storage keys that the cluster refuses."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False, level=DIGEST_SECRETS_LEVEL)

    secret: bytes
    refused: list[str] = []

    @property
    def is_valid(self) -> bool:
        return len(self.secret) == DIGEST_SECRET_BYTES and len(self.refused) <= KEYS_MAX


KeyRecordOperation = RecordKeys | RequireEncryption | ResealSecret | ResealPushTarget | RenewDigestSecret
