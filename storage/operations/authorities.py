"""Operations, queries and outcomes about the rights on which resources run (`storage.authorities`)."""

from typing import Literal

import msgspec

from trimaran.storage.levels import DEAD_LETTER_RIGHTS_LEVEL, LEVEL_MIN, STOP_PREVIEWS_LEVEL
from trimaran.storage.limits import ID_END
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.owners import is_resource, kind_of, name_of
from trimaran.storage.operations.traits import Scope, Traits, management_traits
from trimaran.storage.records import KeyGrant
from trimaran.storage.records.authorities import Actor
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import KEY_ID


class Adopt(Command["Adopted"], frozen=True, tag=280):
    """Let a subscription, schedule, push target or dead-letter setting run on the rights of `actor` too."""

    traits = management_traits(Right.LOOK, Scope.ONE_SHARD, adds_data=False)

    resource: str
    actor: Actor | None = None

    @property
    def is_valid(self) -> bool:
        return is_resource(self.resource) and not self.resource.startswith(("topic:", "quota:"))

    @property
    def level_required_by_values(self) -> int:
        return DEAD_LETTER_RIGHTS_LEVEL if self.resource.startswith("queue:") else LEVEL_MIN

    @property
    def resource_names(self) -> tuple[str, ...]:
        return (name_of(self.resource),)

    def required_rights(self) -> list[Need]:
        right = Right.READ_SCHEDULES if self.resource.startswith("schedule:") else Right.LOOK
        return [Need(right, name_of(self.resource), kind_of(self.resource))]


class NameSuccessor(Command[Done], frozen=True, tag=281):
    """Let the key `successor` take over the resources and the results of the key `id`, which may be revoked already."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    id: str
    successor: str

    @property
    def is_valid(self) -> bool:
        return self.id != self.successor and all(map(KEY_ID.fullmatch, (self.id, self.successor)))


class CopyKeyRights(Command[Done], frozen=True, tag=282):
    """Replace a data shard's copy of the keys' grants and successors, unless it has a later one."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    version: int
    """Grows with every change of the keys (`cluster.client.shards.quota_copies.copy_version`)."""
    grants: dict[str, tuple[KeyGrant, ...]]
    successors: dict[str, str]

    @property
    def is_valid(self) -> bool:
        return 0 <= self.version < ID_END and all(map(KEY_ID.fullmatch, (*self.grants, *self.successors)))


class GetKeyRights(Returns["KeyRights"], frozen=True, tag=283):
    """Get the grants and successors of all access keys."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)


class FindInterruptions(Returns["Interruptions"], frozen=True, tag=284):
    """Examine a page of one shard's subscriptions, schedules, push targets and dead-letter settings."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD)

    after: bytes = b""
    """The `after` of the previous page."""
    only: str = ""
    """Examine only this schedule, push target or queue."""

    @property
    def level_required_by_values(self) -> int:
        return STOP_PREVIEWS_LEVEL if self.only else LEVEL_MIN


class PreviewStops(Returns["Interruptions"], frozen=True, tag=285):
    """Like `FindInterruptions`, but find what runs now and would stop if `key` had these grants. Redrives count too."""

    traits = Traits(Right.ADMINISTER, Scope.ONE_SHARD, level=STOP_PREVIEWS_LEVEL)

    key: str
    grants: tuple[KeyGrant, ...] = ()
    """Empty for a revocation."""
    successor: str = ""
    """A key that is named as its successor first."""
    after: bytes = b""


class Adopted(msgspec.Struct, array_like=True, frozen=True, tag=280):
    """The resource runs on the key's rights."""

    changed: bool


class KeyRights(msgspec.Struct, array_like=True, frozen=True, tag=283):
    """The grants and successors by key, as of the log entry `changed_index`."""

    changed_index: int
    grants: dict[str, tuple[KeyGrant, ...]]
    successors: dict[str, str]


class Interruption(msgspec.Struct, array_like=True, frozen=True):
    """A resource that is stopped, or a subscription whose queue has missed messages."""

    resource: str
    cause: Literal["right-ended", "new-queue", "missed"]
    keys: list[str]
    """The keys that lack a right."""
    queue: str = ""
    missed: int = 0


class Interruptions(msgspec.Struct, array_like=True, frozen=True, tag=284):
    """The interruptions in one page. `after` is None in the last page."""

    found: list[Interruption]
    after: bytes | None = None


class InterruptionWithHeld(Interruption, frozen=True):
    """An interruption, with the number of copies that a subscription holds."""

    held: int = 0


class InterruptionsWithHeld(Interruptions, frozen=True, tag=285):
    """The outcome of `FindInterruptions` from level 14 on."""

    found: list[InterruptionWithHeld]  # type: ignore[assignment]


AuthorityOperation = Adopt | NameSuccessor
AuthorityQuery = GetKeyRights | FindInterruptions | PreviewStops
AuthorityOutcome = Adopted | KeyRights | Interruptions | InterruptionsWithHeld
