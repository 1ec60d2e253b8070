"""Decides whether a command has changed anything, for the audit log.

For most commands, the outcome says so. For the others, the records that the command has replaced arrive with the
outcome (`storage.replaced`).

In case of doubt, a command counts as a change. That happens if this module does not know the command's type, or if the
outcome comes without the records, as it does after a retry.
"""

from msgspec.structs import replace

from trimaran.api.access.sealing import SealError, SealFile, push_subject
from trimaran.storage import records
from trimaran.storage.operations.access_keys import AccessKeyEdited
from trimaran.storage.operations.authorities import Adopted
from trimaran.storage.operations.backup import ForgetBackups, ResumeCluster
from trimaran.storage.operations.bulk import ChangedInBulk
from trimaran.storage.operations.entry import Operation, Outcome
from trimaran.storage.operations.key_record import RequireEncryption
from trimaran.storage.operations.owners import SetOwner
from trimaran.storage.operations.push.commands import PushTargetPut, PutHttpSubscription
from trimaran.storage.operations.queues import QueuePut
from trimaran.storage.operations.quotas import PutQuota
from trimaran.storage.operations.redrive import CancelRedrive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import RegistrationPut
from trimaran.storage.operations.retries import RetriedNow
from trimaran.storage.operations.schedules import SchedulePut
from trimaran.storage.operations.settle import Nack, Settled
from trimaran.storage.operations.topics import TopicPut
from trimaran.storage.operations.workflows.commands import CancelWorkflow, SignalSent
from trimaran.storage.records.key_record import decode_key_record
from trimaran.storage.records.owners import decode_owner
from trimaran.storage.records.push import PushTarget, decode_push_target
from trimaran.storage.records.workflows import Phase, decode_workflow
from trimaran.storage.replaced import Replaced
from trimaran.storage.rules.redrive import RUNNING

_SUBSCRIPTION_FIELDS = ("filter", "filter_on", "enveloped", "dead_letter_queue")


def has_changed(operation: Operation, outcome: Outcome, replaced: Replaced | None, seal_file: SealFile) -> bool:
    """Whether a command has changed anything. `replaced` is None if it did not arrive with the outcome."""
    match outcome:
        case Refused():
            return False
        case _ if replaced is not None and replaced.is_adopted:
            return True
        case QueuePut() | TopicPut() | SchedulePut() | RegistrationPut() | Adopted():
            return outcome.changed
        case SignalSent():
            return not outcome.is_duplicate
        case RetriedNow():
            return outcome.count > 0
        case ChangedInBulk():
            return bool(outcome.changed)
        case AccessKeyEdited():
            return replace(outcome.key, revision=outcome.old.revision) != outcome.old
        case Settled() if isinstance(operation, Nack):
            return len(outcome.stale) < sum(claim.count for claim in operation.claims)
        case PushTargetPut() if replaced is not None and replaced.record is not None:
            if isinstance(operation, PutHttpSubscription) and _has_changed_subscription(operation, replaced):
                return True
            return _has_changed_target(decode_push_target(replaced.record), outcome.target, seal_file)
    return replaced is None or _has_changed_record(operation, replaced.record)


def _has_changed_record(operation: Operation, old: bytes | None) -> bool:
    if old is None:
        match operation:
            case SetOwner():
                return bool(operation.scope or operation.file_settings)
            case RequireEncryption():
                return operation.is_required
            case ForgetBackups():
                return operation.declines
        return not isinstance(operation, ResumeCluster)
    match operation:
        case PutQuota():
            return operation.quota not in records.decode_quotas(old)
        case SetOwner():
            owner = decode_owner(old)
            return (owner.scope, owner.file_settings) != (operation.scope, operation.file_settings)
        case CancelRedrive():
            return records.decode_redrive(old).state == RUNNING
        case CancelWorkflow():
            return decode_workflow(old).phase <= Phase.RUNNING
        case ForgetBackups(declines=True):
            return not records.decode_last_backup(old).is_declined
        case ResumeCluster():
            return records.decode_restore(old).is_paused
        case RequireEncryption():
            return decode_key_record(old).requires_encryption != operation.is_required
    return True


def _has_changed_target(old: PushTarget, new: PushTarget, seal_file: SealFile) -> bool:
    """The endpoints are compared after decryption, because encrypting the same endpoint twice gives different bytes."""
    # Times in an outcome are dates, and those in a record are not.
    settings = replace(new.settings, endpoint=old.settings.endpoint)
    if replace(new, settings=settings, version=old.version, created_ms=old.created_ms) != old:
        return True
    subject = push_subject(old.queue)
    try:
        sealer = seal_file.sealer()
        return sealer.open(subject, old.settings.endpoint) != sealer.open(subject, new.settings.endpoint)
    except SealError:
        return True


def _has_changed_subscription(put: PutHttpSubscription, replaced: Replaced) -> bool:
    if replaced.queue is None or replaced.subscription is None:
        return True
    settings = records.decode_queue(replaced.queue).settings
    old = records.decode_subscription(replaced.subscription)
    return put.applied_to(settings) != settings or any(
        getattr(old, name) != getattr(put, name) for name in _SUBSCRIPTION_FIELDS
    )
