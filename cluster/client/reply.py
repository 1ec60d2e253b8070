"""The cluster's answer to an operation."""

from __future__ import annotations

from typing import Generic, NamedTuple

from trimaran.storage.operations.entry import OutcomeT_co


class Reply(NamedTuple, Generic[OutcomeT_co]):
    """An outcome, and the block of message bodies that belongs to it (`Received`, `Page`), else empty."""

    outcome: OutcomeT_co
    block: memoryview
