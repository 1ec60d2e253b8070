"""Operations, queries and outcomes of shards. Only gateways and the controller submit them.

The operations of a split carry the number of their change. They are idempotent, and have no effect once that change has
ended, so a controller that was replaced can do no harm.
"""

from typing import Any, Literal

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns, level_of
from trimaran.storage.operations.owners import ListOwners
from trimaran.storage.operations.push.queries import ListPushTargets
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.schedules import ListSchedules
from trimaran.storage.operations.search import SearchMessages
from trimaran.storage.operations.stuck import FindFailingSchedules
from trimaran.storage.operations.topics import ListTopics
from trimaran.storage.operations.traits import Scope, Traits, management_traits
from trimaran.storage.operations.workflows.queries import FindWorkflow
from trimaran.storage.records import Quota, Usage
from trimaran.storage.records.shards import Placement, ShardMap, Step
from trimaran.storage.rights import Right


class PutShardMap(Command[Done], frozen=True, tag=140):
    """Replace the shard map, if the new version directly follows the stored one."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    shard_map: ShardMap


class BeginSplit(Command["ShardPlacement"], frozen=True, tag=141):
    """Record that the names matching `patterns` are to leave. From now on, a link across them is a conflict."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    change: int
    steps: tuple[Step, ...]
    """The steps of the map before the split."""
    patterns: tuple[str, ...]
    is_assignment: bool = False

    @property
    def is_valid(self) -> bool:
        return bool(self.patterns)


class Fence(Command["ShardPlacement"], frozen=True, tag=142):
    """Stop serving the names that are to leave, unless there is a conflict."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    change: int


class EndSplit(Command["ShardPlacement"], frozen=True, tag=143):
    """Lift the fence, and from now on serve the names that `steps` give to `shard`.

    For a cancelled split, these are the same steps as before.

    It must not get new fields: each founder of a shard writes it into its own log, and founders may run two releases.
    """

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    change: int
    shard: int
    steps: tuple[Step, ...]


class SkipUsedIds(Command[Done], frozen=True, tag=153):
    """Make the new queues of an assignment's target continue after the ids that `GetUsedIds` found in its source."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    count: int


class CleanUpSplit(Command["ShardPlacement"], frozen=True, tag=144):
    """Delete the next few queues, topics and schedules that belong to another shard."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)


class CopyQuotas(Command[Done], frozen=True, tag=145):
    """Give a data shard the quotas of shard 0, and the usage of each in all other data shards."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    version: int
    """The index of the entry in shard 0 that last changed a quota. An older version than the stored one is ignored."""
    quotas: list[Quota]
    elsewhere: list[Usage]

    @property
    def is_valid(self) -> bool:
        return len(self.quotas) == len(self.elsewhere) and self.version >= 0


class GetShardMap(Returns["CurrentShardMap"], frozen=True, tag=146):
    """Read the shard map from shard 0."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)


class GetPlacement(Returns["ShardPlacement"], frozen=True, tag=147):
    """Read a shard's placement."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)


class GetUsedIds(Returns["UsedIdCount"], frozen=True, tag=152):
    """Read the highest number of message ids that a deleted queue of a shard has used."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)


class ListNames(Returns["NamePage"], frozen=True, tag=148):
    """List a shard's queues, topics and schedules, and the links between them. Families are computed from these."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)

    after: bytes = b""
    """`NamePage.after` of the previous page."""


Listing = (
    ListQueues
    | ListTopics
    | ListSchedules
    | SearchMessages
    | FindFailingSchedules
    | ListPushTargets
    | ListOwners
    | FindWorkflow
)
"""The queries whose results come from all shards."""


class ListPart(Returns[Any], frozen=True, tag=149):
    """Answer a listing for this shard's names, unless names may have left it that the gateway still expects here."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)

    steps: int
    """The number of steps in the gateway's map."""
    query: Listing
    shard: int | None = None
    """The shard that the gateway expects. Until `EndSplit`, a new shard still has the names of its parent."""

    @property
    def level_required_by_values(self) -> int:
        return level_of(self.query)


# --- outcomes ---------------------------------------------------------------------------------------------------------


class CurrentShardMap(msgspec.Struct, array_like=True, frozen=True, tag=146):
    """The shard map."""

    shard_map: ShardMap


class ShardPlacement(msgspec.Struct, array_like=True, frozen=True, tag=147):
    """A shard's placement."""

    placement: Placement


class UsedIdCount(msgspec.Struct, array_like=True, frozen=True, tag=152):
    """A number of message ids."""

    count: int


class NameInfo(msgspec.Struct, array_like=True, frozen=True):
    """A queue, topic or schedule. The other fields are those of a queue."""

    name: str
    kind: Literal["queue", "topic", "schedule"]
    stored_bytes: int = 0
    """The size of its messages, with the usual overhead for each."""
    sent: int = 0
    delivered: int = 0
    is_temporary: bool = False
    """Whether it is deleted when it is unused."""


class NamePage(msgspec.Struct, array_like=True, frozen=True, tag=148):
    """A page of names, and of pairs of names that must stay in one shard. A linked name need not exist yet."""

    names: list[NameInfo]
    links: list[tuple[str, str]]
    after: bytes | None
    """Where the next page starts; None after the last."""


ShardOperation = PutShardMap | BeginSplit | Fence | EndSplit | SkipUsedIds | CleanUpSplit | CopyQuotas
ShardQuery = GetShardMap | GetPlacement | GetUsedIds | ListNames | ListPart
ShardOutcome = CurrentShardMap | ShardPlacement | UsedIdCount | NamePage
