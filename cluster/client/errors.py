"""Errors that a gateway gets instead of an answer."""

from __future__ import annotations

from typing import Literal

NO_MAJORITY = "this node does not reach a majority of the cluster"
NO_SHARD = "this node's shard does not answer"


class ClusterError(Exception):
    """The cluster could not answer in time.

    `outcome` is "not_done" when the operation surely has not taken effect and never will, "unknown" when it may have.
    """

    def __init__(self, outcome: Literal["not_done", "unknown"], detail: str) -> None:
        super().__init__(detail)
        self.outcome = outcome
        self.detail = detail
