"""Defines which of the messages that have left a queue are lost."""

from collections.abc import Mapping

LOSS_CAUSES = ("expired", "cancelled", "dropped", "purged")
"""The causes in a queue's balance by which a message leaves without an ack or a move."""


def lost(left_by: Mapping[str, int]) -> int:
    """Return the number of lost messages among those that have left a queue."""
    return sum(left_by[cause] for cause in LOSS_CAUSES)
