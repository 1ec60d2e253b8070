"""Limits that every replica must agree on, each with its reason. Changing one changes the replicated rules."""

BATCH_MESSAGES_MAX = 1000
"""Maximum messages in one send, receive or ack. Bounds the work of one operation, which keeps ticks short."""

HOLD_MS_MAX = 10 * 366 * 24 * 60 * 60 * 1000
"""The longest lease or delay that the rules accept: ten years, so that every due time fits into eight bytes."""

ID_END = 2**63
"""Exclusive upper bound of message ids and lease tokens, so that they fit into a signed 64-bit integer."""

ENTRY_BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of a log entry, unless it holds a single larger operation. Bounds the size of a frame and of an
fsync.
"""

ENTRY_COST_MAX = 256
"""Maximum cost of a log entry (`storage.operations.checks`), unless it holds a single costlier operation. The unit is a
message that is updated individually, which takes about 50 µs. This keeps ticks short.
"""

BACKLOG_MESSAGES = 256
"""The number of ready messages in a plain queue from which gateways may merge receives. With such a backlog, nearly
every merged receive gets a message.
"""

ENTRY_TAKES_MAX = 500
"""Maximum runs of messages that the receives of one entry lease. Further receives find nothing, and are retried in the
next entry.
"""

OPERATION_BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of one operation, including bodies. Equal to the largest decoded HTTP request."""

RECEIVE_BYTES_MAX = 8 * 1024 * 1024
"""Maximum bytes of bodies in one receive or one page of messages, and of records in one page of topics, subscriptions
or schedules. Bounds the size of a response. The first item is returned whatever its size.
"""

CHUNK_MESSAGES_MAX = 256
"""Maximum messages in a chunk. Receiving or acking one of them scans and rewrites the whole record."""

DEDUP_DEFAULT_MS = 5 * 60 * 1000
"""The deduplication window of a queue that sets none, as in SQS. `dedup_max` evicts no id that is younger."""

DEDUP_IDS_MAX = 10_000_000
"""The most dedup ids that a queue keeps for longer than the default window."""

DEDUP_MAX_DEFAULT = 100_000
"""The stored default of `dedup_max`. From level 13 on, it stands for `DEDUP_IDS_MAX`."""

DEDUP_MOVES_MAX = 8
"""Maximum queues through which a dedup id follows a message that transactions move, and successors in one step."""

DEDUP_FORGET_MAX = 2
"""Maximum deduplication records evicted for each new one. After `dedup_max` is lowered, the excess shrinks
gradually.
"""

ENTRY_RECEIVE_BYTES_MAX = 2 * RECEIVE_BYTES_MAX
"""Maximum bytes of bodies that all receives of one entry return. Further receives find nothing, and are retried in the
next entry. Bounds how much a tick reads and keeps in memory.
"""

SESSION_WINDOW_MS = 10 * 60 * 1000
"""How long a gateway session must be idle before it expires. A gateway's requests time out much earlier."""

SESSION_GRACE_MS = 5 * 60 * 1000
"""From level 9, how long an expired session is kept after its expiry was noticed. It may have expired only because
cluster time jumped, and its gateway may be about to resend an operation. At most `SESSION_WINDOW_MS`.
"""

FORGET_RUNS_MAX = 128
"""Maximum runs of a session's outcomes that are deleted in one step; timers delete the rest. None can be deleted while
one of the gateway's receives is waiting, so a hundred thousand may accumulate in 20 s.
"""

KEY_WINDOW_MS = 10 * 60 * 1000
"""How long the record of an `Idempotency-Key` is kept after its operation took effect."""

KEY_WINDOW_MIN_MS = 5 * 60 * 1000
"""The shorter window for an access key whose records exceed `KEYS_BYTES_SOFT_MAX`. It outlasts the default retries of
every AWS SDK. boto3 retries longest: 5 attempts with a timeout of 60 s each, and 15 s of backoff in total.
"""

KEY_LATE_MS = 60 * 1000
"""Idempotency records whose timer runs this late are kept for another `KEY_WINDOW_MIN_MS`. A working leader is never
this late. Either there was no leader or the cluster clock jumped, so clients may still be retrying.
"""

APPENDED_IDS_MAX = 8_000_000
"""The maximum number of records in a shard's in-memory index of idempotency keys and dedup ids
(`storage.work.identifiers`). The limit bounds the index's memory, and the time to build the index at startup.
"""

APPENDED_LONG_IDS_MAX = 2_000_000
"""Once the in-memory index of idempotency keys and dedup ids has this many records, it takes no new long-lived ids.

A dedup id is long-lived if it must be remembered for longer than `KEY_WINDOW_MS`. Without this limit, such ids could
keep the index full for days. An id that is left out of the index is stored under its own database key, which costs more
disk writes than an indexed id does. That cost is acceptable, because long-lived ids usually arrive slowly.
"""

KEY_BYTES = 100
"""Approximate disk space of an idempotency record, excluding its outcome."""

KEYS_BYTES_SOFT_MAX = 256 * 1024 * 1024
"""The total size of an access key's idempotency records above which new ones get the shorter window. It corresponds to
3,500 keys a second for ten minutes.
"""

KEYS_BYTES_MAX = 2 * 1024 * 1024 * 1024
"""The total size of an access key's idempotency records at which new keys are refused. 30,000 sends a second use half
of it within the shorter window. Only large outcomes can reach it, such as those of receives of a thousand messages, or
of publishes to many queues.
"""

QUEUES_MAX = 10_000
"""Maximum queues in a shard."""

LIST_BYTES_MAX = 1024 * 1024
"""Maximum bytes of records read for one page of queues, which bounds work and response size. The first queue is
returned whatever its size.
"""

LIST_RECORD_BYTES = 256
"""Overhead that each record counts towards `LIST_BYTES_MAX`, because small records take time too."""

REFERENCES_AT_ONCE_MAX = 1000
"""The references that a deletion, or the raise to level 14, handles in its own log entry. A timer does the rest."""

TIMER_STEPS_MAX = 256
"""Maximum timer steps in one entry, including lease and message expiry. A million due leases cannot stall a tick."""

TIMER_TURN_STEPS = 32
"""Steps of one lane's timers before the next lane has its turn (`storage.work.lanes`): a few milliseconds."""

TIMER_TURN_ROUNDING_MS = 1000
"""Future turns are rounded down to a multiple of this, so that idle turns share a log entry."""

FILTER_BYTES_MAX = 64 * 1024
"""Maximum size of a filter's JSON. Every replica keeps the text and its compiled form for each subscription."""

FILTER_KEYS_MAX = 32
"""Maximum keys in a filter, across all nesting levels and alternatives. Each is looked up in every message."""

FILTER_COMBINATIONS_MAX = 150
"""Maximum combinations of a filter's conditions, counted as SNS counts them. Bounds the tests per message."""

FILTER_NESTING_MAX = 8
"""Maximum nesting depth of objects in a filter, including the alternatives of `$or`."""

FILTER_TEXT_CHARACTERS_MAX = 1024
"""Maximum length of a key, value or pattern in a filter. Filters compare labels, not documents."""

FILTER_NUMBER_CHARACTERS_MAX = 64
"""Maximum length of a number in a filter: enough for any measurement or id."""

FILTER_STARS_MAX = 32
"""Maximum `*` wildcards in one filter. For each, a match may have to scan the whole of a long value."""

FILTER_BODY_DIGITS_MAX = 640
"""Maximum consecutive digits of a number in a body that filters parse. Python accepts this many in every
configuration.
"""

FILTER_STEPS_MAX = 20_000
"""Maximum steps for matching one filter against one message, which blocks the leader for a few milliseconds. Each array
element counts once per condition applied to it, and long text counts for each wildcard that scans it.
"""

MATCHING_STEPS_MAX = 30_000
"""Maximum matching steps (see `FILTER_STEPS_MAX`) in one tick of the leader. Matching blocks all other work, so the
rest continues in the next tick.
"""

PUBLISH_STEPS_MAX = 5_000_000
"""Maximum matching steps for routing one publish: about a second of work, spread over many ticks."""

VERDICT_CHARACTERS_MAX = 400
"""Maximum length of the explanation why a subscription does not match. A dry run returns up to ten thousand of them."""

FILTER_INDEXES_MAX = 16
"""Maximum distinct consumer filters in use on one queue. Each is matched against every message of the queue."""

CONSUMER_FILTER_BYTES_MAX = 8 * 1024
"""Maximum size of a consumer filter. Every request carries it, and every replica stores it."""

FILTER_INDEX_WINDOW_MS = 10 * 60 * 1000
"""How long an unused filter index is kept: much longer than a long poll or a consumer restart."""

INDEXING_MESSAGES_MAX = 1000
"""Maximum messages that the leader indexes in one tick: a few milliseconds with a few filters."""

INDEXING_BYTES_MAX = 1024 * 1024
"""Maximum bytes of messages that the leader reads for indexing in one tick. It always reads at least one message."""

INDEXING_PASSES_MAX = 16
"""The number of passes over a slow chunk after which progress enters the Raft log, for a new leader to resume."""

RECEIVABLE_CHUNKS_MAX = 8
"""Maximum chunks that are inspected to decide how many waiting consumers with a filter to wake."""

ROUTING_CHARACTERS_MAX = 255
"""Maximum length of a routing key or routing pattern, as in AMQP."""

ROUTING_WORDS_MAX = 32
"""Maximum words in a routing key or pattern. Each word of a key may be compared with each word of a pattern."""

TOPICS_MAX = 10_000
"""Maximum topics in a shard."""

TOPIC_LABELS_BYTES_MAX = 32 * 1024
"""Maximum total size of a topic's label names and values. Fits 50 SNS tags of maximum length."""

SUBSCRIPTIONS_MAX = 1000
"""Maximum subscriptions of a topic. Each may have to be matched against every message."""

PUBLISH_COPIES_MAX = 10_000
"""Maximum messages in one publish, counted once per destination queue. Bounds the work of one operation."""

PUBLISH_RUNS_MAX = 2_000
"""Maximum runs of messages with equal options in one publish, counted once per destination queue. Each run is a
separate write of some tens of microseconds, during which no other request is served.
"""

ROUTES_MS = 24 * 60 * 60 * 1000
"""How long the routing record of a publish is kept."""

ROUTES_MAX = 100_000
"""Maximum routing records of a topic. Beyond it, the oldest are deleted early."""

PRIORITY_MAX = 9
"""The highest priority. Ten levels are as many as users can distinguish."""

GROUP_BYTES_MAX = 128
"""Maximum size of a group name, as in SQS."""

KEY_BYTES_MAX = 200
"""Maximum size of a producer-assigned message key, which becomes part of a record key."""

DEDUP_BYTES_MAX = 128
"""Maximum size of a dedup id, as in SQS."""

CONSUMER_BYTES_MAX = 128
"""Maximum size of a consumer or producer name, which is stored with every lease."""

REGISTRATIONS_MAX = 10_000
"""Maximum registered producers and consumers in a shard."""

REGISTRATION_TEXT_BYTES_MAX = 256
"""Maximum size of the name, and of the type, of a registered producer or consumer."""

LAST_SEEN_STEP_MS = 60 * 1000
"""Resolution of a registration's last-seen time. It is coarse because each update is a write."""

REASON_BYTES_MAX = 1024
"""Maximum size of a nack's reason, which is stored with every message that the nack dead-letters."""

PROPERTIES_BYTES_MAX = 64 * 1024
"""Maximum size of properties that replace those of a message. They are stored in a record, not in the log."""

REQUEUE_DOUBLINGS_MAX = 20
"""Each time a message is requeued, twice as many others go ahead of it. This caps the doublings, at a million
messages.
"""

EXPIRED_MOVES_MAX = 3
"""Maximum consecutive moves of an unreceived message to a dead-letter queue on expiry. Without it, a cycle of
dead-letter queues would keep the message forever.
"""

PIECES_MAX = 50
"""Maximum chunks that one entry splits off for requeued messages, at 0.1 ms each. Further messages stay in their chunk,
at their old position in the queue.
"""

EVENTS_MAX = 64
"""Maximum events in a chunk's history. Each new event rewrites the whole record."""

HISTORY_MS = 24 * 60 * 60 * 1000
"""How long the history of messages that ended without an ack is kept: long enough to investigate on the next day."""

HISTORIES_MAX = 100_000
"""Below level 14, the maximum histories of removed chunks in a queue without `history_ms`."""

HISTORY_BYTES = 200
"""What the history of a removed chunk counts towards `NOTES_BYTES_MAX`: its usual size on disk, with its index."""

BARE_HISTORIES_KEPT = 100_000
"""When a queue's space for notes is full, only this many histories without notes may stay at the expense of notes."""

NOTE_BYTES_MAX = 64 * 1024
"""Maximum size of a consumer's note on a message. Notes are stored in records, not in the log. A larger result should
be stored elsewhere, with its location in the note.
"""

NOTES_BYTES_MAX = 256 * 1024 * 1024
"""Maximum total size of a queue's notes and histories. Beyond it, those of removed messages are deleted early. If the
notes of present messages fill it, new notes are discarded, so that acks still succeed.
"""

TRACEBACK_BYTES_MAX = 16 * 1024
"""Maximum size of the traceback that a nack stores. It is enough for about 80 stack frames of Python."""

TRACEBACK_BATCH_BYTES_MAX = 1024 * 1024
"""The maximum total size of the tracebacks that one nack, or one step of a redrive, may write. A larger write would
delay all other operations of the shard.
"""

TRACEBACKS_BYTES_MAX = 256 * 1024 * 1024
"""The maximum total size of a queue's tracebacks. At the limit, a nack succeeds, but its traceback is discarded."""

NOTES_FORGET_MAX = 256
"""Maximum histories that one entry deletes to free space for notes. Each takes about 0.15 ms, and some free nothing."""

UNIQUE_CHECKS_MAX = 4
"""Maximum messages with the same key, newest first, that a unique message is checked against. There may be many dead
ones, and a batch can have a thousand keys.
"""

EVICTION_STEPS_MAX = 1024
"""Maximum chunks that the sends of one entry scan for messages to evict from full queues. Bounds their work."""

EVICTION_OWN_CHUNKS = 2
"""Additional chunks that each send may scan, so that an ordinary send never depends on the remaining shared budget."""

DEAD_LETTER_STEPS = 4
"""The eviction steps that a chunk costs if its messages move to a dead-letter queue instead of being dropped."""

WAIT_MS_MAX = 20_000
"""The longest wait of a receive. Long polls must end before proxies time them out."""

AWAIT_MESSAGES_MAX = 100
"""Maximum messages whose states one query returns. The leader reads them in one tick."""

AWAIT_NOTE_BYTES_MAX = 256 * 1024
"""Total size of the notes after which such a query omits the remaining messages."""

TAGS_MAX = 50
"""Maximum tags of a queue, as in SQS. At level 7 it also limits the members of the setting `sqs`."""

SQS_MEMBERS_MAX = 256
"""Maximum members of the queue setting `sqs`, from level 8 on. All are decoded for every operation on the queue."""

LABELS_BYTES_MAX = 12 * 1024
"""Maximum total size of a queue's tags, and separately of its SQS attributes. A thousand queues fit into one frame."""

SOURCES_MAX = 100
"""Maximum source queues that a dead-letter queue may list."""

TRANSACTION_STEPS_MAX = 100
"""Maximum steps in a transaction. Bounds the work of one operation and the size of its undo log."""

QUEUE_PAUSE_MS = 60 * 1000
"""How long SQS refuses to purge a queue again, or to reuse the name of a deleted queue."""

UNUSED_GRACE_MS_MIN = 1000
UNUSED_GRACE_MS_MAX = 60_000
"""Bounds of the time between the end of a queue's `delete_unused_after_ms` and its deletion."""

LATE_ACK_MS = 24 * 60 * 60 * 1000
"""How long after a message has moved to a dead-letter queue its last receipt can still ack it there."""

TOPIC_DEDUP_MS = 5 * 60 * 1000
"""The deduplication window of a fifo topic, as in SNS. At level 7, a subscribed plain queue that has no window applies
it instead.
"""

TRANSACTION_NOTE_BYTES_MAX = 1024 * 1024
"""Maximum total size of the notes in a transaction. All of them are written to the state in one tick."""

TRANSACTION_NACKS_MAX = 100
"""The number of messages that a transaction may always nack. Gateways admit more if the estimated work fits into a
tick.
"""

TRANSACTION_CLAIMS_MAX = ENTRY_COST_MAX
"""The number of runs of adjacent receipts that a transaction may always have. Gateways admit more if the estimated work
fits into a tick.
"""

TRANSACTION_MESSAGES_MAX = BATCH_MESSAGES_MAX
"""Maximum messages that a transaction settles and sends in total, the same as for any other operation."""

TIME_END_MS = 221_845_392_000_000
"""The latest cluster time that a request may name: the end of the year 8999. Adding any delay still gives a valid
date.
"""

LINK_SPAN = 7
"""Each name of an operation is linked with this many of the following ones. All pairs would be too many for a large
transaction, and with one link for each name, deleting a queue would separate the others.
"""

REDRIVES_MAX = 20
"""Maximum redrive tasks kept for a queue, including the running one, so that users can inspect or undo recent ones."""

REDRIVE_TARGETS_MAX = 100
"""Maximum destination queues of one redrive task. They are listed in its record."""

REDRIVE_LOOK_SEGMENTS_MAX = 200
"""Maximum segments in one scan of dead letters, for a redrive step or for a query. Takes a few milliseconds of a
tick.
"""

REDRIVE_LOOK_BYTES_MAX = 1024 * 1024
"""Maximum bytes of messages that filters read in one such scan. It always reads at least one message."""

REDRIVE_STEP_MS = 100
"""How long a rate-limited redrive task accumulates its allowance between steps. Each step costs a log entry."""

SCHEDULE_EVERY_MS_MIN = 1000
"""The shortest interval of a schedule. More frequent work belongs in a worker's loop."""

SCHEDULE_EVERY_MS_MAX = 366 * 24 * 60 * 60 * 1000
"""The longest interval of a schedule: a year."""

SCHEDULES_MAX = 10_000
"""Maximum schedules in a shard. All may be due at the same time, and the leader computes the next run of each."""

SCHEDULE_MESSAGE_BYTES_MAX = 64 * 1024
"""Maximum size of a schedule's message, with properties. It is stored in a record that every run rewrites."""

CALENDAR_STEPS_MAX = 256
"""Steps of the calendar that are kept. Instants before them get the date that the oldest one implies."""

SCHEDULE_LATE_MS = 60 * 1000
"""A run that is later than this counts as missed. It is longer than any failover, so a failover skips no run."""

SCHEDULE_RETRY_MS_MIN = 1000
"""The pause after the first refusal of a schedule's run. It doubles with each further refusal in a row."""

SCHEDULE_RETRY_MS_MAX = 15 * 1000
"""The longest such pause. It is far below `SCHEDULE_LATE_MS`, so that a pause alone makes no run count as missed."""

SCHEDULE_PERIODS_MAX = 32
"""The maximum number of time ranges in `TrackedSchedule.done`, where a schedule records which runs it has completed. An
unbroken series of runs takes only one range. A new range begins only after a gap in the runs.
"""

SCHEDULE_CATCH_UP_MAX = 1000
"""Maximum missed runs of a schedule that are sent in a row. Of any further ones, only the last is sent."""

CRON_CHARACTERS_MAX = 256
"""Maximum length of a cron expression. Every sensible list of values is shorter."""

TIME_ZONE_CHARACTERS_MAX = 64
"""Maximum length of a time zone name: twice that of the longest one."""

WORKFLOW_NODES_MAX = 2_000_000
"""Maximum steps, chains and groups of a workflow, with those of its continuations, also of abandoned ones."""

WORKFLOW_DEPTH_MAX = 500
"""Maximum nesting of chains and groups, also through continuations. One node can complete all that enclose it."""

WORKFLOW_QUEUES_MAX = 100
"""Maximum queues of a workflow. They are listed in its record, which every step rewrites."""

WORKFLOW_NAME_BYTES_MAX = 200
"""Maximum size of the label of a workflow or a step, and of the text that shows a step's arguments."""

WORKFLOW_RESULT_BYTES_MAX = 1024 * 1024
"""Maximum size of one step's result: that of the largest message."""

WORKFLOW_SIGNAL_BYTES_MAX = NOTE_BYTES_MAX
"""Maximum size of a signal's value, which is stored in a record."""

WORKFLOW_RESERVED_BYTES_MAX = 2**36
"""The most that an upload reserves of a quota. It keeps sums of sizes that clients announce within 64 bits."""
WORKFLOW_QUOTA_FACTOR = 2
"""Results and later steps may fill this multiple of a `stored_bytes` quota. Workflows free their space only by
finishing, so they must be able to finish when producers have used up the quota.
"""

WORKFLOW_OPERATION_STEPS = 8
"""The timer steps of a workflow that an operation does itself. That takes a chain to its next step in one entry."""

WORKFLOW_BLOCKED_CHECK_MS = 1000
"""How often a full queue is checked for its blocked steps. Completing a step in that queue checks it too."""

WORKFLOW_NODE_BYTES = 100
"""About the size of a node's record. It counts towards the size of a finished workflow, with the results."""

WORKFLOW_KEPT_BYTES_MAX = NOTES_BYTES_MAX
"""Size of a queue's finished workflows above which further ones are kept only briefly. They count towards no quota."""
WORKFLOW_KEPT_MS_MIN = 10 * 60 * 1000
"""How long a finished workflow is kept at most if it would exceed `WORKFLOW_KEPT_BYTES_MAX`."""

QUOTAS_MAX = 100
"""Maximum quotas in a cluster. The name of every created or deleted resource is matched against each."""

MESSAGE_OVERHEAD_BYTES = 800
"""The number of bytes that each message is charged against a `stored_bytes` quota, in addition to the size of its body
and properties. The value approximates the storage overhead of a message that has a key or belongs to a group.
"""

HELD_RETRY_MS = 1000
"""How often the held copies of a running subscription try to enter its full queue."""
SPONSORS_MAX = 8
"""Access keys on whose rights one subscription, schedule or push target runs."""
ACCESS_KEYS_MAX = 1000
"""Maximum access keys in a cluster. Every gateway caches all of them, and refetches all when one changes."""

ACCESS_KEY_ID_MAX = 32
"""Maximum length of an access key id, as AWS clients expect."""

OWNER_PATTERNS_MAX = 100
"""Patterns of a definitions file's scope that are recorded with each of its resources."""

OWNER_SETTINGS_CHARACTERS_MAX = 96 * 1024
"""Total length of the names of a resource's settings that are recorded. The labels of a topic always fit."""

ACCESS_PATTERNS_MAX = 16
"""Maximum patterns of one grant of an access key."""

ACCESS_GRANTS_MAX = 16
"""Maximum grants of an access key."""

ACCESS_TOTAL_PATTERNS_MAX = 64
"""The maximum total number of name patterns in the grants (permissions) of one access key. The limit has two reasons. A
request may have to be matched against every pattern of its key. Also, the list of all access keys, with their patterns,
must fit into one network message.
"""

ACCESS_TRUSTS_MAX = 16
"""Maximum trusts of an access key."""

TRUST_CLAIM_BYTES_MAX = 128
"""Maximum size of the name of a trust's claim, which may be a URL."""

TRUST_VALUE_BYTES_MAX = 512
"""Maximum size of a trust's value. An OIDC subject has at most 255 characters, but a group's name may have more."""

ACCESS_PATTERN_STARS_MAX = 8
"""Maximum `*` wildcards in a pattern. Names have no more distinguishable parts than this."""

ACCESS_NOTE_BYTES_MAX = 128
"""Maximum size of an access key's note, which is meant for a short label."""

ACCESS_SEALED_BYTES_MAX = 256
"""Maximum size of a sealed secret: several times the size that gateways produce."""

HAND_BACK_MS_MAX = 60 * 1000
"""The longest delay with which a consumer can hand a message back unprocessed without resetting the message's age.

A worker that cannot run a task hands the task back with a short delay. Such a task must keep ageing, so that it is
eventually reported as overdue. A delay above this limit counts as rescheduling the message on purpose.
"""

PUSH_TIMEOUT_MS_MIN = 100
"""Shortest timeout of a push request."""

PUSH_TIMEOUT_MS_MAX = 30 * 60 * 1000
"""Longest timeout of a push request. After a crash, its message is not delivered again for that long."""

PUSH_CONCURRENCY_MAX = 500
"""Maximum requests in flight to one push target."""

RETRY_AFTER_MS_MAX = 60 * 60 * 1000
"""Longest pause that a push endpoint can ask for with Retry-After, and longest throttle that a nack can ask for."""

PUSH_ENDPOINT_BYTES_MAX = 32 * 1024
"""Maximum stored size of the URL, the headers and the secrets of a push target."""


def fits(text: str, bytes_max: int) -> bool:
    """Whether the UTF-8 form of `text` fits. A character takes at most four bytes, so short text needs no encoding."""
    return len(text) * 4 <= bytes_max or len(text.encode()) <= bytes_max
