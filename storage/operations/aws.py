"""Operations, queries and outcomes for the values that all gateways must share to serve SQS and SNS. From level 8."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import SigningKey

SIGNING_KEY_BYTES_MAX = 16 * 1024
"""Size limit of a private key together with its certificate."""


class CreateSigningKey(Command[Done], frozen=True, tag=operation_tag):
    """Store the key that signs SNS notifications, unless the cluster already has one. → `Done`."""

    key: SigningKey

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return len(self.key.private_key) + len(self.key.certificate) <= SIGNING_KEY_BYTES_MAX


class GetAwsState(Returns["AwsState"], frozen=True, tag=operation_tag):
    """Read the shared values. → `AwsState`."""


class AwsState(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The shared values."""

    upgraded_ms: int
    """Cluster time at which the state reached level 8; 0 if the cluster was created at level 8 or later."""
    signing_key: SigningKey | None
