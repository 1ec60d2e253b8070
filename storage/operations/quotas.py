"""Operations, queries and outcomes of quotas."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import Quota, Usage
from trimaran.storage.roles import is_pattern


class PutQuota(Command["QuotaPut"], frozen=True, tag=operation_tag):
    """Set a quota, or replace the one of the same pattern. See `storage.records.Quota`."""

    quota: Quota

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return is_pattern(self.quota.pattern) and min(msgspec.structs.astuple(self.quota)[1:]) >= 0


class DeleteQuota(Command[Done], frozen=True, tag=operation_tag):
    """Delete a quota."""

    pattern: str


class ListQuotas(Returns["QuotaList"], frozen=True, tag=operation_tag):
    """List all quotas by pattern, with their usage."""


class QuotaPut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The quota is set."""

    created: bool
    """Whether no quota with this pattern existed before."""


class QuotaList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Quotas, and the usage of each."""

    quotas: list[Quota]
    used: list[Usage]


QuotaOperation = PutQuota | DeleteQuota
QuotaQuery = ListQuotas
QuotaOutcome = QuotaPut | QuotaList
