"""A naive model of the table of roles in docs/operate/access-keys.md. It imports nothing from the product."""

from fnmatch import fnmatchcase

MANAGERS = {"manager", "admin"}
ROLES = ["monitor", "viewer", "producer", "consumer", "subscriber", "manager"]
EVERYONE = {*ROLES, "admin"}
TABLE = {
    "queue": {"see": EVERYONE, "read": {"viewer", "consumer"}, "send": {"producer"}, "receive": {"consumer"}},
    "subscription queue": {"see": EVERYONE, "read": {"viewer"}, "send": {"producer"}},
    "topic": {"see": EVERYONE, "send": {"producer"}, "subscribe": {"subscriber"}},
    "schedule": {"see": EVERYONE, "read": {"viewer"}},
    "registration": {"see": EVERYONE},
}
"""The roles, besides the managers, that may do each thing."""

ON_ONE_RESOURCE = {
    ("see", "queue"): "GetQueue GetHistory ExplainMessage AwaitCompletion GetPushTarget ListOrigins GetRedrive "
    "AwaitCompletions CountRetries GetSender GetBoundary "
    "ListRedrives GetWorkflow ListWorkflows ListSteps ReadWorkflowResult",  # the routes check the workflow's queues
    ("read", "queue"): "Browse GetMessage GetLifetimes FindMessages PreviewRedrive GroupDeadLetters GroupByTask "
    "SearchContent ListHolders "
    "ListWaiting ListLeases BrowseByState SummarizeMessages ReadStepInput",
    ("send", "queue"): "Send UploadWorkflow",
    ("receive", "queue"): "Receive Ack Nack Extend CompleteStep",
    ("manage", "queue"): "PutQueue DeleteQueue PurgeQueue ChangeMessage CancelMessage PutPushTarget DeletePushTarget "
    "ResumePushTarget StartRedrive CancelRedrive RetryDeadLetter RetryNow FindRetries CancelWorkflow ChangeInBulk "
    "CancelJob SendSignal",
    ("see", "topic"): "GetTopic ListSubscriptions ListHttpSubscriptions PreviewPublish GetRoutes",
    ("send", "topic"): "Publish",
    ("subscribe", "topic"): "DeleteSubscription",
    ("manage", "topic"): "PutTopic DeleteTopic PutHttpSubscription",
    ("read", "schedule"): "GetSchedule",
    ("manage", "schedule"): "DeleteSchedule PauseSchedule",
    ("see", "registration"): "GetRegistration",
    ("manage", "registration"): "PutRegistration DeleteRegistration",
}
ON_THE_CLUSTER = [
    (EVERYONE, "GetBackupStatus ListQueues ListTopics ListPushTargets ListRegistrations ListOwners FindWorkflow"),
    ({"viewer", *MANAGERS}, "ListSchedules"),
    ({"viewer", "consumer", *MANAGERS}, "SearchMessages"),
    (
        {"admin"},
        "CreateAccessKey EditAccessKey RevokeAccessKey ListAccessKeys CreateSigningKey AddSigningKey ListSigningKeys "
        "StoreResponse RenewDigestSecret "
        "GetAwsState RecordBackup ForgetBackups MarkRestored ResumeCluster StepIndexing RecordKeys RequireEncryption "
        "ResealSecret ResealPushTarget RaiseLevel AdoptMigration DeactivateConsumer ReportPushHealth GetPushVersion "
        "ConfirmHttpSubscription PutQuota DeleteQuota ListQuotas StepRedrive FireSchedule EndLeases PutShardMap "
        "BeginSplit Fence EndSplit CleanUpSplit CopyQuotas GetShardMap GetPlacement ListNames ListPart RunTimers "
        "NameSuccessor CopyKeyRights GetKeyRights FindInterruptions PreviewStops ListDependents "
        "GetUsedIds SetCalendar Forget FindIdempotencyKey FindAbandonedLeases FindStuckMessages FindFailingSchedules "
        "SkipUsedIds SignOut GetSignOuts",
    ),
]


def allows(grants, verb, kind, name):
    """Whether a key with these grants, in the form of the API, may do something with a resource."""
    prefix = f"{kind}s/"
    if "~" in name:
        kind, prefix, name = "subscription queue", "topics/", name.split("~")[0]
    return any(
        role in MANAGERS | TABLE[kind].get(verb, set()) and fnmatchcase(name, pattern.removeprefix(prefix))
        for grant in grants
        for role in grant["roles"]
        for pattern in grant["queues"]
    )
