"""The query for the resources that refer to a queue or topic (`storage.references`)."""

import msgspec

from trimaran.storage.levels import REFERENCES_LEVEL
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.owners import name_of
from trimaran.storage.operations.traits import Scope, Traits
from trimaran.storage.records.references import Dependent
from trimaran.storage.rights import Right


class ListDependents(Returns["DependentList"], frozen=True, tag=410):
    """List a page of the resources that refer to `queue:NAME` or `topic:NAME`, which need not exist."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD, level=REFERENCES_LEVEL)

    resource: str
    after: bytes = b""
    """The `after` of the previous page."""

    @property
    def resource_names(self) -> tuple[str, ...]:
        return (name_of(self.resource),)


class DependentList(msgspec.Struct, array_like=True, frozen=True, tag=410):
    """A page of dependents, which may be empty. `after` is None in the last page."""

    dependents: list[Dependent]
    after: bytes | None = None
    scopes: dict[str, list[str]] = {}
    """For the dependents that a deletion would change, the scope of the definitions file that owns them, if any."""
    held: dict[str, int] = {}
    """For the subscriptions that a deletion would delete, the number of copies that they hold."""
