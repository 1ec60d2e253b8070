"""The rule that stores the signing key of SNS notifications."""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.operations.aws import CreateSigningKey
from trimaran.storage.operations.command import Done
from trimaran.storage.work.unit_of_work import UnitOfWork


def create_signing_key(work: UnitOfWork, operation: CreateSigningKey) -> Done:
    """Store the key if it is the first. Gateways may race to create one, and must all end up with the same."""
    if work.state.get(keys.SIGNING_KEY) is None:
        work.state.put(keys.SIGNING_KEY, records.encode(operation.key))
    return Done()
