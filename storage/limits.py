"""Limits that every replica must agree on, each with its reason. A change here is a change of the replicated rules."""

from __future__ import annotations

BATCH_MESSAGES_MAX = 1000
"""Messages in one send, receive or ack: bounds the work of one operation, so that no tick is long."""

HOLD_MS_MAX = 10 * 366 * 24 * 60 * 60 * 1000
"""The longest lease or delay the rules take: ten years, so that no due time leaves its eight bytes."""

ID_END = 2**63
"""Message ids and lease tokens are below it: they fit a signed 64-bit integer everywhere."""

ENTRY_BYTES_MAX = 16 * 1024 * 1024
"""Bytes the leader puts into one log entry, one oversized operation excepted: bounds a frame and an fsync."""

ENTRY_COST_MAX = 256
"""Messages that the operations of one entry change one by one (`storage.operations.checks`), one larger operation
excepted: some 50 µs each, so that no tick is long."""

BACKLOG_MESSAGES = 256
"""Ready messages in a plain queue from which on receives may ask together: nearly all of them get one then."""

ENTRY_TAKES_MAX = 500
"""Runs of messages that the receives of one entry take: one beyond it finds nothing, and tries again in the next
entry."""

OPERATION_BYTES_MAX = 16 * 1024 * 1024
"""Bytes of one operation with its bodies: what one HTTP request may carry after decoding."""

RECEIVE_BYTES_MAX = 8 * 1024 * 1024
"""Bytes of bodies one receive or one page of browsing returns, and of records in one page of topics, subscriptions or
schedules, one excepted: bounds an answer."""

CHUNK_MESSAGES_MAX = 256
"""Messages in one chunk: whoever receives or acks one of them has the whole record looked through and written anew."""

DEDUP_FORGET_MAX = 2
"""Dedup ids that go for each new one beyond a queue's `dedup_max`: if that was lowered, they go bit by bit."""

ENTRY_RECEIVE_BYTES_MAX = 2 * RECEIVE_BYTES_MAX
"""Bytes of bodies that the receives of one entry return together: one beyond it finds nothing, and tries again in the
next entry. Bounds what a tick reads and holds."""

SESSION_WINDOW_MS = 10 * 60 * 1000
"""How long the outcomes of a silent gateway are remembered. A gateway gives up a request long before."""

FORGET_RUNS_MAX = 128
"""Runs of a gateway's outcomes that are forgotten at once; timers see to the rest. While one of its receives waits none
can go, and in 20 s a hundred thousand may pile up."""

KEY_WINDOW_MS = 10 * 60 * 1000
"""How long an `Idempotency-Key` is remembered after its operation took effect."""

KEY_WINDOW_MIN_MS = 5 * 60 * 1000
"""The same for an access key that has very much remembered. It outlives every retry of an AWS SDK as it comes: the most
patient, boto3's, asks 5 times, waits 60 s for each answer, and pauses 15 s in all."""

KEY_LATE_MS = 60 * 1000
"""Keys that should have been forgotten so long ago are kept for `KEY_WINDOW_MIN_MS` more: nobody led at that time, or
the cluster's clock has leapt over it, so who used them may still be asking. No leader is so late with its timers."""

KEY_BYTES = 100
"""Bytes that an `Idempotency-Key` takes on the disk besides its outcome, about."""

KEYS_BYTES_SOFT_MAX = 256 * 1024 * 1024
"""Bytes remembered under the Idempotency-Keys of one access key from which on new ones are remembered for the shorter
time: that is 3,500 keys a second for ten minutes."""

KEYS_BYTES_MAX = 2 * 1024 * 1024 * 1024
"""Bytes beyond which an access key's new Idempotency-Keys are refused. 30,000 sends a second for the shorter time are
half of it: only keys for large outcomes, as of receives of a thousand messages, come here."""

QUEUES_MAX = 10_000
"""Queues of one shard."""

LIST_BYTES_MAX = 1024 * 1024
"""Bytes of records that are read for one page of queues, one queue excepted: bounds the work and the answer."""

LIST_RECORD_BYTES = 256
"""Bytes that a record counts for that beside its own: small ones take time as well."""

TIMER_STEPS_MAX = 256
"""Steps of due timers in one entry, leases that end and messages that expire among them: a million due leases never
stall a tick."""

TIMER_TURN_STEPS = 32
"""Steps of one lane's timers before the next lane has its turn (`storage.work.lanes`): a few milliseconds."""

TIMER_TURN_ROUNDING_MS = 1000
"""Turns that lie ahead are rounded down to a multiple of this, so that those that find nothing share a log entry."""

FILTER_BYTES_MAX = 64 * 1024
"""Bytes of a filter's JSON: every replica keeps it, compiled too, for every subscription."""

FILTER_KEYS_MAX = 32
"""Keys of one filter, on all levels and in all alternatives: each is looked up in each message."""

FILTER_COMBINATIONS_MAX = 150
"""Combinations of one filter's conditions, counted as SNS does: what a filter can ask of one message."""

FILTER_NESTING_MAX = 8
"""Objects within objects in a filter, the alternatives of `$or` among them."""

FILTER_TEXT_CHARACTERS_MAX = 1024
"""Characters of a key, a value or a pattern in a filter: filters compare labels, not documents."""

FILTER_NUMBER_CHARACTERS_MAX = 64
"""Characters of a number in a filter: no measurement and no id needs more."""

FILTER_STARS_MAX = 32
"""Stars of all wildcards in one filter: for each, a match may have to read the whole of a long value."""

FILTER_BODY_BYTES_MAX = 256 * 1024
"""Bytes of a body that filters read, as SNS: parsing more would hold up everything else. A larger one never matches."""

FILTER_BODY_NESTING_MAX = 64
"""Objects and arrays within each other in a body that filters read: well inside what every JSON parser takes."""

FILTER_BODY_DIGITS_MAX = 640
"""Digits in a row of a number in a body that filters read: what every Python reads, however it is set up."""

FILTER_BODY_BRACKETS_MAX = 64 * 1024
"""Brackets, of objects and arrays, in a body that filters read: parsing and counting more of them takes long."""

FILTER_STEPS_MAX = 20_000
"""Steps that one filter may take in one message: elements of arrays, times the conditions put to each, and long texts
as often as wildcards read them. Some milliseconds, in which nothing else is done."""

MATCHING_STEPS_MAX = 30_000
"""Steps, as `FILTER_STEPS_MAX` counts them, that a leader puts into filters in one tick. It goes on in the next one:
everything else waits meanwhile."""

PUBLISH_STEPS_MAX = 5_000_000
"""Steps that a leader puts into finding out where one publish goes: about a second of them, over many ticks."""

VERDICT_CHARACTERS_MAX = 400
"""Characters of why a subscription would not take a message: a dry run has up to ten thousand of them in its answer."""

FILTER_INDEXES_MAX = 16
"""Filters with which the consumers of one queue ask at a time: each is put to every message of the queue."""

CONSUMER_FILTER_BYTES_MAX = 8 * 1024
"""Bytes of a filter that consumers ask with: every request brings it along, and every replica keeps it."""

FILTER_INDEX_WINDOW_MS = 10 * 60 * 1000
"""How long a filter is remembered that nobody asks with: much longer than a consumer waits or restarts."""

INDEXING_MESSAGES_MAX = 1000
"""Messages that are matched in one tick of the leader: some milliseconds with a few filters."""

INDEXING_BYTES_MAX = 1024 * 1024
"""Bytes of messages that are read for that, one message excepted."""

INDEXING_PASSES_MAX = 16
"""Looks at one chunk that takes long, after which it is written down what was found out: a new leader goes on there."""

INDEXING_BODY_BYTES_MAX = 64 * 1024
"""Bytes of a body that consumers' filters read: the leader reads it between everything else. A larger one matches no
filter of bodies."""

RECEIVABLE_CHUNKS_MAX = 8
"""Chunks that are looked at for how many consumers with a filter may be woken at once."""

ROUTING_CHARACTERS_MAX = 255
"""Characters of a routing key and of a pattern for it, as in AMQP."""

ROUTING_WORDS_MAX = 32
"""Words of a routing key and of a pattern for it: each word of a key may meet each of a pattern."""

TOPICS_MAX = 10_000
"""Topics of one shard."""

TOPIC_LABELS_BYTES_MAX = 32 * 1024
"""Bytes of a topic's labels, names and texts: 50 tags of SNS at their longest, which most topics are far from."""

SUBSCRIPTIONS_MAX = 1000
"""Subscriptions of one topic: each may be asked about each of its messages."""

PUBLISH_COPIES_MAX = 10_000
"""Messages of one publish, once for each queue they go to: bounds the work of one operation."""

PUBLISH_RUNS_MAX = 2_000
"""Runs of messages with the same options in one publish, once for each queue: each is written by itself, in hundredths
of a millisecond, and nobody is served meanwhile."""

ROUTES_MS = 24 * 60 * 60 * 1000
"""How long it is remembered where a message of a topic was routed to."""

ROUTES_MAX = 100_000
"""Publishes remembered of one topic; beyond it the oldest are forgotten sooner."""

PRIORITY_MAX = 9
"""The highest priority; as many levels as people can tell apart."""

GROUP_BYTES_MAX = 128
"""Bytes of a group's name: as SQS has it."""

KEY_BYTES_MAX = 200
"""Bytes of a producer's own key of a message: it is part of a record's key."""

DEDUP_BYTES_MAX = 128
"""Bytes of a dedup id: as SQS has it."""

CONSUMER_BYTES_MAX = 128
"""Bytes of a consumer's or producer's name: it is kept with every lease."""

REGISTRATIONS_MAX = 10_000
"""Registered producers and consumers of one shard."""

REGISTRATION_TEXT_BYTES_MAX = 256
"""Bytes of the name, and of the type, of a producer or consumer."""

LAST_SEEN_STEP_MS = 60 * 1000
"""Step in which it is noted when a producer or consumer was last seen: each note is a write."""

REASON_BYTES_MAX = 1024
"""Bytes of a nack's reason: it is kept with every message given up for it."""

PROPERTIES_BYTES_MAX = 64 * 1024
"""Bytes of the properties that take the place of a message's own: they lie in a record, not in the log."""

REQUEUE_DOUBLINGS_MAX = 20
"""A message that comes back lets others go first, each time twice as many, up to so many doublings: a million."""

EXPIRED_MOVES_MAX = 3
"""How often in a row a message that nobody receives goes to a dead-letter queue because its time is over: where such
queues lead in a circle it would be kept for ever."""

PIECES_MAX = 50
"""Pieces that one entry cuts out of chunks for what comes back: each costs a tenth of a millisecond. What is beyond it
stays with its neighbours, in its place."""

EVENTS_MAX = 64
"""Events remembered of one chunk: its record is written anew with each."""

HISTORY_MS = 24 * 60 * 60 * 1000
"""How long it is remembered what became of messages that ended otherwise than by an ack: people ask the day after."""

HISTORIES_MAX = 100_000
"""Chunks of one queue of which that is remembered when their messages have gone, some 20 MB on the disk; beyond it the
oldest are forgotten sooner. A queue with a `history_ms` of its own keeps all for so long."""

NOTE_BYTES_MAX = 64 * 1024
"""Bytes of what a consumer leaves with a message: they lie in a record, not in the log. A larger result has a place of
its own, and the note says where."""

NOTES_BYTES_MAX = 256 * 1024 * 1024
"""Bytes of such notes in one queue. Beyond it the oldest of messages that have gone are forgotten sooner; if there are
none, new ones are not kept: what is done is not held up for them."""

NOTES_FORGET_MAX = 256
"""Histories with their notes that one entry forgets for new notes: a seventh of a millisecond each, and some free
nothing."""

UNIQUE_CHECKS_MAX = 4
"""Messages with the same key, the newest first, that a unique one is compared with: dead ones may be many, and a batch
has a thousand keys."""

EVICTION_STEPS_MAX = 1024
"""Chunks that the sends of one entry look through for messages that may give way in full queues: bounds their work."""

EVICTION_OWN_CHUNKS = 2
"""Chunks that each send looks through besides, so that an ordinary one never depends on what others have left."""

DEAD_LETTER_STEPS = 4
"""Steps that a chunk counts for if its messages move to a dead-letter queue, and are not just dropped."""

WAIT_MS_MAX = 20_000
"""How long a receive may wait for messages: long polls end before proxies end them."""

TAGS_MAX = 50
"""Tags of a queue, as SQS has it; at level 7 also the members of its setting `sqs`."""

SQS_MEMBERS_MAX = 256
"""Members of a queue's setting `sqs`, from level 8 on. All are decoded with every message that comes or goes."""

LABELS_BYTES_MAX = 12 * 1024
"""Bytes of a queue's tags, and of its attributes for SQS, names and values: a thousand queues fit into one frame."""

SOURCES_MAX = 100
"""Queues that a dead-letter queue may name as its sources."""

TRANSACTION_STEPS_MAX = 100
"""Steps of one transaction: bounds the work of one operation, and what must be remembered to take it back."""

QUEUE_PAUSE_MS = 60 * 1000
"""How long SQS lets nobody purge a queue again, or create one of the name of one that was deleted."""

UNUSED_GRACE_MS_MIN, UNUSED_GRACE_MS_MAX = 1000, 60_000
"""Bounds of the time between the end of a queue's `delete_unused_after_ms` and its deletion."""

LATE_ACK_MS = 24 * 60 * 60 * 1000
"""How long after a message has moved to a dead-letter queue its last receipt can still ack it there."""

TOPIC_DEDUP_MS = 5 * 60 * 1000
"""How long a plain queue without a window of its own knows the dedup ids of what comes by a fifo topic: as with SNS."""

TRANSACTION_NOTE_BYTES_MAX = 1024 * 1024
"""Bytes of all notes of one transaction: they are written into the state, all in one tick."""

TRANSACTION_NACKS_MAX = 100
"""Messages that any transaction may nack. Gateways admit more if the estimated work fits into one tick."""

TRANSACTION_CLAIMS_MAX = ENTRY_COST_MAX
"""Runs of neighbouring receipts that any transaction may have. Gateways admit more if the estimated work fits too."""

TRANSACTION_MESSAGES_MAX = BATCH_MESSAGES_MAX
"""Messages that one transaction settles and sends in all: as many as any other operation may touch."""

TIME_END_MS = 221_845_392_000_000
"""Cluster times that can be asked for end with the year 8999: whatever is added to one is still a date."""

REDRIVES_MAX = 20
"""Redrive tasks remembered of a queue, with the one that runs: what somebody may still want to look at or undo."""

REDRIVE_TARGETS_MAX = 100
"""Queues that one redrive task moves to: they are in its record."""

REDRIVE_LOOK_SEGMENTS_MAX = 200
"""Runs of messages in the same state that one look at dead letters goes through, in a step or for a reader: some
milliseconds of a tick."""

REDRIVE_LOOK_BYTES_MAX = 1024 * 1024
"""Bytes of messages that filters read in one look, one message excepted."""

REDRIVE_STEP_MS = 100
"""How long a redrive task with a rate gathers what it may move: a step costs an entry of the log."""

SCHEDULE_EVERY_MS_MIN = 1000
"""The shortest interval of a schedule: what is needed more often is a worker's loop."""

SCHEDULE_EVERY_MS_MAX = 366 * 24 * 60 * 60 * 1000
"""The longest interval of a schedule: a year."""

SCHEDULES_MAX = 10_000
"""Schedules of one shard: all of them may be due at once, and the leader computes the next time of each."""

SCHEDULE_MESSAGE_BYTES_MAX = 64 * 1024
"""Bytes of body and properties of a schedule's message: they lie in a record that each time rewrites."""

SCHEDULE_LATE_MS = 60 * 1000
"""A time that comes later than this was missed: longer than any failover, so that one leaves nothing out."""

SCHEDULE_CATCH_UP_MAX = 1000
"""Missed times of a schedule that are sent one after another; of those beyond it only the last one is."""

CRON_CHARACTERS_MAX = 256
"""Characters of a cron expression: every list that makes sense is shorter."""

TIME_ZONE_CHARACTERS_MAX = 64
"""Characters of the name of a time zone: twice as many as any has."""

QUOTAS_MAX = 100
"""Quotas of a cluster: the name of whatever comes and goes is put to each."""

MESSAGE_OVERHEAD_BYTES = 800
"""Bytes that a message counts towards a `stored_bytes` quota in addition to its body and properties. The records and
log framing of a message with a key or a group take about this much."""

ACCESS_KEYS_MAX = 1000
"""Access keys of a cluster: every gateway keeps all of them, and asks for all of them when one has changed."""

ACCESS_KEY_ID_MAX = 32
"""Characters of an access key's id: as AWS's clients expect it."""

ACCESS_PATTERNS_MAX = 16
"""Patterns of one access key: each may have to be tried for each request."""

ACCESS_PATTERN_STARS_MAX = 8
"""Stars of one pattern: a name has no more parts that could be told apart."""

ACCESS_NOTE_BYTES_MAX = 128
"""Bytes of what is noted beside an access key: a name, not a document."""

ACCESS_SEALED_BYTES_MAX = 256
"""Bytes of a sealed secret: several times what gateways make."""


def fits(text: str, bytes_max: int) -> bool:
    """Whether a text is short enough. A character has four bytes at most: most texts need no encoding to tell."""
    return len(text) * 4 <= bytes_max or len(text.encode()) <= bytes_max
