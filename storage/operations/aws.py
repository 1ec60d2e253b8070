"""Operations, queries and outcomes for the values that all gateways must share to serve SQS and SNS. From level 8."""

from __future__ import annotations

import msgspec

from trimaran.storage.levels import SNS_LEVEL
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.traits import CommandTraits, Scope, Traits, fixed_cost
from trimaran.storage.records import SigningKey
from trimaran.storage.rights import Right

SIGNING_KEY_BYTES_MAX = 16 * 1024
"""Size limit of a private key together with its certificate."""


class CreateSigningKey(Command[Done], frozen=True, tag=110):
    """Store the key that signs SNS notifications, unless the cluster already has one. → `Done`."""

    traits = CommandTraits(
        SNS_LEVEL,
        Right.ADMINISTER,
        Scope.ONE_SHARD,
        adds_data=False,
        runs_while_paused=True,
        only_moves_messages=False,
        cost=fixed_cost,
    )

    key: SigningKey

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return len(self.key.private_key) + len(self.key.certificate) <= SIGNING_KEY_BYTES_MAX


class GetAwsState(Returns["AwsState"], frozen=True, tag=111):
    """Read the shared values. → `AwsState`."""

    traits = Traits(SNS_LEVEL, Right.ADMINISTER, Scope.ONE_SHARD)


class AwsState(msgspec.Struct, array_like=True, frozen=True, tag=111):
    """The shared values."""

    upgraded_ms: int
    """Cluster time at which the state reached level 8; 0 if the cluster was created at level 8 or later."""
    signing_key: SigningKey | None
