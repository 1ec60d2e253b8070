"""The cluster's response to an operation."""

from __future__ import annotations

from typing import Generic, NamedTuple

from trimaran.storage.operations.entry import OutcomeT_co


class Reply(NamedTuple, Generic[OutcomeT_co]):
    """An outcome and its block: message bodies, the records that a command has replaced, or nothing."""

    outcome: OutcomeT_co
    block: memoryview
