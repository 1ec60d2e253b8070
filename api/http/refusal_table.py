"""The HTTP status, title and remedy for each refusal of the state machine."""

from __future__ import annotations

from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.storage.operations import refusals

REFUSALS: dict[str, tuple[int, str, str]] = {
    # code: (status, title, remedy)
    refusals.QUEUE_NOT_FOUND: (404, "There is no such queue", "Create it with PUT /v1/queues/{queue}."),
    refusals.QUEUE_LIMIT: (409, "There are too many queues", "Delete queues that are not needed."),
    refusals.QUEUE_EXISTS: (409, "There is such a queue", "Use it, or another name."),
    refusals.QUEUE_DELETED_RECENTLY: (
        409,
        "A queue of this name was deleted just now",
        "Wait a minute, or use another name.",
    ),
    refusals.QUEUE_PURGED_RECENTLY: (409, "The queue was purged just now", "Wait a minute."),
    refusals.QUEUE_CHANGED: (
        409,
        "Messages have come in since you looked",
        "Nothing was done. Look at the queue again, and decide whether these shall go as well.",
    ),
    refusals.SETTINGS_CHANGED: (
        409,
        "The settings are not those that were to be replaced",
        "GET the queue, and try again.",
    ),
    refusals.DEDUP_ID_REQUIRED: (
        400,
        "A message needs a dedup id",
        "Give one, or set the queue's dedup_by to content.",
    ),
    refusals.BODY_TOO_LARGE: (413, "A body is too large", "Send less, or raise the queue's body_bytes_max."),
    refusals.MALFORMED: (400, "The operation is malformed", "Send it as /openapi.json describes."),
    refusals.DAMAGED: (
        503,
        "A message was damaged between the node that took it and the leader",
        "Send it again. Should it happen often, test that node's memory.",
    ),
    refusals.STALE_OPERATION: (409, "The request came too late", "Nothing has happened: send it again."),
    refusals.IDEMPOTENCY_MISMATCH: (
        422,
        "The Idempotency-Key was used for another request",
        "Use a new key for a new request, and the same key only to repeat one.",
    ),
    refusals.IDEMPOTENCY_WINDOW_FULL: (
        429,
        "Too much is remembered under this access key's Idempotency-Keys",
        "Try again in some minutes, or without one. Only keys for requests with very large answers come to this.",
    ),
    refusals.QUOTA_EXCEEDED: (507, "A quota is used up", "Use less, or have an admin raise it: trimaran quotas set."),
    refusals.SHARE_EXCEEDED: (
        507,
        "An access key may not make more than are left for all others",
        "Delete some, or have an admin make it.",
    ),
    refusals.QUOTA_NOT_FOUND: (404, "There is no such quota", "GET /v1/quotas lists them."),
    refusals.QUOTA_LIMIT: (409, "There are too many quotas", "Delete some, or use patterns for more names."),
    refusals.ACCESS_KEY_NOT_FOUND: (404, "There is no such access key", "GET /v1/keys lists them."),
    refusals.ACCESS_KEY_EXISTS: (409, "There is such an access key", "Send the request again: it gets another id."),
    refusals.ACCESS_KEY_LIMIT: (409, "There are too many access keys", "Revoke those that are not needed."),
    refusals.FIRST_ADMIN: (409, "The first access key must be an admin's", "Make one with the role admin first."),
    refusals.LAST_ADMIN: (
        409,
        "The last admin's key goes last",
        "Make another admin's key first, or revoke all others first.",
    ),
    refusals.QUEUE_FULL: (
        507,
        "The queue is full",
        "Receive and ack messages, send fewer at once, or raise its limits.",
    ),
    refusals.SETTING_FIXED: (
        409,
        "The setting of an existing queue cannot change",
        "Delete the queue first, or use another.",
    ),
    refusals.DEAD_LETTER_KIND: (
        409,
        "The dead-letter queue is of the other kind",
        "The dead-letter queue of a fifo queue is fifo, that of any other is not.",
    ),
    refusals.DEAD_LETTER_DENIED: (
        409,
        "The dead-letter queue does not take this queue's messages",
        "Name the queue in its dead_letters_from, or choose another.",
    ),
    refusals.GROUP_REQUIRED: (400, "A message of a fifo queue needs a group", "Give the message a group."),
    refusals.PRIORITY_NOT_ALLOWED: (
        400,
        "A queue whose groups decide the order has no priorities",
        "Send without priority, or to a queue that is neither fifo nor fair and limits no groups.",
    ),
    refusals.CONSUMER_REQUIRED: (400, "A single-active queue must know its consumers", "Name the consumer."),
    refusals.MESSAGE_NOT_FOUND: (
        404,
        "There is no such message",
        "GET /v1/queues/{queue}/messages/{message_id} says what became of it.",
    ),
    refusals.MESSAGE_LEASED: (
        409,
        "The message is leased",
        "Wait until it is nacked or its lease ends: GET …/why says when, and who holds it.",
    ),
    refusals.FILTER_NOT_ALLOWED: (
        409,
        "A queue whose groups decide the order takes no filters",
        "Receive without a filter, or have a topic route what you want to another queue (docs/use/topics.md).",
    ),
    refusals.FILTER_LIMIT: (
        429,
        "Consumers ask with too many different filters",
        "Use one of the filters that GET /v1/queues/{queue} tells, exactly as it is; unused ones go after ten minutes.",
    ),
    refusals.REGISTRATION_NOT_FOUND: (
        404,
        "It is not registered",
        "Register it with PUT; nobody has to be to send or receive.",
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
    refusals.TOPIC_FIXED: (409, "A topic is fifo for good, or not at all", "Delete it first, or use another name."),
    refusals.TOPIC_KIND: (409, "A fifo queue takes messages of fifo topics only", "Choose another queue or topic."),
    refusals.SUBSCRIPTION_NOT_FOUND: (
        404,
        "There is no such subscription",
        "Create it with PUT /v1/topics/{topic}/subscriptions/{subscription}.",
    ),
    refusals.SUBSCRIPTION_LIMIT: (409, "A topic has too many subscriptions", "Delete some, or use another topic."),
    refusals.SUBSCRIPTION_CHANGED: (409, "The subscription has changed meanwhile", "Read it, and put it again."),
    refusals.LABELS_LIMIT: (413, "A topic's labels are too large", "Take some off: `limit` bytes are allowed in all."),
    refusals.COPIES_LIMIT: (413, "One publish goes to too many queues at once", "Publish fewer messages at a time."),
    refusals.MATCHING_TOO_LONG: (
        413,
        "Finding out who wants these messages takes too long",
        "Publish fewer messages at a time, or make the topic's patterns and filters simpler.",
    ),
    refusals.TARGETS_CHANGED: (409, "The topic's subscriptions were changed at the same moment", "Publish again."),
    refusals.ROUTES_NOT_FOUND: (
        404,
        "Nothing is known of such a message",
        "Where messages went is remembered for a day, of so many publishes as docs/use/topics.md says.",
    ),
    refusals.STALE_RECEIPT: (
        409,
        "A receipt is stale: nothing was done",
        "Leave it out, and receive the message again.",
    ),
    refusals.NOT_A_DEAD_LETTER: (
        409,
        "The message is not a dead letter",
        "It was never dead-lettered, or was already retried. To deliver a delayed message now, set its delay to 0.",
    ),
    refusals.RETRY_FORBIDDEN: (
        403,
        "The access key does not cover the dead letter's source queue",
        "Use a key whose queue patterns match both queues.",
    ),
    refusals.REDRIVE_NOT_FOUND: (
        404,
        "There is no such redrive task",
        "List them with GET /v1/queues/{queue}/redrive; the oldest are forgotten.",
    ),
    refusals.REDRIVE_RUNNING: (409, "The queue has a redrive task that runs", "Wait for its end, or cancel it."),
    refusals.REDRIVE_IS_UNDO: (409, "An undo cannot be undone", "Redrive the queue again."),
    refusals.REDRIVE_TO_NOT_FOUND: (404, "The queue to move to does not exist", "Create it, or name another as to."),
    refusals.REDRIVE_TO_KIND: (
        409,
        "The queue to move to is of the other kind",
        "Messages of a fifo queue move to fifo queues, those of any other do not.",
    ),
    refusals.REDRIVE_TO_FULL: (
        507,
        "The queue to move to is full",
        "Make room there, and redrive again: nothing is lost.",
    ),
    refusals.REDRIVE_TARGETS: (409, "There are too many queues to move to", "Redrive with a filter by queue."),
    refusals.REDRIVE_PURGED: (409, "The queue was purged", "There is nothing left to move."),
    refusals.REDRIVE_FILTER: (
        400,
        "The filter cannot be read",
        "Run the same version on all nodes; see docs/use/filters.md.",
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
    REPLICA_DAMAGED: (503, "This node's replica is damaged", "Ask another node; this one repairs itself if it can."),
    STORE_FULL: (507, "There is no room for more messages", "Receive and ack messages, or give the nodes more disk."),
}
"""The answer to each refusal of the rules."""
