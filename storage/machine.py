"""The state machine: the single entry point to the pure, deterministic queue rules.

`apply(state, index, entry)` executes every operation of a log entry and returns the outcomes. The same state, index and
entry produce the same writes and outcomes, byte for byte, on every replica and every `State`. The rules use no I/O, no
clock and no randomness: the leader stamps the time (`at_ms`), and gateways choose tokens, before the entry is
appended to the Raft log.

The life cycle of a message:

          send                 receive                  ack
    ────────────────▶ READY ─────────────▶ LEASED ───────────────▶ removed
       │              ▲  ▲                 │    │  ▲               ▲
       │ delay, at    │  │  lease expired, │    │  │ extend        │ expiry of a message that is not leased
       ▼              │  └── nack ─────────┤    │  └─┐             │ (or it moves to the dead-letter queue)
     DELAYED ─────────┘                    │    ▼
       ▲   delay ended                     │    nack with a delay
       └───────────────────────────────────┼────┘
                                           │ last attempt failed
                                           ▼
                    moved to the dead-letter queue and READY there, or DEAD if there is none

A rule that rejects an operation returns `Refused` and changes nothing. `storage.records` describes the stored records,
and `storage.queries.answer` reads them. `storage.rules` has a module for each kind of operation. `storage.work` has the
code and the caches that the operations of an entry share.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, get_args

import msgspec

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import SENDERS_LEVEL, STORED_REFUSALS_LEVEL
from trimaran.storage.operations.access_keys import AccessKeyOperation
from trimaran.storage.operations.authorities import AuthorityOperation, CopyKeyRights
from trimaran.storage.operations.aws import AddSigningKey, CreateSigningKey
from trimaran.storage.operations.backup import ForgetBackups, MarkRestored, RecordBackup, ResumeCluster
from trimaran.storage.operations.bulk import ChangeInBulk
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import (
    AnyOperation,
    Change,
    Forget,
    Item,
    Keyed,
    Management,
    Outcome,
    decode_entry,
    decode_outcome,
    encode_outcome,
    is_query,
)
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.key_record import (
    RecordKeys,
    RenewDigestSecret,
    RequireEncryption,
    ResealPushTarget,
    ResealSecret,
)
from trimaran.storage.operations.levels import AdoptMigration, RaiseLevel
from trimaran.storage.operations.messages import MessageOperation
from trimaran.storage.operations.owners import SetOwner
from trimaran.storage.operations.publish import Publish, Published
from trimaran.storage.operations.push.commands import PushOperation, ReportPushHealth, ResumePushTarget
from trimaran.storage.operations.queues import DeleteQueue, PutQueue, QueueOperation
from trimaran.storage.operations.quotas import QuotaOperation
from trimaran.storage.operations.receive import DeactivateConsumer, Receive, Received
from trimaran.storage.operations.redrive import RedriveOperation, StepRedrive
from trimaran.storage.operations.refusals import (
    CLUSTER_PAUSED,
    MALFORMED,
    MOVED,
    STALE_OPERATION,
    TARGETS_CHANGED,
    Refused,
)
from trimaran.storage.operations.registrations import RegistrationOperation
from trimaran.storage.operations.responses import StoreResponse
from trimaran.storage.operations.retries import RetryNow
from trimaran.storage.operations.schedules import FireSchedule, ScheduleOperation
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, EndLeases, Extend, Nack
from trimaran.storage.operations.shards.operations import (
    BeginSplit,
    CleanUpSplit,
    CopyQuotas,
    EndSplit,
    Fence,
    PutShardMap,
    SkipUsedIds,
)
from trimaran.storage.operations.sign_outs import SignOut
from trimaran.storage.operations.timers import RunTimers, SetCalendar
from trimaran.storage.operations.topics import DeleteTopic, PutSubscription, TopicOperation
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import (
    CancelJob,
    CancelWorkflow,
    CompleteStep,
    ContinueMessage,
    SendSignal,
    UploadWorkflow,
)
from trimaran.storage.replaced import REPLACING, observe
from trimaran.storage.rules import (
    access_keys,
    authorities,
    backup,
    held_copies,
    idempotency,
    key_record,
    links,
    messages,
    queues,
    quotas,
    redrive,
    references,
    registrations,
    schedules,
    splits,
    topics,
)
from trimaran.storage.rules.batches import EntryBlock
from trimaran.storage.rules.bulk import change_in_bulk
from trimaran.storage.rules.filter_indexes import step_indexing
from trimaran.storage.rules.owners import set_owner
from trimaran.storage.rules.publish import publish
from trimaran.storage.rules.push import targets as push_targets
from trimaran.storage.rules.receive import deactivate, receive
from trimaran.storage.rules.retries import retry_now
from trimaran.storage.rules.send import send
from trimaran.storage.rules.settle import end_leases, settle
from trimaran.storage.rules.sign_outs import sign_out
from trimaran.storage.rules.timers import run_timers
from trimaran.storage.rules.transactions import transact
from trimaran.storage.rules.upgrades import adopt_migration, raise_level
from trimaran.storage.rules.workflows import operations as workflows
from trimaran.storage.work.calendar_time import set_calendar
from trimaran.storage.work.unit_of_work import SubscriptionChange, UnitOfWork

SCHEDULE_SENDER = "(schedule)"
"""The recorded sender of a schedule's messages. No access key has this id."""
_REVIEWING = frozenset(
    (
        *get_args(AccessKeyOperation | AuthorityOperation),
        *(CopyKeyRights, MarkRestored, PutSubscription, ResumePushTarget, PutQueue, DeleteQueue),
    )
)
"""The operations that can restart a stopped subscription, or change the queue that its copies wait for."""


class Applied(msgspec.Struct, frozen=True):
    """An operation of the entry, with its outcome in both decoded and encoded form."""

    item: Item
    outcome: Outcome
    encoded: bytes
    replaced: bytes
    """The records that a management command has replaced, or nothing (`storage.replaced`)."""


class EntryResult(NamedTuple):
    """The result of applying an entry.

    `applied` has its operations in order. `more_ready` names the queues that may have more deliverable messages.
    `ended` has the ids of the messages that reached a final state, by queue.
    """

    applied: list[Applied]
    more_ready: set[str]
    ended: dict[str, list[range]]
    due_ms: float
    """The earliest due time of the timers that the entry set, or 0 if it left messages to index; otherwise inf."""
    is_upgrade: bool
    """Whether the entry has changed the level or the migration record."""
    deleted: list[str]
    """Queues that the entry has deleted. It may have created them again."""
    is_placement_changed: bool = False
    """Whether the entry has changed the shard's placement or the shard map."""
    is_calendar_changed: bool = False
    subscription_changes: Sequence[SubscriptionChange] = ()


def apply(state: State, index: int, entry: bytes | memoryview) -> EntryResult:
    """Apply every operation of the entry at `index`, in order."""
    at_ms, items = decode_entry(entry)
    work = UnitOfWork(state, index, at_ms)
    applied = []
    for item in items:
        outcome, encoded = _apply_once(work, item) if item.session else _apply_sessionless(work, item)
        applied.append(Applied(item, outcome, encoded, work.replaced))
        work.replaced = b""
    if work.keys:
        idempotency.finish(work)
    work.finish()
    return EntryResult(
        applied,
        work.more_ready,
        work.ended,
        work.due_ms,
        work.is_upgrade,
        work.deleted,
        work.is_placement_changed,
        work.is_calendar_changed,
        work.subscription_changes,
    )


def _apply_sessionless(work: UnitOfWork, item: Item) -> tuple[Outcome, bytes]:
    outcome = _dispatch(work, item.operation, EntryBlock(item.block, item.offset, item.operation.sender))
    return outcome, encode_outcome(outcome)


def _apply_once(work: UnitOfWork, item: Item) -> tuple[Outcome, bytes]:
    """Apply an operation of a session at most once: a retry gets the stored outcome.

    This follows section 6.3 of Ongaro's thesis, with a window of outcomes instead of a single one. A gateway has many
    operations in flight, and reports with `Forget` up to which sequence number it has received the outcomes.
    """
    session = work.session(item.session)
    operation = item.operation
    if type(operation) is Forget:
        if session.forget(operation.below):
            work.set_timer(work.now_ms, keys.TIMER_OUTCOMES, keys.u64(item.session))
        return Done(), b""
    if item.seq < session.record.below:
        outcome: Outcome = Refused(STALE_OPERATION)
        return outcome, encode_outcome(outcome)
    encoded = session.remembered(item.seq)
    if encoded:
        return decode_outcome(encoded), encoded
    # Ownership is checked after the stored outcomes, and its refusal is stored too. So `MOVED` proves that no copy of
    # the operation has taken effect in this shard, or ever will, and the gateway may submit it to another one.
    if work.ownership is None or work.ownership.owns_all(operation.resource_names):
        outcome = _dispatch(work, operation, EntryBlock(item.block, item.offset, operation.sender))
    else:
        outcome = Refused(MOVED)
    encoded = encode_outcome(outcome)
    if _has_effect(outcome) or (work.level >= STORED_REFUSALS_LEVEL and _is_final_refusal(outcome)):
        session.remember(item.seq, encoded)
    return outcome, encoded


def _is_final_refusal(outcome: Outcome) -> bool:
    """Whether this refusal reaches the client. If so, a delayed copy of the operation must not succeed afterwards."""
    # `TARGETS_CHANGED` never reaches the client: the leader routes the publish again.
    return type(outcome) is Refused and outcome.code != TARGETS_CHANGED


def _has_effect(outcome: Outcome) -> bool:
    """Whether applying the operation twice would differ from applying it once. An empty receive is safe to repeat."""
    return not (type(outcome) is Refused or (type(outcome) is Received and not outcome.deliveries))


# --- operations -------------------------------------------------------------------------------------------------------


def _dispatch(work: UnitOfWork, operation: AnyOperation, bodies: EntryBlock) -> Outcome:
    if is_query(operation) or not operation.is_valid:
        return Refused(MALFORMED)
    if work.is_paused and not operation.traits.runs_while_paused:
        return Refused(CLUSTER_PAUSED)
    if type(operation) in _REVIEWING:
        held_copies.start_review(work, operation)
    if type(operation) in REPLACING:
        return observe(work, operation, partial(_run, work, operation, bodies))
    return _run(work, operation, bodies)


def _run(work: UnitOfWork, operation: Change, bodies: EntryBlock) -> Outcome:
    match operation:
        case Send():
            return _with_keys(work, send, operation, bodies) if operation.keys else send(work, operation, bodies)
        case Receive():
            return receive(work, operation)
        case Ack() | Nack() | Extend():
            return settle(work, operation)
        case Keyed():
            return _apply_keyed(work, operation, bodies)
        case RunTimers():
            return run_timers(work, operation.steps_max)
        case Transaction():
            return _link(work, operation, transact(work, operation, bodies, _dispatch))
        case Publish():
            return _with_keys(work, publish, operation, bodies) if operation.keys else publish(work, operation, bodies)
        case CompleteStep() | UploadWorkflow() | ContinueMessage() | CancelWorkflow() | CancelJob() | SendSignal():
            return workflows.apply(work, operation, bodies)
        case FireSchedule():
            if work.level >= SENDERS_LEVEL:
                bodies = msgspec.structs.replace(bodies, sender=SCHEDULE_SENDER)
            return schedules.fire_schedule(work, operation, bodies)
        case StepRedrive():
            return redrive.step_redrive(work, operation)
        case StepIndexing():
            return step_indexing(work, operation)
        case DeactivateConsumer():
            return deactivate(work, operation)
        case ReportPushHealth():
            return push_targets.apply(work, operation)
        case EndLeases():
            return end_leases(work, operation)
        case SetCalendar():
            return set_calendar(work, operation)
        case RaiseLevel():
            return raise_level(work, operation)
        case AddSigningKey():
            return topics.add_signing_key(work, operation)
        case CreateSigningKey():
            return topics.create_signing_key(work, operation)
        case AdoptMigration():
            return adopt_migration(work, operation)
        case RecordBackup() | ForgetBackups() | MarkRestored() | ResumeCluster():
            return backup.apply(work, operation)
        case RecordKeys() | RequireEncryption() | ResealSecret() | ResealPushTarget() | RenewDigestSecret():
            return key_record.apply(work, operation)
        case PutShardMap() | BeginSplit() | Fence() | EndSplit() | SkipUsedIds() | CleanUpSplit() | CopyQuotas():
            return splits.apply(work, operation)
        case CopyKeyRights():
            return authorities.apply(work, operation)
        case Forget():
            return Refused(MALFORMED)  # `Forget` needs a session
        case _:
            return _link(work, operation, _dispatch_management(work, operation))


def _link(work: UnitOfWork, operation: AnyOperation, outcome: Outcome) -> Outcome:
    """Link the names of an operation that has succeeded, and return its outcome."""
    if type(outcome) is not Refused:
        links.link(work, operation.resource_names)
    return outcome


def _dispatch_management(work: UnitOfWork, operation: Management) -> Outcome:
    if isinstance(operation, MessageOperation):
        return messages.apply(work, operation)
    if isinstance(operation, DeleteQueue | DeleteTopic):
        return references.delete(work, operation)
    if isinstance(operation, QueueOperation):
        return queues.apply(work, operation)
    if isinstance(operation, TopicOperation):
        return topics.apply(work, operation)
    if isinstance(operation, ScheduleOperation):
        return schedules.apply(work, operation)
    if isinstance(operation, RedriveOperation):
        return redrive.apply(work, operation)
    if isinstance(operation, RegistrationOperation):
        return registrations.apply(work, operation)
    if isinstance(operation, QuotaOperation):
        return quotas.apply(work, operation)
    if isinstance(operation, PushOperation):
        return push_targets.apply(work, operation)
    if isinstance(operation, RetryNow):
        return retry_now(work, operation)
    if isinstance(operation, StoreResponse):
        return operation.response or Refused(MALFORMED)
    if isinstance(operation, ChangeInBulk):
        return change_in_bulk(work, operation, _dispatch_management)
    if isinstance(operation, SetOwner):
        return set_owner(work, operation)
    if isinstance(operation, SignOut):
        return sign_out(work, operation)
    if isinstance(operation, AuthorityOperation):
        return authorities.apply(work, operation)
    outcome = access_keys.apply(work, operation)
    quotas.forget_replaced(work)
    return outcome


def _apply_keyed(work: UnitOfWork, operation: Keyed, bodies: EntryBlock) -> Outcome:
    outcome = idempotency.find_outcome(work, operation)
    if outcome is None:
        outcome = _dispatch(work, operation.operation, bodies)
        if _has_effect(outcome):
            idempotency.remember(work, operation, outcome)
    return outcome


def _with_keys[Combined: (Send, Publish)](
    work: UnitOfWork,
    rule: Callable[[UnitOfWork, Combined, EntryBlock], Sent | Published | Refused],
    operation: Combined,
    bodies: EntryBlock,
) -> Outcome:
    outcome = idempotency.check_unused(work, operation.keys) or rule(work, operation, bodies)
    if not isinstance(outcome, Refused):
        idempotency.remember_parts(work, operation.keys, outcome)
    return outcome
