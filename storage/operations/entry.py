"""Log entries: the unions of all operations and outcomes, and their encoding.

An *operation* is proposed by the leader and applied by every replica. A *query* reads the leader's applied state and
writes nothing. Both produce an *outcome*. A rule that rejects an operation returns `Refused`; it never raises.

Each subject has a module in this package, which ends with unions of its operations, queries and outcomes. This module
combines them. It also checks their tags (`storage.operations.tags`) and traits (`storage.operations.traits`).

The connection between gateway and shard uses the same encoding as the Raft log, so a shard proposes the bytes that it
received without re-encoding them:

    item  = session u64 | seq u64 | operation_bytes u32 | block_bytes u32 | operation (msgpack) | block (raw)
    entry = kind u8 | at_ms u64 | item*

`kind` belongs to the Raft engine. It is `ENTRY_KIND` for these entries. The engine's own entries (no-ops and membership
changes) have other kinds and hold no items.

`session` and `seq` form the operation's id: `session` identifies one run of one gateway, and `seq` numbers its
operations from 1. Session 0 is the leader itself. The outcomes of its operations (`RunTimers`, `FireSchedule`,
`StepRedrive`, `StepIndexing`) are not stored. `block` carries message bodies (see `storage.block`), and is empty unless
the operation adds messages.
"""

import struct
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Any, Self, TypeIs, get_args

import msgspec

from trimaran.storage.limits import ACCESS_KEY_ID_MAX, fits
from trimaran.storage.operations.access_keys import AccessKeyOperation, AccessKeyOutcome, AccessKeyQuery
from trimaran.storage.operations.authorities import AuthorityOperation, AuthorityOutcome, AuthorityQuery, CopyKeyRights
from trimaran.storage.operations.aws import (
    AddSigningKey,
    AwsState,
    CreateSigningKey,
    GetAwsState,
    ListSigningKeys,
    SigningKeyList,
)
from trimaran.storage.operations.backup import BackupOperation, BackupStatus, GetBackupStatus
from trimaran.storage.operations.bulk import Boundary, ChangedInBulk, ChangeInBulk, GetBoundary
from trimaran.storage.operations.command import Command, Done, Returns, level_of
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.key_record import KeyRecordOperation
from trimaran.storage.operations.levels import (
    AdoptMigration,
    CurrentLevel,
    FindIdempotencyKey,
    IdempotencyKeyFound,
    RaiseLevel,
)
from trimaran.storage.operations.messages import MessageOperation, MessageOutcome, MessageQuery
from trimaran.storage.operations.owners import ListOwners, OwnerList, SetOwner
from trimaran.storage.operations.publish import Publish, Published, PublishedWithRepeats
from trimaran.storage.operations.push.commands import PushOperation, PushTargetPut, ReportPushHealth
from trimaran.storage.operations.push.queries import PushQuery, PushQueryOutcome
from trimaran.storage.operations.queues import QueueOperation, QueueOutcome, QueueQuery
from trimaran.storage.operations.quotas import QuotaOperation, QuotaOutcome, QuotaQuery
from trimaran.storage.operations.receive import DeactivateConsumer, Receive, Received, ReceivedWithOrigins
from trimaran.storage.operations.redrive import RedriveOperation, RedriveOutcome, RedriveQuery, StepRedrive
from trimaran.storage.operations.references import DependentList, ListDependents
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import RegistrationOperation, RegistrationOutcome, RegistrationQuery
from trimaran.storage.operations.responses import StoredResponse, StoreResponse
from trimaran.storage.operations.retries import FindRetries, RetriedNow, RetriesFound, RetryNow
from trimaran.storage.operations.schedules import FireSchedule, ScheduleOperation, ScheduleOutcome, ScheduleQuery
from trimaran.storage.operations.search import SearchOutcome, SearchQuery
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import EndLeases, Settled, SettleOperation
from trimaran.storage.operations.shards.operations import ShardOperation, ShardOutcome, ShardQuery
from trimaran.storage.operations.sign_outs import GetSignOuts, SignOut, SignOutList
from trimaran.storage.operations.stuck import StuckOutcome, StuckQuery
from trimaran.storage.operations.tags import check_tags
from trimaran.storage.operations.timers import RunTimers, SetCalendar, TimersRun
from trimaran.storage.operations.topics import TopicOperation, TopicOutcome, TopicQuery
from trimaran.storage.operations.traits import (
    CommandTraits,
    QueueLayout,
    Scope,
    Traits,
    check_traits,
    management_traits,
)
from trimaran.storage.operations.transactions import Committed, Transaction
from trimaran.storage.operations.workflows.commands import WorkflowOperation, WorkflowOutcome
from trimaran.storage.operations.workflows.queries import WorkflowQuery, WorkflowQueryOutcome
from trimaran.storage.rights import Need, Right

ITEM_HEADER = struct.Struct("<QQII")
ENTRY_HEADER = struct.Struct("<BQ")
ENTRY_KIND = 0


# --- operations: proposed, appended to the Raft log, applied by every replica -----------------------------------------


class Forget(Command[Done], frozen=True, tag=10):
    """Delete the session's stored outcomes with a `seq` below `below`. The gateway has received all of them."""

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=False)

    below: int


Management = (
    MessageOperation
    | QueueOperation
    | TopicOperation
    | ScheduleOperation
    | RedriveOperation
    | RegistrationOperation
    | QuotaOperation
    | AccessKeyOperation
    | SignOut
    | PushOperation
    | RetryNow
    | ChangeInBulk
    | StoreResponse
    | SetOwner
    | AuthorityOperation
)
"""Administrative operations, as opposed to those that send, receive and settle messages."""

ClientOperation = Send | Receive | SettleOperation | Publish | Transaction | WorkflowOperation | Management
"""An operation that a client can request, without the `Keyed` wrapper."""


def _cost_of_keyed(keyed: Keyed, layout: QueueLayout) -> int:
    return keyed.operation.cost(layout)


class Keyed(Command[Any], frozen=True, tag=11):
    """Apply an operation at most once for the client's `Idempotency-Key`. The outcome is that of `operation`.

    Its level, names, rights and cost are those of `operation` too.
    """

    traits = management_traits(Right.ADMINISTER, Scope.ONE_SHARD, adds_data=True, cost=_cost_of_keyed)

    key: bytes
    """The 16-byte digest of the idempotency key."""
    fingerprint: bytes
    """The 16-byte digest of the whole request. Reusing the key for a different request is refused."""
    operation: ClientOperation
    owner: str = ""
    """The access key that is charged for the idempotency record; empty if there is none."""

    @property
    def inner(self) -> ClientOperation:
        return self.operation

    @property
    def sender(self) -> str:
        return self.operation.sender

    def with_inner(self, inner: Any) -> Self:
        return msgspec.structs.replace(self, operation=inner)

    @property
    def is_valid(self) -> bool:
        has_more_keys = isinstance(self.operation, Send | Publish) and bool(self.operation.keys)
        return len(self.key) == 16 and fits(self.owner, ACCESS_KEY_ID_MAX) and not has_more_keys

    @property
    def level_required_by_values(self) -> int:
        return level_of(self.operation)

    @property
    def resource_names(self) -> tuple[str, ...]:
        return self.operation.resource_names

    @property
    def adds_data(self) -> bool:
        return self.operation.adds_data

    def required_rights(self) -> list[Need]:
        return self.operation.required_rights()


Change = (
    ClientOperation
    | Keyed
    | Forget
    | RunTimers
    | SetCalendar
    | FireSchedule
    | StepRedrive
    | StepIndexing
    | RaiseLevel
    | AdoptMigration
    | CreateSigningKey
    | AddSigningKey
    | DeactivateConsumer
    | EndLeases
    | ReportPushHealth
    | BackupOperation
    | KeyRecordOperation
    | ShardOperation
    | CopyKeyRights
)


# --- queries: answered by the leader from its applied state -----------------------------------------------------------


Query = (
    MessageQuery
    | QueueQuery
    | TopicQuery
    | ScheduleQuery
    | RedriveQuery
    | RegistrationQuery
    | QuotaQuery
    | AccessKeyQuery
    | GetSignOuts
    | SearchQuery
    | StuckQuery
    | FindIdempotencyKey
    | GetAwsState
    | ListSigningKeys
    | GetBackupStatus
    | ShardQuery
    | WorkflowQuery
    | PushQuery
    | FindRetries
    | GetBoundary
    | ListOwners
    | ListDependents
    | AuthorityQuery
)
AnyOperation = Change | Query
"""Every operation and query, as a union for decoding and for exhaustive matching."""
_QUERIES = frozenset(get_args(Query))


def is_query(operation: Operation) -> TypeIs[Query]:
    """Whether an operation is read-only. This runs for every operation, and `isinstance` on the union takes 3 µs."""
    return type(operation) in _QUERIES


# --- outcomes ---------------------------------------------------------------------------------------------------------


Outcome = (
    Refused
    | Done
    | TimersRun
    | Sent
    | Received
    | ReceivedWithOrigins
    | RetriedNow
    | RetriesFound
    | ChangedInBulk
    | Boundary
    | StoredResponse
    | Settled
    | Published
    | PublishedWithRepeats
    | MessageOutcome
    | Committed
    | QueueOutcome
    | TopicOutcome
    | ScheduleOutcome
    | RedriveOutcome
    | RegistrationOutcome
    | QuotaOutcome
    | AccessKeyOutcome
    | SignOutList
    | SearchOutcome
    | StuckOutcome
    | CurrentLevel
    | IdempotencyKeyFound
    | AwsState
    | SigningKeyList
    | BackupStatus
    | ShardOutcome
    | WorkflowOutcome
    | WorkflowQueryOutcome
    | PushTargetPut
    | PushQueryOutcome
    | OwnerList
    | DependentList
    | AuthorityOutcome
)

Operation = Returns[Outcome]
"""An operation or query with any outcome."""


# --- encoding ---------------------------------------------------------------------------------------------------------

check_tags(get_args(AnyOperation))
check_tags(get_args(Outcome))
for _kind in get_args(AnyOperation):
    check_traits(_kind, Traits if _kind in _QUERIES else CommandTraits)

_encoder = msgspec.msgpack.Encoder()
_operation_decoder: msgspec.msgpack.Decoder[AnyOperation] = msgspec.msgpack.Decoder(AnyOperation)
_outcome_decoder: msgspec.msgpack.Decoder[Outcome] = msgspec.msgpack.Decoder(Outcome)


class Item(msgspec.Struct, frozen=True):
    """An operation with its id and its message block, as it is sent and as it is stored in the Raft log."""

    session: int
    seq: int
    operation: AnyOperation
    block: memoryview
    offset: int
    """The offset of the block in the entry."""


def encode_item(session: int, seq: int, operation: Operation, block: bytes | memoryview = b"") -> bytes:
    """Encode one item."""
    encoded = _encoder.encode(operation)
    return b"".join((ITEM_HEADER.pack(session, seq, len(encoded), len(block)), encoded, block))


def decode_items(data: bytes | memoryview, offset: int = 0) -> Iterator[tuple[Item, memoryview]]:
    """Decode the items in `data` from `offset` to the end, and yield each with its encoded bytes.

    Raises `ValueError` if the bytes are not valid items.
    """
    view = memoryview(data)
    end = len(view)
    while offset < end:
        operation_start = offset + ITEM_HEADER.size
        if operation_start > end:
            raise ValueError("an item is truncated")
        session, seq, operation_bytes, block_bytes = ITEM_HEADER.unpack_from(view, offset)
        start = offset
        block_start = operation_start + operation_bytes
        offset = block_start + block_bytes
        if offset > end:
            raise ValueError("an item is truncated")
        try:
            operation = _operation_decoder.decode(view[operation_start:block_start])
        except msgspec.MsgspecError as error:
            raise ValueError(f"an operation cannot be decoded: {error}") from error
        yield Item(session, seq, operation, view[block_start:offset], block_start), view[start:offset]


def block_of(item: bytes | memoryview) -> memoryview:
    """Return the block of an encoded item, without decoding the operation."""
    _, _, operation_bytes, _ = ITEM_HEADER.unpack_from(item)
    return memoryview(item)[ITEM_HEADER.size + operation_bytes :]


def encode_entry(at_ms: int, items: Iterable[bytes | memoryview]) -> bytes:
    """Encode a log entry from the leader's timestamp and encoded items."""
    return b"".join((ENTRY_HEADER.pack(ENTRY_KIND, at_ms), *items))


def decode_entry(entry: bytes | memoryview) -> tuple[int, Iterator[Item]]:
    """Decode a log entry into its timestamp and its items. Item offsets are relative to the entry."""
    _, at_ms = ENTRY_HEADER.unpack_from(entry, 0)
    return at_ms, map(itemgetter(0), decode_items(entry, ENTRY_HEADER.size))


def encode_outcome(outcome: Outcome) -> bytes:
    """Encode an outcome."""
    return _encoder.encode(outcome)


def decode_outcome(data: bytes | memoryview) -> Outcome:
    """Decode an outcome. Raises `ValueError` (a base class of msgspec's errors) for invalid bytes."""
    return _outcome_decoder.decode(data)
