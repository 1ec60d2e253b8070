"""The lowest level (`storage.levels`) that can carry an operation or a query.

Gateways and the leader refuse an operation above the cluster's level, so the log never holds an entry that a replica of
an older release would reject, or would apply while ignoring a field.
"""

from __future__ import annotations

import re
from typing import get_args

from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.limits import TAGS_MAX
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.aws import CreateSigningKey, GetAwsState
from trimaran.storage.operations.backup import ForgetBackups, GetBackupStatus, MarkRestored, RecordBackup, ResumeCluster
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.levels import AdoptMigration, FindIdempotencyKey, RaiseLevel
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import DeactivateConsumer, Receive
from trimaran.storage.operations.redrive import PreviewRedrive, RetryDeadLetter, StartRedrive
from trimaran.storage.operations.search import (
    BrowseByState,
    FindAbandonedLeases,
    FindFailingSchedules,
    FindStuckMessages,
    ListWaiting,
)
from trimaran.storage.operations.shards.operations import ShardOperation, ShardQuery
from trimaran.storage.operations.topics import PutTopic
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.roles import READ_ONLY_ROLES

_REASON_TYPE = re.compile(r'"reason_type"\s*:')
_SHARD_REQUESTS = frozenset(get_args(ShardOperation | ShardQuery))


def level_of(operation: Operation) -> int:
    """Return the level that `operation` needs.

    Add a case for every new operation and query, and for every new field or queue setting that is not at its default.
    """
    match operation:
        case Keyed():
            return level_of(operation.operation)
        case Receive():
            return 9 if operation.bytes_max or operation.one_per_group else LEVEL_MIN
        case FindAbandonedLeases() | DeactivateConsumer():
            return 9
        case Transaction():
            return max(map(level_of, operation.steps), default=LEVEL_MIN)
        case CreateAccessKey() if any(role in READ_ONLY_ROLES for role in operation.roles):
            return 8
        case RaiseLevel():
            return max(8, operation.level)
        case RetryDeadLetter() | FindStuckMessages() | FindFailingSchedules():
            return 8
        case BrowseByState() | ListWaiting():
            return 8
        case StartRedrive() | PreviewRedrive() if _REASON_TYPE.search(operation.filter.dead):
            return 8
        case AdoptMigration() | FindIdempotencyKey():
            return 8
        case PutQueue() if len(operation.settings.sqs) > TAGS_MAX:
            return 8
        case CreateSigningKey() | GetAwsState():
            return 8
        case RecordBackup() | ForgetBackups() | MarkRestored() | ResumeCluster() | GetBackupStatus():
            return 8
        case _ if type(operation) in _SHARD_REQUESTS:
            return 8
        case PutTopic() if operation.expected_labels:
            return 8
        case Publish() if operation.external_ids:
            return 8
        case PutQueue() if any(
            each and (each.delete_unused_after_ms or each.paused) for each in (operation.settings, operation.instead_of)
        ):
            return 8
        case _:
            return LEVEL_MIN
