"""The cluster's answer to an operation."""

from __future__ import annotations

from typing import NamedTuple

from trimaran.storage.operations.entry import Outcome


class Reply(NamedTuple):
    """An outcome, and the block of message bodies that belongs to it (`Received`, `Page`), else empty."""

    outcome: Outcome
    block: memoryview
