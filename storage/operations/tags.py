"""The tags that identify operations, queries and outcomes in the log and on the wire.

Tags are stored, so a released tag never changes and is never reused. Operations and queries share one number space, and
outcomes have another. The tables are keyed by class name: pass `tag=operation_tag` or `tag=outcome_tag` in the class
definition, and msgspec looks the number up.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

OPERATION_TAGS = {
    "PutQueue": 1,
    "DeleteQueue": 2,
    "PurgeQueue": 3,
    "Send": 4,
    "Receive": 5,
    "Ack": 6,
    "Nack": 7,
    "Extend": 8,
    "RunTimers": 9,
    "Forget": 10,
    "Keyed": 11,
    "ChangeMessage": 12,
    "CancelMessage": 13,
    "Transaction": 14,
    "PutTopic": 15,
    "DeleteTopic": 16,
    "PutSubscription": 17,
    "DeleteSubscription": 18,
    "Publish": 19,
    "PutSchedule": 20,
    "DeleteSchedule": 21,
    "FireSchedule": 22,
    "StartRedrive": 23,
    "CancelRedrive": 24,
    "StepRedrive": 25,
    "CreateAccessKey": 26,
    "RevokeAccessKey": 27,
    "PutRegistration": 28,
    "DeleteRegistration": 29,
    "StepIndexing": 30,
    "PauseSchedule": 31,
    "GetQueue": 32,
    "ListQueues": 33,
    "Browse": 34,
    "GetMessage": 35,
    "FindMessages": 36,
    "GetHistory": 37,
    "ExplainMessage": 38,
    "GetTopic": 39,
    "ListTopics": 40,
    "ListSubscriptions": 41,
    "PreviewPublish": 42,
    "GetRoutes": 43,
    "GetSchedule": 44,
    "ListSchedules": 45,
    "GetRedrive": 47,
    "ListRedrives": 48,
    "PreviewRedrive": 49,
    "GroupDeadLetters": 50,
    "ListAccessKeys": 51,
    "GetRegistration": 54,
    "ListRegistrations": 55,
    "AwaitCompletion": 56,
    "PutQuota": 70,
    "DeleteQuota": 71,
    "ListQuotas": 72,
    "SearchMessages": 80,
    "SearchContent": 81,
    "ListHolders": 82,
    "RaiseLevel": 90,
    "AdoptMigration": 91,
    "FindIdempotencyKey": 92,
    "CreateSigningKey": 110,
    "GetAwsState": 111,
    "FindStuckMessages": 115,
    "FindFailingSchedules": 116,
    "RetryDeadLetter": 117,
    "RecordBackup": 120,
    "ForgetBackups": 121,
    "MarkRestored": 122,
    "ResumeCluster": 123,
    "GetBackupStatus": 124,
    "BrowseByState": 130,
    "ListWaiting": 131,
    "PutShardMap": 140,
    "BeginSplit": 141,
    "Fence": 142,
    "EndSplit": 143,
    "CleanUpSplit": 144,
    "CopyQuotas": 145,
    "GetShardMap": 146,
    "GetPlacement": 147,
    "ListNames": 148,
    "ListPart": 149,
    "FindAbandonedLeases": 150,
    "DeactivateConsumer": 151,
}

OUTCOME_TAGS = {
    "Refused": 1,
    "Done": 2,
    "QueuePut": 3,
    "Purged": 4,
    "Sent": 5,
    "Received": 6,
    "Settled": 7,
    "TimersRun": 8,
    "Committed": 9,
    "TopicPut": 10,
    "Published": 11,
    "SchedulePut": 14,
    "ScheduleFired": 15,
    "RedriveTask": 16,
    "AccessKeyCreated": 18,
    "RegistrationPut": 19,
    "QueueInfo": 32,
    "QueueList": 33,
    "MessageList": 34,
    "MessageHistory": 35,
    "Reasons": 36,
    "TopicInfo": 39,
    "TopicList": 40,
    "SubscriptionList": 41,
    "Verdicts": 42,
    "MessageRoutes": 43,
    "ScheduleInfo": 44,
    "ScheduleList": 45,
    "RedriveTasks": 48,
    "RedrivePreview": 49,
    "DeadLetterGroups": 50,
    "AccessKeyList": 51,
    "RegistrationList": 54,
    "MessageStatus": 56,
    "QuotaPut": 70,
    "QuotaList": 72,
    "MessagesFound": 80,
    "ContentFound": 81,
    "HolderList": 82,
    "CurrentLevel": 90,
    "IdempotencyKeyFound": 92,
    "PublishedWithRepeats": 100,
    "AwsState": 111,
    "StuckMessages": 115,
    "FailingSchedules": 116,
    "Retried": 117,
    "BackupStatus": 124,
    "QueuePutWhilePaused": 125,
    "Browsed": 130,
    "WaitingList": 131,
    "CurrentShardMap": 146,
    "ShardPlacement": 147,
    "NamePage": 148,
    "AbandonedLeases": 150,
}


def operation_tag(class_name: str) -> int:
    """Return the tag of an operation or query class."""
    return _look_up(OPERATION_TAGS, "OPERATION_TAGS", class_name)


def outcome_tag(class_name: str) -> int:
    """Return the tag of an outcome class."""
    return _look_up(OUTCOME_TAGS, "OUTCOME_TAGS", class_name)


def _look_up(table: dict[str, int], table_name: str, class_name: str) -> int:
    if class_name not in table:
        raise TypeError(
            f"{class_name} has no tag. Add it to {table_name} in storage/operations/tags.py: "
            f"with its previous tag if it was renamed, otherwise with an unused one such as {max(table.values()) + 1}."
        )
    return table[class_name]


def check_unique(classes: Iterable[type[msgspec.Struct]]) -> None:
    """Raise `TypeError`, naming both classes, if two of them have the same tag."""
    owners: dict[object, str] = {}
    for each in classes:
        tag = each.__struct_config__.tag
        if tag in owners:
            raise TypeError(
                f"{owners[tag]} and {each.__name__} both have tag {tag}. "
                "Give the new class an unused tag in storage/operations/tags.py."
            )
        owners[tag] = each.__name__
