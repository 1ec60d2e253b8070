"""Base classes of operations and queries, and the outcome that many of them share."""

from __future__ import annotations

from typing import Generic, TypeVar

import msgspec

from trimaran.storage.operations.tags import outcome_tag

_OutcomeT_co = TypeVar("_OutcomeT_co", covariant=True)


class Returns(msgspec.Struct, Generic[_OutcomeT_co], array_like=True, frozen=True):
    """An operation or a query. The type argument is its outcome when it is not refused.

    Queries derive from this class directly. The argument only serves the type checker, which uses it to infer the
    result of `submit`.
    """


class Command(Returns[_OutcomeT_co], frozen=True):
    """An operation that changes the state: the leader appends it to the log, and every replica applies it."""

    @property
    def is_valid(self) -> bool:
        """Whether its values are safe to apply. A value that crashed the rules would crash every replica."""
        return True


class Done(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The operation succeeded and has no result."""
