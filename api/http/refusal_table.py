"""The HTTP status, title and remedy for each refusal of the state machine."""

from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.cluster.problems.catalogue import advise
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.storage.operations import refusals

REFUSALS: dict[str, tuple[int, str, str]] = {
    # code: (status, title, remedy)
    refusals.QUEUE_NOT_FOUND: (404, "There is no such queue", "Create it with PUT /v1/queues/{queue}."),
    refusals.QUEUE_LIMIT: (409, "There are too many queues", "Delete queues that are not needed."),
    refusals.QUEUE_EXISTS: (409, "The queue already exists", "Use the existing queue, or choose another name."),
    refusals.QUEUE_DELETED_RECENTLY: (
        409,
        "A queue with this name was deleted recently",
        "Wait a minute, or use another name.",
    ),
    refusals.QUEUE_PURGED_RECENTLY: (409, "The queue was purged recently", "Wait a minute."),
    refusals.QUEUE_CHANGED: (
        409,
        "The queue has received messages since you read it",
        "Nothing was deleted. Check the queue again, and repeat the request to delete the new messages as well.",
    ),
    refusals.SETTINGS_CHANGED: (
        409,
        "The queue's settings have changed since you read them",
        "GET the queue, and try again.",
    ),
    refusals.DEDUP_ID_REQUIRED: (
        400,
        "A message needs a dedup id",
        "Set dedup_id, or set the queue's dedup_by to content.",
    ),
    refusals.BODY_TOO_LARGE: (
        413,
        "A message body is too large",
        "Store the body elsewhere and send a reference to it: see docs/use/recipes.md#large-payloads. "
        "Only a body_bytes_max below 1 MiB can be raised.",
    ),
    refusals.MALFORMED: (400, "The operation is malformed", "Send it as /openapi.json describes."),
    refusals.DAMAGED: (
        503,
        "A message was corrupted between the receiving node and the leader",
        "Send it again. If this happens often, test that node's memory.",
    ),
    refusals.STALE_OPERATION: (409, "The request reached the leader too late", "It had no effect. Retry it."),
    refusals.IDEMPOTENCY_MISMATCH: (
        422,
        "The Idempotency-Key was used for another request",
        "Use a new key for a new request, and the same key only to repeat one.",
    ),
    refusals.IDEMPOTENCY_WINDOW_FULL: (
        429,
        "This access key has reached the storage limit for idempotent responses",
        "Retry in a few minutes, or without an Idempotency-Key. Only very large responses reach this limit.",
    ),
    refusals.QUOTA_EXCEEDED: (507, "A quota is used up", "Use less, or have an admin raise it: trimaran quotas set."),
    refusals.SHARE_EXCEEDED: (
        507,
        "This access key has reached its share of the cluster-wide limit",
        "Delete resources that this key has created, or create the new one with an admin key.",
    ),
    refusals.WORKFLOW_NOT_FOUND: (
        404,
        "There is no such workflow",
        "Check the id and the queue. A finished workflow is kept for the queue's history_ms, or else for a day.",
    ),
    refusals.WORKFLOW_EXISTS: (
        409,
        "A workflow with other steps has this id",
        "Choose another id. Only a repetition with the same steps may reuse one, while its workflow is remembered.",
    ),
    refusals.SIGNAL_CONFLICT: (
        409,
        "The signal already has another value",
        "A signal takes effect once. To correct a value that a step could not use, send it with replace.",
    ),
    refusals.SIGNAL_TOO_LATE: (
        409,
        "The wait for this signal has timed out, or the workflow has ended",
        "Read the workflow's status. A wait that has timed out cannot be resumed.",
    ),
    refusals.RESULT_DAMAGED: (409, "A step's result was damaged on disk", "Enqueue the work again, with a new id."),
    refusals.WORKFLOW_INVALID: (400, "The workflow cannot be accepted", "Correct or split it."),
    refusals.WORKFLOW_CANCELLED: (409, "The step's workflow was cancelled", "Ack it without running it."),
    refusals.WORKFLOW_HAS_NO_RESULT: (409, "The workflow has not succeeded", "GET the workflow for its status."),
    refusals.PUSH_TARGET_NOT_FOUND: (404, "The queue has no push target", "Set one with PUT /v1/queues/{queue}/push."),
    refusals.PUSH_TARGET_CHANGED: (409, "Another request has changed the push target", "GET it, and try again."),
    refusals.MANAGED_BY_SNS: (
        409,
        "This belongs to the SNS subscription of an HTTP endpoint",
        "Change or test the subscription through SNS, or delete it, which deletes its queue too.",
    ),
    refusals.QUOTA_NOT_FOUND: (404, "There is no such quota", "GET /v1/quotas lists them."),
    refusals.QUOTA_LIMIT: (409, "There are too many quotas", "Delete some, or cover several names with one pattern."),
    refusals.ACCESS_KEY_NOT_FOUND: (404, "There is no such access key", "GET /v1/keys lists them."),
    refusals.ACCESS_KEY_EXISTS: (409, "The access key already exists", "Retry the request to generate another id."),
    refusals.ACCESS_KEY_LIMIT: (409, "There are too many access keys", "Revoke those that are not needed."),
    refusals.ACCESS_KEY_CHANGED: (409, "The access key was edited meanwhile", "Read it again, and repeat your edit."),
    refusals.ACCESS_KEY_FIXED: (
        409,
        "A key with a secret cannot get a trust, and a key with trusts must keep one",
        "Create another key, or revoke this one.",
    ),
    refusals.ADMIN_NEEDED: (409, "The last admin key must keep its role", "Create another one without a trust first."),
    refusals.FIRST_ADMIN: (
        409,
        "The first access key must be an admin key",
        "Create a key with the role admin, and without a trust, first.",
    ),
    refusals.LAST_ADMIN: (
        409,
        "Cannot revoke the last admin key",
        "Create another admin key without a trust first: trimaran keys create --role admin.",
    ),
    refusals.RIGHT_ENDED: (
        409,
        "Stopped, because an access key lacks a right",
        "trimaran doctor names the cause for a schedule. Start a redrive again, with a key that has the rights.",
    ),
    refusals.ADOPTION_FORBIDDEN: (
        403,
        "The access key lacks a right that this resource needs to run",
        "Use a key that may send to its destination. A subscription needs subscriber too, and a push target manager.",
    ),
    refusals.QUEUE_FULL: (
        507,
        "The queue is full",
        "Receive and ack messages, send fewer at once, or raise its limits.",
    ),
    refusals.SETTING_FIXED: (
        409,
        "This setting cannot be changed on an existing queue",
        "Delete the queue first, or use another.",
    ),
    refusals.DEAD_LETTER_KIND: (
        409,
        "The queue and its dead-letter queue differ in type",
        "Use a FIFO dead-letter queue for a FIFO queue, and a standard one for a standard queue.",
    ),
    refusals.DEAD_LETTER_DENIED: (
        409,
        "The dead-letter queue does not accept this queue's messages",
        "Name the queue in its dead_letters_from, or choose another.",
    ),
    refusals.GROUP_REQUIRED: (400, "A message for a FIFO queue needs a group", "Give the message a group."),
    refusals.PRIORITY_NOT_ALLOWED: (
        400,
        "A queue that orders messages by group does not support priorities",
        "Omit the priority, or use a queue that is neither FIFO nor fair and has no per-group limits.",
    ),
    refusals.CONSUMER_REQUIRED: (400, "A single-active queue requires a consumer name", "Set consumer in the request."),
    refusals.MESSAGE_NOT_FOUND: (
        404,
        "There is no such message",
        "GET /v1/queues/{queue}/messages/{message_id} shows what happened to it.",
    ),
    refusals.DUPLICATE_MESSAGE: (
        409,
        "A new message is a duplicate, so nothing was sent or deleted",
        "Give it another dedup id, or wait until the queue's dedup window has passed.",
    ),
    refusals.MESSAGE_CHANGED: (409, "The message has changed since you read it", "GET the message, and try again."),
    refusals.MESSAGE_LEASED: (
        409,
        "The message is leased",
        "Wait until its lease ends; GET …/why shows when. If its consumer hangs: trimaran message release QUEUE ID.",
    ),
    refusals.FILTER_NOT_ALLOWED: (
        409,
        "A queue that orders messages by group does not support filters",
        "Receive without a filter, or route these messages to another queue with a topic (docs/use/topics.md).",
    ),
    refusals.FILTER_LIMIT: (
        429,
        "The queue's consumers use too many different filters",
        "Use a filter exactly as GET /v1/queues/{queue} lists it. Unused filters expire after ten minutes.",
    ),
    refusals.REGISTRATION_NOT_FOUND: (
        404,
        "The producer or consumer is not registered",
        "Register it with PUT. Sending and receiving do not require registration.",
    ),
    refusals.REGISTRATION_LIMIT: (
        409,
        "There are too many producers and consumers",
        "Delete those that are not needed.",
    ),
    refusals.SCHEDULE_NOT_FOUND: (404, "There is no such schedule", "Create it with PUT /v1/schedules/{schedule}."),
    refusals.SCHEDULE_LIMIT: (409, "There are too many schedules", "Delete schedules that are not needed."),
    refusals.TOPIC_NOT_FOUND: (404, "There is no such topic", "Create it with PUT /v1/topics/{topic}."),
    refusals.TOPIC_LIMIT: (409, "There are too many topics", "Delete topics that are not needed."),
    refusals.TOPIC_FIXED: (
        409,
        "A topic cannot change between FIFO and standard",
        "Delete it first, or use another name.",
    ),
    refusals.TOPIC_KIND: (409, "A FIFO queue can subscribe only to FIFO topics", "Choose another queue or topic."),
    refusals.SUBSCRIPTION_NOT_FOUND: (
        404,
        "There is no such subscription",
        "Create it with PUT /v1/topics/{topic}/subscriptions/{subscription}.",
    ),
    refusals.SUBSCRIPTION_LIMIT: (409, "A topic has too many subscriptions", "Delete some, or use another topic."),
    refusals.SUBSCRIPTION_FORBIDDEN: (
        403,
        "The subscription leads to a queue that the access key does not manage",
        "Give your subscription another name, or use a key that manages the topic.",
    ),
    refusals.SUBSCRIPTION_CHANGED: (409, "The subscription was changed concurrently", "GET it, and retry the update."),
    refusals.SUBSCRIBED_QUEUE_MISSING: (
        409,
        "A subscribed queue was deleted",
        "Delete its subscription, or run: trimaran cluster upgrade finish. This error occurs only at level 13.",
    ),
    refusals.LABELS_LIMIT: (
        413,
        "A topic's labels are too large",
        "Remove some tags or attributes, or shorten their values.",
    ),
    refusals.COPIES_LIMIT: (
        413,
        "The publish would create too many message copies",
        "Publish fewer messages at a time.",
    ),
    refusals.MATCHING_TOO_LONG: (
        413,
        "Matching these messages to subscriptions takes too long",
        "Publish fewer messages at a time, or make the topic's patterns and filters simpler.",
    ),
    refusals.TARGETS_CHANGED: (409, "The topic's subscriptions were changed concurrently", "Publish again."),
    refusals.ROUTES_NOT_FOUND: (
        404,
        "There is no routing record for this message",
        "Use the id that the publish returned. A topic keeps its routing records for a day, or 100,000 publishes.",
    ),
    refusals.STALE_RECEIPT: (
        409,
        "A receipt is stale, so the request had no effect",
        "Remove that receipt, and receive the message again.",
    ),
    refusals.NOT_A_DEAD_LETTER: (
        409,
        "The message is not a dead letter",
        "It was never dead-lettered, or was already retried. To deliver a delayed message now, set its delay to 0. "
        "To take a leased one from its consumer: trimaran message release QUEUE ID.",
    ),
    refusals.RESULT_FORBIDDEN: (
        403,
        "The result belongs to a message that this access key has not sent",
        "Use the key that sent the message, or a key that has the role viewer on the queue.",
    ),
    refusals.RETRY_FORBIDDEN: (
        403,
        "The access key does not cover the dead letter's source queue",
        "Use a key that also has the role producer on that queue.",
    ),
    refusals.REDRIVE_NOT_FOUND: (
        404,
        "There is no such redrive task",
        "List them with GET /v1/queues/{queue}/redrive; only the most recent are kept.",
    ),
    refusals.REDRIVE_RUNNING: (
        409,
        "A redrive task is already running on the queue",
        "Wait for it to finish, or cancel it.",
    ),
    refusals.REDRIVE_IS_UNDO: (409, "An undo cannot be undone", "Redrive the queue again."),
    refusals.REDRIVE_TO_NOT_FOUND: (
        404,
        "The destination queue does not exist",
        "Create it, or name another queue in `to`.",
    ),
    refusals.REDRIVE_TO_KIND: (
        409,
        "The source and destination queues differ in type",
        "Move FIFO messages to a FIFO queue, and other messages to a standard queue.",
    ),
    refusals.REDRIVE_TO_FULL: (
        507,
        "The destination queue is full",
        "Free capacity in that queue, and redrive again. No message was lost.",
    ),
    refusals.REDRIVE_TARGETS: (
        409,
        "There are too many destination queues",
        "Redrive with a filter on the source queue.",
    ),
    refusals.REDRIVE_PURGED: (409, "The queue was purged", "There is nothing left to move."),
    refusals.REDRIVE_NOTHING_MOVED: (
        409,
        "None of the messages could be moved",
        "A redrive skips leased messages, messages that are not dead letters, and those whose source queue the key may "
        "not send to. An undo skips messages that have been received.",
    ),
    refusals.REDRIVE_FILTER: (
        400,
        "The filter cannot be parsed",
        "Run the same version on all nodes; see docs/use/topics.md.",
    ),
    refusals.UPGRADE_NOT_FINISHED: (
        409,
        "The cluster's upgrade is not finished",
        "Upgrade every node, then run: trimaran cluster upgrade finish.",
    ),
    refusals.MEMBERS_NOT_READY: (
        409,
        "Not all members are ready",
        "Start these nodes on the new release, or remove one that is gone for good. See: trimaran cluster upgrade.",
    ),
    refusals.CLUSTER_PAUSED: (
        503,
        "The cluster is paused after a restore",
        "An admin can resume it with: trimaran cluster resume.",
    ),
    refusals.DIFFERENT_SHARDS: (
        409,
        "The names are in different shards",
        "Nothing was changed. Use names of one shard together: `trimaran shards` shows their patterns. An admin can "
        "place an unused name with `trimaran shards assign`.",
    ),
    refusals.MOVED: (503, "The queue is moving to another shard", "Retry the request."),
    refusals.SHARD_MAP_CHANGED: (409, "The shards were changed at the same time", "Retry the request."),
    REPLICA_DAMAGED: (503, "This node's replica is damaged", "Use another node. This one repairs itself if it can."),
    STORE_FULL: (507, "There is no space for more messages", advise("store-full").remedy),
}
"""The HTTP response to each refusal code."""
