"""Decides whether a command has changed anything, for the audit log.

For most commands, the outcome says whether anything changed. For the remaining commands, the gateway reads the resource
beforehand, and checks whether the resource is already in the state that the command asks for.

In case of doubt, a command counts as a change. That happens if this module does not know the command's type, or if the
resource cannot be read.
"""

from __future__ import annotations

from msgspec.structs import replace

from trimaran.api.access.audit_details import READ_TIMEOUT_MS
from trimaran.api.access.sealing import SealError, SealFile, push_subject
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.router import ShardRouter
from trimaran.storage.operations.access_keys import AccessKeyEdited
from trimaran.storage.operations.authorities import Adopted
from trimaran.storage.operations.backup import ForgetBackups, GetBackupStatus, ResumeCluster
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Operation, Outcome, OutcomeT
from trimaran.storage.operations.key_record import RequireEncryption
from trimaran.storage.operations.owners import ListOwners, SetOwner, name_of
from trimaran.storage.operations.push.commands import PutHttpSubscription, PutPushTarget, ResumePushTarget
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.queues import GetQueue, QueuePut
from trimaran.storage.operations.quotas import ListQuotas, PutQuota, QuotaPut
from trimaran.storage.operations.redrive import CancelRedrive, GetRedrive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import RegistrationPut
from trimaran.storage.operations.retries import RetriedNow
from trimaran.storage.operations.schedules import SchedulePut
from trimaran.storage.operations.settle import Nack, Settled
from trimaran.storage.operations.topics import ListSubscriptions, TopicPut
from trimaran.storage.operations.workflows.commands import CancelWorkflow
from trimaran.storage.operations.workflows.queries import GetWorkflow
from trimaran.storage.records.push import Health
from trimaran.storage.records.workflows import Phase
from trimaran.storage.rules.redrive import RUNNING
from trimaran.storage.subscription_queues import subscription_queue

_SUBSCRIPTION_FIELDS = ("filter", "filter_on", "enveloped", "dead_letter_queue")


class _UnreadableError(Exception):
    """A query was refused, usually because its resource does not exist."""


def has_changed(operation: Operation, outcome: Outcome, *, was_redundant: bool) -> bool:
    """Whether a command has changed anything.

    `was_redundant` is the result of calling `is_redundant` before the command ran.
    """
    match outcome:
        case Refused():
            return False
        case QueuePut() | TopicPut() | SchedulePut() | RegistrationPut() | Adopted():
            return outcome.changed
        # Ignore `was_redundant` here. If this request is a retry, its first attempt may have created the quota. The
        # read before the retry then found the quota already in place, although this request created it.
        case QuotaPut(created=True):
            return True
        case RetriedNow():
            return outcome.count > 0
        case AccessKeyEdited():
            return replace(outcome.key, revision=outcome.old.revision) != outcome.old
        case Settled() if isinstance(operation, Nack):
            return len(outcome.stale) < sum(claim.count for claim in operation.claims)
    return not was_redundant


async def is_redundant(client: ShardRouter, seal_file: SealFile, operation: Operation) -> bool:
    """Read the resource that a command is about to write, and return whether the command would leave it unchanged.

    For many types of command, the outcome will say whether anything changed. For those types, read nothing and return
    False.
    """
    try:
        return await _is_already_applied(client, seal_file, operation)
    except (ClusterError, SealError, _UnreadableError):
        return False


async def _is_already_applied(client: ShardRouter, seal_file: SealFile, operation: Operation) -> bool:
    match operation:
        case PutQuota():
            return operation.quota in (await _read(client, ListQuotas())).quotas
        case SetOwner():
            return await _has_same_owner(client, operation)
        case PutPushTarget():
            return await _has_same_target(client, seal_file, operation.queue, operation)
        case PutHttpSubscription():
            return await _has_same_http_subscription(client, seal_file, operation)
        case ResumePushTarget():
            return (await _read(client, GetPushTarget(operation.queue))).target.health == Health()
        case CancelRedrive():
            return (await _read(client, GetRedrive(operation.queue, operation.task))).redrive.state != RUNNING
        case CancelWorkflow():
            found = await _read(client, GetWorkflow(operation.queue, operation.workflow))
            return found.workflow.phase > Phase.RUNNING
        case ForgetBackups():
            backup = (await _read(client, GetBackupStatus())).backup
            return backup is not None and backup.is_declined
        case ResumeCluster():
            restore = (await _read(client, GetBackupStatus())).restore
            return restore is None or not restore.is_paused
        case RequireEncryption():
            return client.shard_0.key_record().requires_encryption == operation.is_required
    return False


async def _has_same_owner(client: ShardRouter, put: SetOwner) -> bool:
    query = ListOwners(after=put.resource[:-1], patterns=[name_of(put.resource)])
    owners = (await _read(client, query)).owners
    wanted = (put.resource, put.scope, put.file_settings)
    return any((owner.resource, owner.scope, owner.file_settings) == wanted for owner in owners)


async def _has_same_target(
    client: ShardRouter, seal_file: SealFile, queue: str, put: PutPushTarget | PutHttpSubscription
) -> bool:
    """Whether the queue's push target is already as `put` would leave it.

    The endpoints are compared after decryption, because encrypting the same endpoint twice gives different bytes.
    """
    old = (await _read(client, GetPushTarget(queue))).target
    keeps_health = isinstance(put, PutPushTarget) and put.keeps_health
    if old.version != put.instead_of or not (keeps_health or old.health == Health()):
        return False
    if replace(put.settings, endpoint=old.settings.endpoint) != old.settings:
        return False
    sealer = seal_file.sealer()
    subject = push_subject(queue)
    return sealer.open(subject, old.settings.endpoint) == sealer.open(subject, put.settings.endpoint)


async def _has_same_http_subscription(client: ShardRouter, seal_file: SealFile, put: PutHttpSubscription) -> bool:
    queue = subscription_queue(put.topic, put.name)
    if not await _has_same_target(client, seal_file, queue, put):
        return False
    settings = (await _read(client, GetQueue(queue))).settings
    if put.applied_to(settings) != settings:
        return False
    found = (await _read(client, ListSubscriptions(put.topic, only=put.name))).subscriptions
    return any(all(getattr(old, name) == getattr(put, name) for name in _SUBSCRIPTION_FIELDS) for old in found)


async def _read(client: ShardRouter, query: Returns[OutcomeT]) -> OutcomeT:
    outcome = (await client.submit(query, timeout_ms=READ_TIMEOUT_MS)).outcome
    if isinstance(outcome, Refused):
        raise _UnreadableError
    return outcome
