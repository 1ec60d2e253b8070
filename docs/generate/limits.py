"""limits.md: the limits that users meet, with the values of the constants that enforce them."""

from docs.generate.markup import duration, prose, size, table
from trimaran.api.aws.sns import checks as sns
from trimaran.api.aws.sqs import batches as sqs_batches
from trimaran.api.aws.sqs import message_format as sqs
from trimaran.api.gateway import message_format
from trimaran.api.http.connection import HEAD_BYTES_MAX
from trimaran.api.http.request import REQUEST_BODY_BYTES_MAX
from trimaran.api.native import push as push
from trimaran.api.native.admin.shards.formats import SHARDS_MAX
from trimaran.api.native.messages import publish
from trimaran.api.push import endpoints
from trimaran.api.stream import frames
from trimaran.cluster.raft.membership import MEMBERS_MAX, VOTERS_MAX
from trimaran.cluster.shards import tasks as shard_tasks
from trimaran.node.config import Config
from trimaran.storage import limits
from trimaran.storage.settings import LIMITS

_SECTIONS: dict[str, dict[str, int | str]] = {
    "Cluster": {
        "Nodes, including one that is joining as a replacement": MEMBERS_MAX,
        "Queues, in each shard": limits.QUEUES_MAX,
        "Topics, in each shard": limits.TOPICS_MAX,
        "Schedules, in each shard": limits.SCHEDULES_MAX,
        "Registered producers and consumers": limits.REGISTRATIONS_MAX,
        "Access keys": limits.ACCESS_KEYS_MAX,
        "Grants of an access key": limits.ACCESS_GRANTS_MAX,
        "Name patterns of a grant": limits.ACCESS_PATTERNS_MAX,
        "Name patterns of an access key": limits.ACCESS_TOTAL_PATTERNS_MAX,
        "Trusts of an access key": limits.ACCESS_TRUSTS_MAX,
        "Quotas": limits.QUOTAS_MAX,
    },
    "Shards": {
        "Shards": SHARDS_MAX,
        "Nodes that vote in shard 0; further ones only follow it": VOTERS_MAX,
        "Splits and assignments in the shard map": shard_tasks.STEPS_MAX,
        "Total size of their patterns": size(shard_tasks.PATTERN_BYTES_MAX),
        "Size of a plan, which allows several thousand patterns": size(REQUEST_BODY_BYTES_MAX),
    },
    "Messages": {
        "Body (`body_bytes_max` can lower it)": size(LIMITS["body_bytes_max"][1]),
        "Attributes": message_format.ATTRIBUTES_MAX,
        "Total size of the attributes": size(limits.PROPERTIES_BYTES_MAX),
        "Characters in an attribute name": message_format.ATTRIBUTE_NAME_CHARACTERS_MAX,
        "`key`": size(limits.KEY_BYTES_MAX),
        "`group`": size(limits.GROUP_BYTES_MAX),
        "`dedup_id`": size(limits.DEDUP_BYTES_MAX),
        "`priority`": limits.PRIORITY_MAX,
        "Delay": duration(limits.HOLD_MS_MAX),
        "Name of a producer or consumer": size(limits.CONSUMER_BYTES_MAX),
        "Reason of a nack (a longer one is shortened)": size(limits.REASON_BYTES_MAX),
        "Traceback of a failure": size(limits.TRACEBACK_BYTES_MAX),
        "Note on a message": size(limits.NOTE_BYTES_MAX),
    },
    "Requests": {
        "Messages or receipts in a send, receive, ack, nack or extend": limits.BATCH_MESSAGES_MAX,
        "Body of a request with messages (`--request-bytes-max` can lower it)": size(Config().request_bytes_max),
        "Body of a request without messages": size(REQUEST_BODY_BYTES_MAX),
        "Request line and headers": size(HEAD_BYTES_MAX),
        "Message bodies in one receive or one page": size(limits.RECEIVE_BYTES_MAX),
        "Wait of a receive (long polling)": duration(limits.WAIT_MS_MAX),
        "Messages in one `await`": limits.AWAIT_MESSAGES_MAX,
        "Size of the notes after which an `await` omits further messages": size(limits.AWAIT_NOTE_BYTES_MAX),
        "Steps in a transaction": limits.TRANSACTION_STEPS_MAX,
        "Messages that a transaction settles and sends": limits.TRANSACTION_MESSAGES_MAX,
        "Total size of the notes in a transaction": size(limits.TRANSACTION_NOTE_BYTES_MAX),
    },
    "Streams": {
        "WebSocket message from a client": size(frames.MESSAGE_BYTES_MAX),
        "Frames in a WebSocket message": frames.FRAMES_MAX,
        "Requests in flight on a stream": frames.REQUESTS_MAX,
        "Subscriptions on a stream": frames.SUBSCRIPTIONS_MAX,
        "Credit of a subscription": frames.CREDIT_MAX,
        "`silence_ms`": f"{duration(frames.SILENCE_MS_MIN)} to {duration(frames.SILENCE_MS_MAX)}",
        "`return_after_ms`": duration(frames.RETURN_AFTER_MS_MAX),
    },
    "Idempotency keys": {
        "Time for which a key is remembered": duration(limits.KEY_WINDOW_MS),
        f"The same, once an access key's records exceed {size(limits.KEYS_BYTES_SOFT_MAX)}": duration(
            limits.KEY_WINDOW_MIN_MS
        ),
        "Total size of an access key's records": size(limits.KEYS_BYTES_MAX),
    },
    "Queues": {
        "Tags": limits.TAGS_MAX,
        "Queues in `dead_letters_from`": limits.SOURCES_MAX,
        "Total size of the tracebacks; further ones are discarded": size(limits.TRACEBACKS_BYTES_MAX),
        "Total size of the notes and final states; those of removed messages go first": size(limits.NOTES_BYTES_MAX),
        "Redrive tasks that are remembered": limits.REDRIVES_MAX,
        "Destination queues of a redrive task": limits.REDRIVE_TARGETS_MAX,
    },
    "Topics": {
        "Subscriptions of a topic": limits.SUBSCRIPTIONS_MAX,
        "Messages in a publish, counted once for each destination queue": limits.PUBLISH_COPIES_MAX,
        "Messages in a dry run": publish.DRY_RUN_MESSAGES_MAX,
        "Characters in a routing key or pattern": limits.ROUTING_CHARACTERS_MAX,
        "Words in a routing key or pattern": limits.ROUTING_WORDS_MAX,
        "Total size of a topic's labels": size(limits.TOPIC_LABELS_BYTES_MAX),
    },
    "Filters": {
        "Subscription filter": size(limits.FILTER_BYTES_MAX),
        "Consumer filter": size(limits.CONSUMER_FILTER_BYTES_MAX),
        "Distinct consumer filters in use on a queue": limits.FILTER_INDEXES_MAX,
        "Keys": limits.FILTER_KEYS_MAX,
        "Combinations of conditions": limits.FILTER_COMBINATIONS_MAX,
        "Nesting depth": limits.FILTER_NESTING_MAX,
        "Characters in a key, value or pattern": limits.FILTER_TEXT_CHARACTERS_MAX,
        "Wildcards": limits.FILTER_STARS_MAX,
    },
    "Schedules": {
        "Interval": f"{duration(limits.SCHEDULE_EVERY_MS_MIN)} to {duration(limits.SCHEDULE_EVERY_MS_MAX)}",
        "Message, including its attributes": size(limits.SCHEDULE_MESSAGE_BYTES_MAX),
        "Missed runs that are sent when catching up": limits.SCHEDULE_CATCH_UP_MAX,
        "Characters in a cron expression": limits.CRON_CHARACTERS_MAX,
    },
    "Push targets": {
        "Requests in flight to a target": limits.PUSH_CONCURRENCY_MAX,
        "Timeout of a request": f"{duration(limits.PUSH_TIMEOUT_MS_MIN)} to {duration(limits.PUSH_TIMEOUT_MS_MAX)}",
        "Timeout of a trial request": duration(push.TRIAL_TIMEOUT_MS_MAX),
        "Pause that an endpoint can ask for with Retry-After, or a nack with `whole_queue`": duration(
            limits.RETRY_AFTER_MS_MAX
        ),
        "Characters in the URL": endpoints.URL_CHARACTERS_MAX,
        "Headers": endpoints.HEADERS_MAX,
        "Total size of the headers": size(endpoints.HEADERS_BYTES_MAX),
        "Earlier secrets that still sign": push.OLD_SECRETS_MAX,
    },
    "Workflows": {
        "Steps, chains and groups, with those of continuations": limits.WORKFLOW_NODES_MAX,
        "The same, in one upload request": limits.BATCH_MESSAGES_MAX,
        "Nesting depth of chains and groups, also through continuations": limits.WORKFLOW_DEPTH_MAX,
        "Queues": limits.WORKFLOW_QUEUES_MAX,
        "Result of a step": size(limits.WORKFLOW_RESULT_BYTES_MAX),
        "Value of a signal": size(limits.WORKFLOW_SIGNAL_BYTES_MAX),
        "`name` of a workflow or a step": size(limits.WORKFLOW_NAME_BYTES_MAX),
        f"History of a finished workflow, once its queue keeps {size(limits.WORKFLOW_KEPT_BYTES_MAX)} of them": (
            duration(limits.WORKFLOW_KEPT_MS_MIN)
        ),
    },
    "SQS and SNS": {
        "SQS message with its attributes, or a whole batch": size(sqs.MESSAGE_BYTES_MAX),
        "Attributes of an SQS message": sqs.ATTRIBUTES_MAX,
        "Entries in an SQS batch": sqs_batches.ENTRIES_MAX,
        "Entries in an SNS batch": sns.ENTRIES_MAX,
        "Keys in an SNS filter policy": sns.FILTER_KEYS_MAX,
    },
}


def blocks() -> list[str]:
    """Return the page."""
    page = [
        "# Limits",
        prose("""These limits are built in. [Queue settings](queue-settings.md) and [node settings](configuration.md)
            have adjustable ones. An [error](errors.md) that a limit causes reports its value in `limit`."""),
    ]
    for heading, entries in _SECTIONS.items():
        rows = [(name, value if isinstance(value, str) else f"{value:,}") for name, value in entries.items()]
        page += [f"## {heading}", table(("Item", "Limit"), rows)]
    overhead = prose(f"""Besides its body and attributes, a stored message takes about
        {size(limits.MESSAGE_OVERHEAD_BYTES)} if it has a `key` or a `group`.
        A [quota](../operate/access-keys.md#set-a-quota) on stored
        bytes counts exactly this overhead for every message, and you can use it to
        [size a disk](deployment-details.md#sizing). On disk, a message that has neither and was sent in a batch takes
        less. The last remaining message of a batch takes up to 4 KiB.""")
    return [*page, "## Storage overhead", overhead]
